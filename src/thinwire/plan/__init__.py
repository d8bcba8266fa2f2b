"""``thinwire plan``: simulate steps to choose the machines, the kind of parallelism (none, pipeline
or data parallelism) and the bit widths before a run."""

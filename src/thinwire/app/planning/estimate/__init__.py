"""Estimates the memory, the references and the workload of a run without running it.

* ``memory`` estimates the memory of each process, and refuses runs that cannot fit.
* ``storage`` estimates the references in RAM and on disk, and decides where they go.
* ``step_time`` turns settings into a simulated step, and bounds its seconds from below.
* ``work`` describes each block of a model, for the search in ``arrange``.
"""

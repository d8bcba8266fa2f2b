"""Training on one rank: building its stages, the loop, a step, evaluation and replicas."""

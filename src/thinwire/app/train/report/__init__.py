"""The output and the records of a run before, during and after training."""

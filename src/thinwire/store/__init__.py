"""Storage for the references of samples, in RAM and on disk."""

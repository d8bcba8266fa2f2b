"""Counts the memory that a model's blocks need in training, without allocating it."""

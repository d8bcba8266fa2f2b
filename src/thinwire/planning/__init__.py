"""Measures and simulates a run, and chooses what depends on its data, model and machines."""

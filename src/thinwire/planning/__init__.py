"""Measure and simulate a run, and choose the settings that depend on data, model and machines."""

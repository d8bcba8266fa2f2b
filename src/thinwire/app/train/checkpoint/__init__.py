"""Saves the checkpoints of a run in progress, and restores its state and its data from one."""

"""Sends files, stages and checkpoints between machines."""

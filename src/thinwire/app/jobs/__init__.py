"""Dispatches the job of a rank, and does the work of the smaller commands."""

"""Dispatches the job of a rank, and has the work of the commands that need no package."""

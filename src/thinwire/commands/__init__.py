"""The commands that work on a run's settings or its folder, and their options."""

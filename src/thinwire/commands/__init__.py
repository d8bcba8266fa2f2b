"""The commands that work on a run's settings or its folder: their options, and what they do."""

"""What can be trained: a folder for each task, and what all tasks offer."""

"""The settings of a run, and their spelling on the command line and in files."""

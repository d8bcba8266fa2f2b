"""The worker processes of one machine, and their signals."""

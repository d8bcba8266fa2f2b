"""The format of checkpoints, and the search for intact ones. ``train/checkpoint/`` saves them."""

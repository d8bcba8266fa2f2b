"""A run's folder: its settings, its state, its data and its checkpoints.

``StoredRun`` answers questions about a folder, ``result`` finds the trained weights in it, and
``inference_settings`` has the settings with which they are used. Nothing here needs a run in
progress.
"""

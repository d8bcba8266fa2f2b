"""A run's folder: its settings, its state, its data and its checkpoints.

``StoredRun`` answers questions about a folder, ``result`` finds the trained weights in it, and
``resumed_settings`` decides the settings with which a stored run is used. Nothing here needs a run
in progress.
"""

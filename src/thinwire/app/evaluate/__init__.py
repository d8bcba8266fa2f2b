"""Scores trained models and their exports: ``thinwire eval`` and ``recalibrate``."""

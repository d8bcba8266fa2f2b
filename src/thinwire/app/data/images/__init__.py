"""Finds images and their classes in folders, lists and tables."""

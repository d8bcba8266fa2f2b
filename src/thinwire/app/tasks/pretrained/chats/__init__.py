"""Applies chat templates to conversations, and reads a model's replies."""

"""Estimates the memory of a pretrained model's weights and activations."""

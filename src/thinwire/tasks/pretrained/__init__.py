"""Pretrained models, on texts in files of all usual kinds."""

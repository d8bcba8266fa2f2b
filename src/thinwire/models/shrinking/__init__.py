"""Collaborative Compression: channels pruned and weights decomposed together, to a budget."""

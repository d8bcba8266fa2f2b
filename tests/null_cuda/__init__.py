"""Runs thinwire on torch's CUDA build without a card; see docs/reference/devices.md."""

"""Parses a bandwidth as people write it, such as ``100mbit``."""

from thinwire.utils.units import parse_rate

__all__ = ["parse_rate"]

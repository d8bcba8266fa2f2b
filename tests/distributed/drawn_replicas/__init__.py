"""Data-parallel runs that are drawn from a seed, and compared with plain torch."""

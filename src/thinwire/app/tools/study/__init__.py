"""Studies: run plans with several seeds, and compare them in one table."""

"""Runs several texts in one row, with the results that each would have alone."""

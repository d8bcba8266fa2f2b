"""The one door to a stored run, and the only package that knows the runs of earlier releases."""

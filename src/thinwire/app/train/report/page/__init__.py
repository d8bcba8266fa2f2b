"""Runs as a web page, written or live; without torch. ``uplot/`` is uPlot 1.6.32, as released."""

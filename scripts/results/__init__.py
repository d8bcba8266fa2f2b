"""Writes the tables of docs/results.md and of the README from the stored results of benchmarks.

A page marks the place of a table with ``<!-- NAME -->``, where NAME is a function's name without
``tabulate_``, and its end with ``<!-- end -->``. ``make docs`` replaces what is between them.
"""

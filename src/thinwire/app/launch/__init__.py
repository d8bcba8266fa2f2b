"""Starts the processes of a run, on one machine or on several.

``local`` starts the workers of one machine and gives them a ``job``. On several machines, one runs
the ``coordinator``, and each runs an ``agent`` that starts and ends its workers. They share a key
under ``start`` and ``join``, but not under ``--address``. Alternatively, torchrun starts the ranks.
Every process runs ``local/worker``.
"""

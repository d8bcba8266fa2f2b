"""Starts the processes of a run, on one machine or on several.

``prepare`` turns the request of a command into a ``job``, which ``launcher`` gives to one of three:

* ``local`` starts the workers of one machine. Under ``--address``, it does so on each.
* With ``--nodes``, one machine runs the ``coordinator``, and each runs an ``agent`` that starts and
  ends its workers.
* Under ``torchrun``, the ranks have been started already.

Every rank runs ``local/worker``.
"""

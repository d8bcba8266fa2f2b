"""``thinwire start`` and ``thinwire join``.

The starting machine has the ``hub``, which decides. Each machine, that one too, is a ``member``,
which starts and ends its own ``rank``s. None of the first two has a thread, so that ranks are
forks.
"""

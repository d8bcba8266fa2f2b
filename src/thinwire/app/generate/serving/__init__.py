"""``thinwire serve``: OpenAI's chat protocol in front of the ranks of a generation job.

The ``server`` runs in a thread of the starting process, so it outlasts ranks and machines. It
checks each ``request``, has the ``engine`` fetch tokens from the first rank, and turns these into
an ``answer``.
"""

"""The coordinator, to which the machines and ranks of a run connect.

``coordinator`` has the protocol and its states. Its policies for lost machines are ``recovery`` for
``thinwire start``, ``scripts`` for a user's script, and ``no_recovery`` for ``--address``.
``collector`` fetches checkpoints and the result, and ``quorum`` admits elastic replicas.
"""

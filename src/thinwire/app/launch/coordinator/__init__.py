"""The coordinator, to which the machines and ranks of a run connect.

``coordinator`` has the protocol, and takes a run through its ``phases``. The ``roster`` has the
``records`` of its machines and ranks, and their slots. One policy decides for the whole run:
``training``, ``elastic``, ``scripts``, or for other jobs ``start``, on which those build.
``collector`` fetches checkpoints and the result.
"""

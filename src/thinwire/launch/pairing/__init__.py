"""Lets a machine serve one command of another machine after the other, as ``join --stay``.

Two machines share the secret of their ``pairs``. With it, the ``staying`` one asks the
``reception`` of each command for that command's key. It then joins as any machine does, in a
process of its own, which ``job`` limits. ``folders`` deletes what such jobs have left.
"""

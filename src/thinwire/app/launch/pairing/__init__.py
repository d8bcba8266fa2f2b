"""Lets a machine serve one command of another machine after the other, as ``join --stay``.

Two machines share the secret of their ``pairs``. A command takes some by ``choosing``, with its
user's ``consent``, and begins by ``waking`` them. Its ``reception`` then tells them its key in an
``exchange``.

On the other side, ``enrolling`` makes the pair, which keeps its owner's ``options``. The
``staying`` process asks for work. It joins as any machine does, in a ``job_process`` that ``job``
limits to a ``work_folder``. ``folders`` notes what such jobs have left, and ``tidying`` deletes
what is old.
"""

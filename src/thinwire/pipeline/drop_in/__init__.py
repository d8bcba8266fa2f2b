"""Compressed links for a pipeline that other code runs: only sending and receiving are replaced.

``schedule.py`` has the one line for torch's schedules, ``links.py`` the stand-ins for a loop's
calls, and ``simulation.py`` the same arithmetic in one process. Beneath them, ``endpoint.py`` sends
and receives, and ``coder.py`` makes the frames. Frames describe themselves, so no shape is
declared, and they carry the hashes that serve as sample ids.
"""

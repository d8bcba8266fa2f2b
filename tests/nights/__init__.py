"""Nights of random faults, through which the real coordinator and agents go in virtual time.

    python -m tests.nights 0 500    runs the seeds 0 to 499
    python -m tests.nights 17       shows all that happens in the night of seed 17

``world`` has the clocks, links and disks, ``ranks`` the workers, and ``night`` the events and the
invariants. The product gets them through its ``Environment`` and its event loop, and is not
patched. Run folders, copies, backups and the search for the result are real.
"""

"""Runs a script that was written for torchrun under ``thinwire start``, with no line changed.

``entry_point`` names the program, and ``checks`` refuses one that can't be served. ``code`` lists
the files to send, ``placing`` installs them, and ``closing`` shows the run's traffic. ``workers``
starts the processes. In each, ``rank`` runs the script over encrypted links, ``ddp`` finds its
model, and ``local_steps`` averages that model and survives lost machines.
"""

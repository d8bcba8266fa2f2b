"""Runs a script that was written for torchrun under ``thinwire start``, with no line changed.

``checks`` refuses what can't be served, and ``code`` lists the files to send. ``hub`` leads the
run, and ``closing`` shows its traffic. In each process, ``rank`` runs the script over encrypted
links, ``ddp`` finds its model, and ``local_steps`` averages that model and survives lost machines.
"""

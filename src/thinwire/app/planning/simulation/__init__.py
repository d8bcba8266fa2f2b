"""Simulates a training step, with torch's schedules, compute times, and links as queues.

* ``costs`` defines the inputs: compute, messages and the network.
* ``order`` records the actions of each rank under a schedule.
* ``run`` is the discrete-event simulator.
* ``depth`` chooses how far ``Ahead1F1B`` runs ahead.
* ``widths`` chooses the codecs of an automatic plan.
* ``trial`` checks that pipelines work with the installed release of torch.
"""

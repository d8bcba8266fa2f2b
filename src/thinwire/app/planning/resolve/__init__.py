"""Expands the aliases of a run's settings, fills in defaults, and validates the result.

These modules need only the settings:

* ``resolve`` runs the steps in their order, for every launcher.
* ``consistency`` fills in processes, stages and schedule, and checks numbers and paths.
* ``replication`` checks replicas, local steps and the optimizer.
* ``spec_checks`` checks the strings that name schemes and codecs.
* ``combinations`` lists the pairs of features that a run refuses.
* ``device`` and ``machine`` check this machine's device and its release of torch.

These make the choices that depend on the data or the model:

* ``preset`` chooses the recipe of ``thinwire finetune``, with ``dtypes`` and ``batch_size``.
* ``choosing`` chooses the default schemes and exchange, with the bits in ``budgets``.
* ``placement`` chooses the schedule of a model whose stages share a matrix.
* ``traffic`` has the codecs of tensor parallelism, and leaves small messages uncompressed.
"""

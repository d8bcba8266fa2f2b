"""Chooses the settings of a run that depend on its data, its model and its machines.

* ``resolve/`` expands aliases, fills in defaults, and refuses invalid settings.
* ``measure/`` times stages, links and codecs.
* ``estimate/`` estimates memory, references and workload.
* ``simulation/`` simulates a step, and chooses codecs and depth by that.
* ``arrange/`` chooses machines, cuts and shares.
* ``arithmetic`` decides the dtypes of a stage on its device.
* ``precision`` applies autocast to a stage, and scales the loss for fp16.
* ``widening`` multiplies half precision in float32 on CPUs that are slow at it.
* ``threads`` chooses the number of threads of a rank.
"""

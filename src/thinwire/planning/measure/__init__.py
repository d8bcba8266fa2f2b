"""Measures stages, links, codecs and machines, for ``doctor``, ``plan``, ``--arrange`` and
``auto`` alike.

* ``compute`` times a stage, in ``time_stage``.
* ``link`` times a link, in ``measure_link`` or ``measure_sustained_link``, or briefly in
  ``probe_link``.
* ``coding`` times the codecs of an edge, in ``measure_coding``.
* ``timing`` times each block of a model whose weights are not loaded.
* ``survey`` measures all machines of a run that is being arranged.
* ``machine`` collects the facts about a machine, and ``findings`` names the problems in them.
"""

from thinwire.planning.measure.coding import CodingCost, measure_coding
from thinwire.planning.measure.compute import measure_flops, time_stage
from thinwire.planning.measure.findings import list_problems
from thinwire.planning.measure.link import (
    PROBES,
    MeasuredLink,
    measure_link,
    measure_packet_loss,
    probe_link,
)
from thinwire.planning.measure.machine import describe_machine

__all__ = [
    "PROBES",
    "CodingCost",
    "MeasuredLink",
    "describe_machine",
    "list_problems",
    "measure_coding",
    "measure_flops",
    "measure_link",
    "measure_packet_loss",
    "probe_link",
    "time_stage",
]

"""Simulates a training step, with torch's schedules, compute times, and links as queues.

* ``costs`` defines the inputs: compute, messages and the network.
* ``order`` records the actions of each rank under a schedule.
* ``run`` is the discrete-event simulator.
* ``depth`` chooses how far ``Ahead1F1B`` runs ahead.
* ``widths`` chooses the codecs of an automatic plan.
* ``trial`` checks that pipelines work with the installed release of torch.
"""

from thinwire.planning.simulation.costs import (
    EdgeCost,
    ExchangeCost,
    Host,
    MessageCost,
    Network,
    Route,
    RowCost,
    StageTimes,
    StepSpec,
)
from thinwire.planning.simulation.depth import choose_depth
from thinwire.planning.simulation.run import SimulatedStep, simulate

__all__ = [
    "EdgeCost",
    "ExchangeCost",
    "Host",
    "MessageCost",
    "Network",
    "Route",
    "RowCost",
    "SimulatedStep",
    "StageTimes",
    "StepSpec",
    "choose_depth",
    "simulate",
]

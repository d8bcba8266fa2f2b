"""Discrete-event simulation of a training step: torch's schedules, compute times, and links as
queues."""

from thinwire.planning.simulation.costs import (
    Compute,
    Edge,
    Host,
    Job,
    Message,
    Network,
    ReplicaExchange,
    Route,
)
from thinwire.planning.simulation.depth import with_depth
from thinwire.planning.simulation.run import SimulatedStep, simulate

__all__ = [
    "Compute",
    "Edge",
    "Host",
    "Job",
    "Message",
    "Network",
    "ReplicaExchange",
    "Route",
    "SimulatedStep",
    "simulate",
    "with_depth",
]

"""Measurements of links, codecs, compute and machines."""

from thinwire.planning.doctor.coding import CodingCost, coding
from thinwire.planning.doctor.compute import speed, stage_seconds
from thinwire.planning.doctor.findings import findings
from thinwire.planning.doctor.link import (
    PROBES,
    MeasuredLink,
    measure_link,
    packet_loss,
    probe_link,
)
from thinwire.planning.doctor.machine import machine

__all__ = [
    "PROBES",
    "CodingCost",
    "MeasuredLink",
    "coding",
    "findings",
    "machine",
    "measure_link",
    "packet_loss",
    "probe_link",
    "speed",
    "stage_seconds",
]

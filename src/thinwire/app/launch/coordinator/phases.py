"""The phases of a run, each with its own data.

A policy returns the next phase, and only the coordinator enters it. It writes each change into the
run folder's ``coordinator.log``. A run that recovers (``training.py``) has these transitions:

* ``Gathering`` leads to ``Measuring`` if the machines or their devices are new, to ``Paused`` if a
  machine or a resource is missing, to ``Fetching`` if the run is complete, and else to ``Running``.
* ``Measuring`` leads to ``Gathering``, or back to the pause that it has interrupted.
* ``Running`` leads to ``Gathering`` after a failure or a lost machine, to ``Saving`` for a stop or
  a newcomer, and to ``Fetching`` after the last step.
* ``Saving`` leads to ``Ended`` after a signal on the starting machine, and else to ``Gathering``.
* ``Paused`` leads to ``Gathering`` once nothing is missing, to ``Measuring`` in order to continue
  with fewer machines, and to ``Ended`` at ``pipeline.pause_limit``.
* ``Fetching`` leads to ``Ended``, or to ``Gathering`` if a machine or disk space is missing.

A failure that the run can't recover from leads to ``Ended``.
"""

from __future__ import annotations

import asyncio
import dataclasses
import math
from collections.abc import Sequence

from thinwire.app.launch.coordinator.records import Machine
from thinwire.app.launch.failures import Failure
from thinwire.app.launch.offer import RunOffer
from thinwire.app.launch.pause import Pause


@dataclasses.dataclass
class Gathering:
    """Machines join, end their earlier ranks, and fetch what their slots need.

    Attributes:
        pause: The wait for machines that have not come at all yet.
    """

    pause: Pause | None = None


@dataclasses.dataclass
class Paused:
    """No ranks run, since a machine, memory, disk space, a device or the hub is lacking.

    Attributes:
        awaited: The words for what the run waits for.
        failure: What ends the run at its limit.
        present: The machines for which ``go_on_at`` has been decided.
        go_on_at: When those try to go on without the missing ones.
        outlook: The words for that.
    """

    pause: Pause
    awaited: str
    failure: Failure
    present: frozenset[Machine] = frozenset()
    go_on_at: float = math.inf
    outlook: str = ""


@dataclasses.dataclass
class Measuring:
    """Ranks measure the machines, and choose an arrangement. The slots stay as they are meanwhile.

    Attributes:
        offer: The job.
        machines: Those that are measured, in the order of their ranks.
        homes: Their places in the layout that the user has given.
        newcomers: Those of them without which the run goes on if no arrangement is found.
        is_returning: Whether the newcomers have trained for the run before.
        change: The words for what changes; the first arrangement has none.
        paused: The pause that goes on if no arrangement is found.
    """

    offer: RunOffer
    machines: Sequence[Machine]
    homes: Sequence[int] = ()
    newcomers: Sequence[Machine] = ()
    is_returning: bool = False
    change: str = ""
    paused: Paused | None = None


@dataclasses.dataclass
class Running:
    """The ranks of ``machines`` do the run's job. ``saved_step`` is their last checkpoint."""

    machines: Sequence[Machine] = ()
    saved_step: int = 0


@dataclasses.dataclass
class Saving:
    """The ranks of ``machines`` save a checkpoint and end. Then ``task`` copies it."""

    machines: Sequence[Machine]
    task: asyncio.Task[None] | None = None


@dataclasses.dataclass
class Fetching:
    """The ranks have ended, and ``task`` brings what they have left to this machine."""

    task: asyncio.Task[None]
    end: Ended


@dataclasses.dataclass
class Ended:
    """The machines are told their exit code and last line. ``result`` has the run's result."""

    code: int
    line: str = ""
    result: Machine | None = None


Phase = Gathering | Paused | Measuring | Running | Saving | Fetching | Ended

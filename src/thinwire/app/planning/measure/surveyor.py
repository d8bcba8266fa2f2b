"""The source of all that an arrangement has to know about its machines."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from thinwire.app.config.config import Config
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.fitting import SizedRun
from thinwire.app.planning.arrange.sites import Sites
from thinwire.app.planning.estimate.cache_room import FreeSpace
from thinwire.app.planning.estimate.work import ModelWorkload, PlanCosts
from thinwire.app.planning.measure import survey
from thinwire.app.planning.measure.activations import correct_activations
from thinwire.app.planning.measure.free_space import gather_spaces, measure_free_space
from thinwire.app.planning.simulation.costs import Routes


class Surveyor:
    """Measures the machines that have joined a run; all methods are collective.

    ``thinwire plan`` has subclasses for machines that are only described.
    """

    def __init__(self, rank: int = 0) -> None:
        self.rank = rank

    def gather_devices(self, config: Config) -> Sites:
        """Return all devices, without links and times."""
        sites, ram = survey.gather_devices(config)
        return sites.replace_all(ram=ram)

    def add_links(self, sites: Sites, config: Config, known: Routes) -> Sites:
        """Return the devices with their links, of which the ``known`` ones are not measured."""
        return survey.measure_links(sites, config, known)

    def gather_spaces(self, fit: SizedRun, folder: Path, saved: int) -> list[FreeSpace]:
        """Return each machine's space for references; see ``measure_free_space``."""
        return gather_spaces(measure_free_space(fit.config, fit.model, folder, saved))

    def add_times(self, sites: Sites, fit: SizedRun, fixed: Constraints) -> Sites:
        """Return the devices with the times of each block, and correct the memory of ``fit``."""
        correct_activations(fit, sites, fixed)
        return survey.time_devices(sites, fit, self.rank)

    def time_codecs(
        self,
        work: ModelWorkload,
        sites: Sites,
        plans: Sequence[tuple[str, str]],
        fixed: Constraints,
        group: Any,
    ) -> PlanCosts:
        """Return the costs of ``plans``; ``group`` is a process group of this rank alone."""
        return survey.measure_codecs(work, sites, plans, fixed, group)

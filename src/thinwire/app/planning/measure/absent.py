"""Surveyors for machines that have not joined a run, as ``thinwire plan`` needs them."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch.distributed as dist

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.cards import GPUSpec
from thinwire.app.planning.arrange.fitting import SizedRun, set_arithmetic
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.estimate.cache_room import FreeSpace
from thinwire.app.planning.estimate.card_times import estimate_block_times
from thinwire.app.planning.estimate.storage import RAM_SHARE
from thinwire.app.planning.estimate.work import ModelWorkload, PlanCosts
from thinwire.app.planning.measure import survey
from thinwire.app.planning.measure.timing import time_blocks
from thinwire.app.planning.simulation.costs import Routes
from thinwire.utils import devices

_FREE_RAM = 12e9  # bytes, which a machine with a card is taken to have


class Copies(survey.Surveyor):
    """Measures this machine, and takes all ``machines`` to have its devices.

    ``machines`` has a site for each of them, with its links, and perhaps its speed and memory.
    The default process group has to consist of this process alone.
    """

    def __init__(self, machines: Sites) -> None:
        super().__init__()
        self.machines = machines

    def select_machine(self, number: int) -> Copies:
        """Return the surveyor of one of the machines alone."""
        return Copies(Sites([self.machines.sites[number]], [[0.0]]))

    def gather_devices(self, config: Config) -> Sites:
        local = super().gather_devices(config).sites
        sites = []
        for machine in self.machines.sites:
            for site in local:
                name = f"{machine.name} {site.device}" if len(local) > 1 else machine.name
                memory = survey.USABLE_SHARE * machine.memory
                if memory == float("inf"):
                    memory = site.memory
                changed = dataclasses.replace(site, name=name, memory=memory, speed=machine.speed)
                sites.append(changed)
        return Sites(sites, [[0.0] * len(sites)] * len(sites))

    def add_links(self, sites: Sites, config: Config, known: Routes) -> Sites:
        network = self.machines.to_network(range(len(self.machines.sites)))
        return survey.connect_devices(sites, network)

    def gather_spaces(self, fit: SizedRun, folder: Path, saved: int) -> list[FreeSpace]:
        return super().gather_spaces(fit, folder, saved) * len(self.machines.sites)

    def add_times(self, sites: Sites, fit: SizedRun, fixed: Constraints) -> Sites:
        self.correct_activations(fit, sites, fixed)
        times = []
        for device in map(devices.activate, devices.choose_all(fit.config.device)):
            free = survey.usable_memory(device)
            times.append(time_blocks(fit.config, fit.model, fit.work, device, free))
        timed = [dataclasses.replace(site, times=times[site.index]) for site in sites.sites]
        return dataclasses.replace(sites, sites=timed)

    def time_codecs(
        self,
        work: ModelWorkload,
        sites: Sites,
        plans: Sequence[tuple[str, str]],
        fixed: Constraints,
        group: Any,
    ) -> PlanCosts:
        # Searches time here the plans that they need, also after ``group`` is gone.
        return PlanCosts(work, dist.group.WORLD)


class DataSheets(Copies):
    """Estimates machines that have one of ``cards`` each. Only the codecs are timed, here."""

    def __init__(self, machines: Sites, cards: Sequence[GPUSpec]) -> None:
        super().__init__(machines)
        self.cards = cards

    def select_machine(self, number: int) -> DataSheets:
        return DataSheets(super().select_machine(number).machines, [self.cards[number]])

    def gather_devices(self, config: Config) -> Sites:
        pairs = zip(self.machines.sites, self.cards, strict=True)
        return dataclasses.replace(self.machines, sites=[_add_card(*pair) for pair in pairs])

    def gather_spaces(self, fit: SizedRun, folder: Path, saved: int) -> list[FreeSpace]:
        ram = FreeSpace.from_settings(fit.config, RAM_SHARE * _FREE_RAM).ram
        return [space._replace(ram=ram) for space in super().gather_spaces(fit, folder, saved)]

    def add_times(self, sites: Sites, fit: SizedRun, fixed: Constraints) -> Sites:
        if not fit.work.extent.usual:
            raise ConfigError("--cards estimates only models of text; leave it out")
        estimate = functools.cache(functools.partial(estimate_block_times, fit))
        timed = []
        for site, card in zip(set_arithmetic(sites, fit.config).sites, self.cards, strict=True):
            timed.append(dataclasses.replace(site, times=estimate(card, site.arithmetic.dtype)))
        return dataclasses.replace(sites, sites=timed)


def _add_card(machine: Site, card: GPUSpec) -> Site:
    has_bf16 = card.fastest == "bfloat16"
    unfused: tuple[str, ...] = () if has_bf16 else ("bfloat16",)
    if card.device == "mps":  # torch trains there without a fused kernel.
        unfused = ("float32", "bfloat16", "float16")
    return dataclasses.replace(
        machine,
        memory=survey.USABLE_SHARE * card.free_bytes,
        device=card.device,
        has_bf16=has_bf16,
        fastest=card.fastest,
        math_attention=unfused,
        ram=_FREE_RAM,
    )

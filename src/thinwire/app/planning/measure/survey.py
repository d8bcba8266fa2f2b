"""Measures the machines of a run, with one process on each: devices, memory, links and codecs."""

from __future__ import annotations

import dataclasses
import itertools
import math
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch

import thinwire as tw
from thinwire import ranks
from thinwire.app.config.config import KINDS, PRETRAINED, Config
from thinwire.app.config.quantities import get_latency, get_rate
from thinwire.app.planning.arrange.candidates import Constraints
from thinwire.app.planning.arrange.fitting import SizedRun, can_fit
from thinwire.app.planning.arrange.nearness import estimate_untimed_routes
from thinwire.app.planning.arrange.sites import Site, Sites
from thinwire.app.planning.estimate.cache_room import FreeSpace
from thinwire.app.planning.estimate.memory import measure_ratios
from thinwire.app.planning.estimate.work import BlockTiming, CodingTimes, ModelWorkload, PlanCosts
from thinwire.app.planning.measure.free_space import gather_spaces, measure_free_space
from thinwire.app.planning.measure.like_devices import DeviceTiming, settle_timings
from thinwire.app.planning.measure.link import is_measurement_list
from thinwire.app.planning.measure.network import NetworkSurvey
from thinwire.app.planning.measure.timing import time_blocks
from thinwire.app.planning.simulation.costs import Network, Routes
from thinwire.app.planning.waiting import wait_for_all_ranks
from thinwire.network.tls.group import make_transport
from thinwire.utils import devices
from thinwire.utils.cgroups import count_usable_cores
from thinwire.utils.console.bar import tracked
from thinwire.utils.console.words import printable
from thinwire.utils.errors import LinkError
from thinwire.utils.products import find_fastest_dtype
from thinwire.utils.ram import available_memory

#: The share of the free memory that a run may plan with; estimates err, and memory fragments.
USABLE_SHARE = 0.92
#: A pass takes as long as so many tokens do, which keeps a device 90 % busy with 512 tokens.
_FIXED_TOKENS = 50
_LOCAL_BANDWIDTH = 4e9  # bit/s between two processes of a machine


class Surveyor:
    """Measures the machines that have joined a run; all methods are collective.

    ``thinwire plan`` has subclasses for machines that are only described.
    """

    def __init__(self, rank: int = 0) -> None:
        self.rank = rank

    def gather_devices(self, config: Config) -> Sites:
        """Return all devices, without links and times, and with the least free RAM of any."""
        local = [describe_device(config, device) for device in devices.choose_all(config.device)]
        replies = ranks.gather_json([socket.gethostname(), available_memory() or 2**62, local])
        hosts = [printable(str(host))[:64] for host, _, _ in replies]
        sites = []
        for rank, (host, (_, _, offered)) in enumerate(zip(hosts, replies, strict=True)):
            if hosts.count(host) > 1:
                host += f" {hosts[: rank + 1].count(host)}"
            for index, facts in enumerate(offered):
                name = f"{host} {facts['device']}" if len(offered) > 1 else host
                sites.append(msgspec.convert(facts | {"name": name, "index": index}, Site))
        least_ram = min(ram for _, ram, _ in replies)
        return Sites(sites, [[0.0] * len(sites)] * len(sites)).replace_all(ram=least_ram)

    def add_links(self, sites: Sites, config: Config, known: Routes) -> Sites:
        """Return the devices with their links, of which the ``known`` ones are not measured."""
        transport: tw.Transport = make_transport()
        if (rate := get_rate(config.link)) is not None:
            transport = tw.EmulatedTransport(transport, rate, get_latency(config.link))
        survey = NetworkSurvey([transport], config.pipeline.first_deadline, is_detailed=False)
        survey.routes |= known
        routes = survey.measure_all()
        transport.close()
        network = Network.from_links(len(sites.machines), estimate_untimed_routes(routes))
        return dataclasses.replace(connect_devices(sites, network), measured=routes)

    def gather_spaces(self, fit: SizedRun, folder: Path, saved: int) -> list[FreeSpace]:
        """Return each machine's space for references; see ``measure_free_space``."""
        return gather_spaces(measure_free_space(fit.config, fit.model, folder, saved))

    def add_times(self, sites: Sites, fit: SizedRun, fixed: Constraints) -> Sites:
        """Return the devices with the times of each block, and correct the memory of ``fit``.

        The machines compute at once, as in training. A single device is not timed, since there is
        nothing to share or to choose by its speed.
        """
        config, work, model, _ = fit
        self.correct_activations(fit, sites, fixed)
        if len(sites.sites) == 1:
            return dataclasses.replace(sites, sites=[_set_nominal_times(sites.sites[0], fit)])

        def time_all() -> list[DeviceTiming]:
            ranks.barrier()
            local = []
            own = devices.choose_all(config.device)
            with wait_for_all_ranks(config.pipeline.first_deadline):  # Kernels may be compiled.
                for device, k in zip(own, sites.machines[self.rank], strict=True):
                    free = sites.sites[k].memory
                    times = time_blocks(config, model, work, devices.activate(device), free)
                    local.append([_describe_product(device), times])
            gathered = itertools.chain(*ranks.gather_json(local))
            return [DeviceTiming(str(name), [*map(_parse_timing, x)]) for name, x in gathered]

        return dataclasses.replace(sites, sites=settle_timings(sites.sites, time_all))

    def correct_activations(self, fit: SizedRun, sites: Sites, fixed: Constraints) -> None:
        """Let the estimates of ``fit`` follow the device on which each block needs most.

        Raises:
            LinkError: A rank is gone, or has sent invalid ratios.
        """
        config, work, model, _ = fit
        stages = range(len(work.blocks))
        with wait_for_all_ranks(config.pipeline.first_deadline):  # Kernels may be compiled.
            own = map(devices.activate, devices.choose_all(config.device))
            local = [measure_ratios(config, model, stages, work.extent.longest, x) for x in own]
        measured = []
        for rank, reply in enumerate(ranks.gather_json(local)):
            if not (isinstance(reply, list) and all(map(_are_ratios, reply))):
                raise LinkError(f"rank {rank} has sent invalid activation sizes: {reply!r:.80}")
            measured += reply
        largest = {}
        for name in {name for ratios in measured for name in ratios}:
            # Where a block was not measured, its count stands.
            saved, transient = zip(*(x.get(name, (1, 1)) for x in measured), strict=True)
            largest[name] = max(saved), max(transient)
        model.correct_activations(largest)
        has_grown = max(map(max, largest.values()), default=1) > 1
        # By the count the run fits, if only just. Its trial before the first step decides.
        if has_grown and not can_fit(fit, sites, fixed):
            model.correct_activations({})

    def time_codecs(
        self,
        work: ModelWorkload,
        sites: Sites,
        plans: Sequence[tuple[str, str]],
        fixed: Constraints,
        group: Any,
    ) -> PlanCosts:
        """Time the first rank's ``plans`` on every machine, since one may lack kernels.

        ``group`` is a process group of this rank alone.

        Raises:
            LinkError: A rank is gone, or has sent invalid plans or times.
        """
        costs = PlanCosts(work, group)
        if len(sites.machines) == 1:  # The search times the plans that it needs, if any.
            return costs
        # Only a pipeline uses the plans, and it needs two devices in each replica.
        least_replicas = fixed.replicas or (2 if fixed.every else 1)
        may_cut = len(work.blocks) > 1 and len(sites.sites) >= 2 * least_replicas
        managed = [plan for plan in plans if may_cut and plan[0] != "off"]
        coded = [*dict.fromkeys(itertools.chain(*map(costs.list_plans_to_time, managed)))]
        coded = _parse_plans(ranks.gather_json(coded)[0])
        for plan in tracked("timing the codecs", coded, len(coded)):
            replies = ranks.gather_json([*map(float, costs.local_coding_times(plan))])
            for rank, times in enumerate(replies):
                if not is_measurement_list(times, len(CodingTimes._fields)):
                    raise LinkError(f"rank {rank} has sent invalid times of codecs: {times!r:.80}")
            costs.site_times[plan] = [
                CodingTimes(*times)
                for times, machine in zip(replies, sites.machines, strict=True)
                for _ in machine
            ]
        return costs


def usable_memory(device: torch.device) -> float:
    """Return the bytes of a device with which a run may plan."""
    memory = devices.memory(devices.activate(device))
    return USABLE_SHARE * (memory.free if memory else available_memory() or 2**62)


def unfused_attention_dtypes(config: Config, device: torch.device) -> tuple[str, ...]:
    """Return the dtypes in which a device has no fused attention kernel for the run's model."""
    if device.type == "cpu" or KINDS[config.model.kind] not in PRETRAINED:
        return ()
    # These modules take long to import, and other kinds of models do without them.
    from thinwire.app.tasks.pretrained import meta_model
    from thinwire.app.tasks.pretrained.estimates import footprint

    hf_config = meta_model.load_hf_config(config)
    return footprint.math_attention_dtypes(hf_config, config, devices.activate(device))


def describe_device(config: Config, device: torch.device) -> dict[str, Any]:
    """Return the fields of a ``Site`` that the other machines are sent."""
    return {
        # This comes first, since kernels take memory.
        "math_attention": unfused_attention_dtypes(config, device),
        "fastest": find_fastest_dtype(device),
        "memory": usable_memory(device),
        "device": str(device),
        "has_bf16": devices.has_bf16(device),
        "has_fixed_segments": devices.has_fixed_segments(device),
    }


def _describe_product(device: torch.device) -> str:
    """Return a name that devices share if they should be equally fast when they are idle."""
    cores = count_usable_cores()
    if device.type != "cpu":
        cores = min(cores, 1)  # One core feeds an accelerator.
    return f"{device.type} {devices.product_name(device)} with {cores:g} cores"


def _set_nominal_times(site: Site, fit: SizedRun) -> Site:
    """Return a device with nominal times, under which memory alone limits the usual micro-batch."""
    sample = 1e-6 * (fit.work.extent.usual or 2 * _FIXED_TOKENS)
    fixed = 1e-6 * _FIXED_TOKENS
    timing = BlockTiming((fixed, 2 * fixed), (sample, 2 * sample))
    return dataclasses.replace(site, times=[timing] * len(fit.work.blocks))


def _parse_timing(values: Sequence[Any]) -> BlockTiming:
    (a, b), (c, d), update = values
    return BlockTiming((float(a), float(b)), (float(c), float(d)), float(update))


def connect_devices(sites: Sites, network: Network) -> Sites:
    """Return the devices with their links, from the ``network`` between their machines."""
    owners = [number for number, machine in enumerate(sites.machines) for _ in machine]
    rates = {
        (a, b): _LOCAL_BANDWIDTH if i == j else network.get_rate(i, j)
        for (a, i), (b, j) in itertools.permutations(enumerate(owners), 2)
    }
    updated = []
    for k, site in enumerate(sites.sites):
        others = [other for other in range(len(owners)) if other != k]
        up = max((rates[k, other] for other in others), default=math.inf)
        down = max((rates[other, k] for other in others), default=math.inf)
        updated.append(dataclasses.replace(site, up=up, down=down))
    latency = [[network.get_latency(i, j) for j in owners] for i in owners]
    users = frozenset((a, b) for a, b in rates if (owners[a], owners[b]) in network.uplink.users)
    return Sites(updated, latency, rates, uplink=network.uplink._replace(users=users))


def _are_ratios(value: Any) -> bool:
    return isinstance(value, dict) and all(is_measurement_list(x, 2) for x in value.values())


def _parse_plans(value: Any) -> list[tuple[str, str]]:
    """Return the pairs of spec strings in a received value; ``Plan`` checks the strings later."""

    def is_pair(plan: Any) -> bool:
        return isinstance(plan, list) and [type(spec) for spec in plan] == [str, str]

    if not isinstance(value, list) or not all(map(is_pair, value)):
        raise LinkError(f"rank 0 has sent invalid plans: {value!r:.80}")
    return [(forward, backward) for forward, backward in value]

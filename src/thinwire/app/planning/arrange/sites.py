"""The available machines and the network between them: read from a file of links, from the
measurements of ``thinwire doctor``, or from a run's settings."""

from __future__ import annotations

import itertools
import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from thinwire.app.config.config import Config
from thinwire.app.config.field import PROCESSES
from thinwire.app.config.quantities import get_latency, get_rate, parse_size
from thinwire.app.config.spelling import parse_toml, read_text
from thinwire.app.planning.arithmetic import Arithmetic
from thinwire.app.planning.arrange.nearness import estimate_untimed_routes
from thinwire.app.planning.estimate.work import BlockTiming
from thinwire.app.planning.simulation.costs import Host, Network, Route, Routes, Uplink
from thinwire.app.runs.migration.summaries import add_pings
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.words import one_line
from thinwire.utils.spec import nearest
from thinwire.utils.units import parse_latency, parse_rate

_PAYLOAD_SHARE = 1448 / 1514  # of an Ethernet frame, after the headers of Ethernet, IP and TCP
_HOST_KEYS = ("name", "up", "down", "rate", "speed", "memory")
_LINK_KEYS = ("between", "latency", "rate")
_MAX_MACHINES = 64


@dataclass(frozen=True)
class Site:
    """A device of a machine.

    Attributes:
        up: The bandwidth with which it sends, in bit/s, and ``down`` that with which it receives.
        speed: Its speed as a multiple of that of the device on which ``times`` were measured.
        memory: The bytes that a run may take.
        times: The seconds of each block of the model.
        device: The name of the device, and ``has_bf16`` whether it multiplies in bfloat16.
        fastest: The dtype, by name, in which it multiplies fastest, if that has been timed.
        arithmetic: How the stages of the run compute there.
        index: Its number among the devices of its machine, which follow each other in a list.
        math_attention: The dtypes, by name, in which it has no fused attention for the model.
        has_fixed_segments: Whether its allocator needs a reserve for lack of expandable segments.
        ram: The free RAM of its machine, in bytes.
        is_busy: Whether it was timed as slower than a like device, which may not last.
    """

    name: str
    up: float = math.inf
    down: float = math.inf
    speed: float = 1.0
    memory: float = math.inf
    times: Sequence[BlockTiming] = ()
    device: str = "cpu"
    has_bf16: bool = False
    fastest: str | None = None
    arithmetic: Arithmetic = field(default_factory=Arithmetic)
    index: int = 0
    math_attention: tuple[str, ...] = ()
    has_fixed_segments: bool = False
    ram: float = math.inf
    is_busy: bool = False


@dataclass(frozen=True)
class Sites:
    """The machines and the network between them.

    Attributes:
        latency: The one-way seconds between each pair of sites.
        rates: The bandwidths, in bit/s, of links that are slower than the machines at their ends.
        uplink: The upload of the first machine, if that relays links between others.
        measured: The routes between the machines, as far as a run has measured them.
    """

    sites: Sequence[Site]
    latency: Sequence[Sequence[float]]
    rates: Mapping[tuple[int, int], float] = field(default_factory=dict)
    busy: Mapping[tuple[int, int], float] = field(default_factory=dict)  # as ``Network`` has them
    uplink: Uplink = Uplink()  # noqa: RUF009  a tuple
    measured: Routes = field(default_factory=dict)

    @property
    def machines(self) -> list[range]:
        """The numbers of each machine's sites."""
        firsts = [number for number, site in enumerate(self.sites) if not site.index]
        return [*itertools.starmap(range, itertools.pairwise([*firsts, len(self.sites)]))]

    def replace_all(self, **changes: Any) -> Sites:
        """Return the same network with these values in all sites."""
        return replace(self, sites=[replace(site, **changes) for site in self.sites])

    def to_network(
        self, order: Sequence[int], widening: float = 1.0, no_latency: bool = False, parts: int = 1
    ) -> Network:
        """Return the simulator's network for the sites in ``order``.

        ``widening`` is a factor on all bandwidths, and ``no_latency`` removes the latency. An
        upload that relays links is divided into ``parts``, one for each replica.
        """
        positions = itertools.permutations(range(len(order)), 2)
        pairs = {(order[a], order[b]): (a, b) for a, b in positions}

        def reindex_rates(rates: Mapping[tuple[int, int], float]) -> dict[tuple[int, int], float]:
            limited = (pair for pair in pairs if pair in rates and widening < math.inf)
            return {pairs[pair]: rates[pair] * widening for pair in limited}

        users = frozenset(pairs[pair] for pair in pairs if pair in self.uplink.users)
        return Network(
            [Host(self.sites[s].up * widening, self.sites[s].down * widening) for s in order],
            0.0 if no_latency else [[self.latency[a][b] for b in order] for a in order],
            reindex_rates(self.rates),
            reindex_rates(self.busy),
            uplink=Uplink(self.uplink.rate * widening / parts, users),
        )


def from_config(config: Config) -> Sites:
    """Return one machine per process, joined by the emulated link of the settings."""
    rate = get_rate(config.link)
    latency = get_latency(config.link)
    bits = math.inf if rate is None else rate * _PAYLOAD_SHARE
    count = max(config.processes, 2)
    return _connect_uniformly([Site(f"machine {k}", bits, bits) for k in range(count)], latency)


def from_uploads(names: Sequence[str], uploads: Sequence[float], latency: float) -> Sites:
    """Return machines that send with these bit/s, and receive as fast as the others send."""
    sites = [Site(name, rate * _PAYLOAD_SHARE) for name, rate in zip(names, uploads, strict=True)]
    return _connect_uniformly(sites, latency)


def _connect_uniformly(sites: Sequence[Site], latency: float) -> Sites:
    return Sites(sites, [[0.0 if a == b else latency for b in sites] for a in sites])


def read_links_file(path: Path) -> tuple[Sites, dict[str, Any] | None]:
    """Read a file of links (TOML), or the output of ``thinwire doctor --json``, which is also
    returned. Raises ConfigError."""
    try:
        text = read_text(path)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or "it is no text"
        raise ConfigError(f"--links: can't read {path}: {reason}") from None
    if text.lstrip().startswith("{"):
        try:
            document = json.loads(text)
            if len(document["ranks"]) > PROCESSES.most:  # Each pair of them gets a route.
                raise ValueError(f"it has more than {PROCESSES.most} ranks")
            document = add_pings(document)
            return from_measurements(document), document
        except (ArithmeticError, LookupError, TypeError, ValueError, RecursionError) as error:
            raise ConfigError(
                f"--links: {path} is not the output of thinwire doctor --json: {one_line(error)}"
            ) from None
    return _from_toml(parse_toml(text, path), path), None


def from_measurements(document: Mapping[str, Any]) -> Sites:
    """Return the machines that ``thinwire doctor`` measured, one per rank."""
    ranks = document["ranks"]
    if len(ranks) > 1 and not document["links"]:
        raise ValueError("it has no links")
    speeds = [_require_positive(rank["speed"], "speed") for rank in ranks]
    routes = dict(_read_link(ping, len(ranks), 0, 0) for ping in document["pings"])
    for link in document["links"]:
        measured = *link["ways"], link["rate_out_both"], link["rate_in_both"]
        rates = [_require_positive(rate, "rate") for rate in measured]
        routes.update([_read_link(link, len(ranks), *rates)])
    network = Network.from_links(len(ranks), estimate_untimed_routes(routes))
    sites = [
        Site(f"{rank['host']} (rank {k})", host.up, host.down, speed / speeds[0])
        for k, (rank, host, speed) in enumerate(zip(ranks, network.hosts, speeds, strict=True))
    ]
    assert not isinstance(network.latency, float)
    return Sites(sites, network.latency, network.rates, network.busy, network.uplink)


def _read_link(link: Mapping[str, Any], ranks: int, *rates: Any) -> tuple[tuple[int, int], Route]:
    if not 0 <= link["from"] < link["to"] < ranks:
        raise ValueError(f"a link from {link['from']} to {link['to']}, of {ranks} ranks")
    route = Route(_require_positive(link["latency"], "latency"), *rates)
    return (link["from"], link["to"]), route._replace(is_relayed=bool(link.get("relayed")))


def _require_positive(value: Any, quantity: str) -> float:
    if not isinstance(value, int | float) or not 0 < value < math.inf:
        raise ValueError(f"{value} is no {quantity}")
    return float(value)


def _parse_host(host: Mapping[str, Any], number: int, path: Path) -> Site:
    """Parse a ``[[host]]`` table."""
    location = f"{path}, host {number + 1}"
    _check_keys(host, _HOST_KEYS, location)
    rate = host.get("rate")
    # The rate is parsed by itself first, so that an error names its key, and not "up".
    _parse_field(rate, _parse_payload_rate, f"{location}: rate", math.inf)
    return Site(
        str(host.get("name", f"machine {number}")),
        _parse_field(host.get("up", rate), _parse_payload_rate, f"{location}: up", math.inf),
        _parse_field(host.get("down", rate), _parse_payload_rate, f"{location}: down", math.inf),
        _parse_field(host.get("speed"), _parse_speed, f"{location}: speed", 1.0),
        _parse_field(host.get("memory"), _parse_memory, f"{location}: memory", math.inf),
    )


def _from_toml(tables: Mapping[str, Any], path: Path) -> Sites:
    """Build the network that a file of links describes."""
    _check_keys(tables, ("host", "link", "latency"), str(path))
    hosts, links = (_get_table_array(tables, key, path) for key in ("host", "link"))
    if not 1 <= len(hosts) <= _MAX_MACHINES:
        raise ConfigError(
            f"{path}: {len(hosts)} machines; write 1 to {_MAX_MACHINES} [[host]] tables"
        )
    sites = [_parse_host(host, number, path) for number, host in enumerate(hosts)]
    names = [site.name for site in sites]
    for name in names:
        if not name.isprintable() or not name:
            raise ConfigError(f"{path}: {name!r} is no name of a machine; write letters")
    if len(set(names)) < len(names):
        raise ConfigError(f"{path}: two machines have the same name; give each its own")
    default_latency = _parse_field(tables.get("latency"), parse_latency, f"{path}: latency", 0.0)
    network = _connect_uniformly(sites, default_latency)
    latency = [list(row) for row in network.latency]
    rates = {}
    for number, link in enumerate(links):
        location = f"{path}, link {number + 1}"
        _check_keys(link, _LINK_KEYS, location)
        ends = link.get("between")
        if not isinstance(ends, list) or len(ends) != 2 or ends[0] == ends[1]:
            raise ConfigError(f'{location}: write between = ["{names[0]}", "{names[-1]}"]')
        for end in ends:
            if end not in names:
                hint = nearest(str(end), names)
                raise ConfigError(f"{location}: no machine is called '{end}'{hint}")
        if set(ends) in [set(before["between"]) for before in links[:number]]:
            raise ConfigError(
                f"{location}: {' and '.join(ends)} have a [[link]] already; write one"
            )
        a, b = (names.index(end) for end in ends)
        if "latency" in link:
            seconds = _parse_field(link["latency"], parse_latency, f"{location}: latency", 0.0)
            latency[a][b] = latency[b][a] = seconds
        if "rate" in link:
            rate = _parse_field(link["rate"], _parse_payload_rate, f"{location}: rate", math.inf)
            rates[a, b] = rates[b, a] = rate
    _check_complete(hosts, "latency" in tables, links, names, path)
    return Sites(sites, latency, rates)


def _check_complete(
    hosts: Sequence[Mapping[str, Any]],
    has_latency: bool,
    links: Sequence[Mapping[str, Any]],
    names: Sequence[str],
    path: Path,
) -> None:
    """Raise ConfigError if a latency or rate is missing: it must not count as zero or
    unlimited."""
    pairs_with = {
        key: {frozenset(k["between"]) for k in links if key in k} for key in _LINK_KEYS[1:]
    }
    for first, other in itertools.combinations(range(len(hosts)), 2):
        pair = frozenset((names[first], names[other]))
        if not has_latency and pair not in pairs_with["latency"]:
            raise ConfigError(
                f"{path}: the latency between {names[first]} and {names[other]} is missing; "
                'write latency = "10ms" at its top, or in a [[link]]'
            )
        for host in (first, other):
            has_rate = "rate" in hosts[host] or {"up", "down"} <= set(hosts[host])
            if not has_rate and pair not in pairs_with["rate"]:
                raise ConfigError(
                    f"{path}, host {host + 1}: the bandwidth of {names[host]} is missing; "
                    'write rate = "100mbit", or up and down'
                )


def _get_table_array(tables: Mapping[str, Any], key: str, path: Path) -> list[dict[str, Any]]:
    entries = tables.get(key, [])
    if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        raise ConfigError(f"{path}: write [[{key}]] above each {key}")
    return entries


def _check_keys(table: Mapping[str, Any], allowed: Sequence[str], location: str) -> None:
    for key in table:
        if key not in allowed:
            raise ConfigError(f"{location}: unknown '{key}'{nearest(key, allowed)}")


def _parse_payload_rate(text: str) -> float:
    rate = parse_rate(text)
    return math.inf if rate is None else rate * _PAYLOAD_SHARE


def _parse_memory(text: str) -> float:
    size = parse_size(text, "memory")
    if not size:
        raise ValueError(f"{text} is too little to train in; write 24gb")
    return size


def _parse_speed(text: str) -> float:
    speed = float(text)
    if not 1e-3 <= speed <= 1e3:
        raise ValueError(f"{text} is no speed; 2.0 computes twice as fast as this machine")
    return speed


def _parse_field(value: Any, parse: Callable[[str], float], location: str, default: float) -> float:
    if value is None or str(value).lower() == "none":
        return default
    try:
        return parse(str(value))
    except ConfigError:
        raise
    except ValueError as error:
        raise ConfigError(f"{location}: {one_line(error)}") from None

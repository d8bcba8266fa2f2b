"""The command ``thinwire bench exchange``: time each plan's exchange, in random turns."""

from __future__ import annotations

import random
import statistics
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from thinwire.app.tools.bench.hosts import Say, limit, start_hosts
from thinwire.app.tools.bench.link_command import LinkCommand, Rows, add_speedups, cell
from thinwire.app.tools.bench.option_values import number
from thinwire.app.tools.bench.pipeline import shaped
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.words import one_line

STOCK = ("stock fp32", "stock fp16 hook")
WIDTH = 512
_PLANS = (
    *STOCK,
    "int4:symmetric,round=stochastic",
    "ef(sign)",
    "powersgd:4",
    "local(ef(int4:symmetric),every=30)",
    "local(sparseloco,every=30)",
)
_RANK = "thinwire.app.tools.bench.exchange.rank"
_MAX_LAYERS, _MAX_ROUNDS = 256, 1000
_OPTIONS = {
    "--plan": f"an exchange, as of --gradients; may be repeated (default: {'; '.join(_PLANS)})",
    "--layers": f"matrices of {WIDTH} x {WIDTH} (default 16: 4.2 million parameters)",
    "--rounds": "rounds, in each of which a row is timed once (default 5)",
}
_EXAMPLES = """examples:
  thinwire bench exchange                            the usual exchanges at 100 Mbit/s
  thinwire bench exchange --rate 100mbit,1gbit --latency 0,30ms --json
  thinwire bench exchange --plan powersgd:4 --layers 4
"""
_DESCRIPTION = (
    "Average the gradients of two replicas over a shaped link, without computing them, beside "
    "DistributedDataParallel\nin float32 and with its float16 hook. local(…) is DiLoCo, "
    "whose steps share one exchange."
)
_COLUMNS = {
    "plan": cell("plan"),
    "ms an exchange": cell("exchange_ms", ",.0f"),
    "MB": cell("bytes_sent", ".2f", 1e6),
    "ms a step": cell("step_ms", ",.1f"),
    "x stock": cell("x_stock", ".2f"),
}
_EMPTY = dict.fromkeys(("exchange_ms", "step_ms", "cpu_ms", "bytes_sent", "x_stock"))


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire bench exchange`` with these arguments and return its exit code.

    Keys:
        rate_mbit, latency_ms, plan: The link, and the exchange.
        exchange_ms, cpu_ms, bytes_sent: The time, the CPU time and the bytes of one exchange.
        step_ms: The time of the exchange for each step. Local steps share one exchange.
        x_stock: The speed-up over the best of torch's own exchanges.
    """
    command = LinkCommand(
        "exchange", arguments, _OPTIONS, description=_DESCRIPTION, epilog=_EXAMPLES
    )
    options = command.options
    layers = number("--layers", options.layers or "16", _MAX_LAYERS)
    rounds = number("--rounds", options.rounds or "5", _MAX_ROUNDS)
    plans = [_check_plan(plan) for plan in dict.fromkeys(options.plan or _PLANS)]
    if any(command.latencies) and (reason := shaped.why_no_latency()):
        raise ConfigError(f"--latency: packets can't be delayed here: {reason}")
    links = [_link(rate, latency) for latency in command.latencies for rate in command.rates]
    parameters = layers * WIDTH**2
    return command.run(
        partial(_measure, command, plans, layers, rounds),
        [{**link, "plan": plan, **_EMPTY} for link in links for plan in plans],
        {"parameters": parameters},
        f"two replicas of {parameters:,} parameters; no forward or backward pass",
        _COLUMNS,
    )


def _check_plan(plan: str) -> str:
    from thinwire.data_parallel.exchanges import exchange  # torch takes seconds

    try:
        if plan not in STOCK:
            exchange(plan).check_ranks(2)
    except ValueError as error:
        why = f"write {' or '.join(map(repr, STOCK))}" if "stock" in plan else one_line(error)
        raise ConfigError(f"--plan: {why}") from None
    return plan


def _link(rate: float, latency: float) -> dict[str, Any]:
    return {"rate_mbit": rate / 1e6, "latency_ms": 1e3 * latency}


def _measure(
    command: LinkCommand, plans: list[str], layers: int, rounds: int, say: Say
) -> Iterator[tuple[Rows, dict[str, Any]]]:
    for latency in command.latencies:
        hosts = start_hosts(_RANK, 2, {"layers": layers}, max(command.rates), latency, command.busy)
        with hosts as (network, ranks):
            for rate in command.rates:
                limit(network.hosts, rate)
                turns: dict[str, Rows] = {plan: [] for plan in plans}
                for turn in range(rounds):
                    say(f"{rate / 1e6:g} Mbit/s: round {turn + 1}/{rounds}", turn == 0)
                    for plan in random.sample(plans, len(plans)):
                        both = ranks.tell(do="exchange", plan=plan)
                        turns[plan].append(max(both, key=lambda host: host["exchange_ms"]))
                link = _link(rate, latency)
                rows = [{**link, "plan": plan, **_EMPTY, **_medians(turns[plan])} for plan in plans]
                yield add_speedups(rows), link


def _medians(turns: Rows) -> dict[str, float]:
    return {name: statistics.median(turn[name] for turn in turns) for name in turns[0]}

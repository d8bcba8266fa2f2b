"""Shows each choice of a run once. ``overview.format_overview`` has the details."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import torch.distributed as dist
from rich.console import Console

from thinwire.app.config.plans import forward_text
from thinwire.app.config.quantities import get_rate
from thinwire.app.config.requests import Reason
from thinwire.app.planning.resolve.budgets import abbreviate_budget_spec
from thinwire.network.tls.group import SealedGroup
from thinwire.utils.console import wrapping
from thinwire.utils.console.screen import say_detail
from thinwire.utils.console.words import counted, printable

if TYPE_CHECKING:
    from thinwire.app.train.build import Run
    from thinwire.app.train.report.machine_table import Machines

_LABEL = 9  # columns


def show_preset(screen: Console, lines: Sequence[str]) -> None:
    """Show the defaults that ``finetune`` has chosen."""
    for line in "\n".join(lines).splitlines():
        say_detail(screen, line, "" if line.startswith(tuple(Reason)) else line)


def show_machines(screen: Console, machines: Machines) -> None:
    """Show the device, the layers and the memory of each rank."""
    rows = machines.describe_ranks()
    width = max(_LABEL, *(len(host) + 1 for host, _ in rows))
    for host, text in rows:
        print_labelled(screen, host.ljust(width), text)


def show_run_setup(screen: Console, run: Run) -> None:
    """Show what is trained and how."""
    for label, text in _describe_run_setup(run):
        print_labelled(screen, label.ljust(_LABEL), text)


def print_labelled(screen: Console, label: str, text: str) -> None:
    """Print a user's ``text`` as it is, in a column beside its ``label``."""
    rows = [label + printable(text)]
    if screen.is_terminal:
        rows = wrapping.wrap_line(rows[0], screen.width, " " * len(label))
    screen.out("\n".join(rows))


def _describe_run_setup(run: Run) -> Iterator[tuple[str, str]]:
    config = run.config
    yield "model", _describe_model(run)
    yield "data", _describe_data(run)
    epochs = f"{run.steps / run.steps_per_epoch:.3g}"
    length = f"{run.steps:,} ({epochs} {'epoch' if epochs == '1' else 'epochs'})"
    yield "steps", f"{length}, batch size {config.train.batch:,}, learning rate {config.train.lr:g}"
    link = _describe_link(run)
    if link:
        yield "link", link
    sent = []
    if config.num_stages > 1:
        sent.append(f"activations {describe_codec(forward_text(config.plan))}")
        if side := run.model.find_side_tensor(range(config.num_stages - 1)):
            sent.append(f"{side.name} {describe_codec(side.choose_spec(config.plan.forward))}")
        sent.append(f"gradients {describe_codec(config.plan.backward)}")
    if config.parallel.data > 1:
        replicas = f"{config.parallel.data} replicas"
        codec = describe_codec(config.plan.gradients)
        if config.parallel.sync_every:
            steps = counted(config.parallel.sync_every, "step")
            sent.append(f"the updates of {replicas} {codec}, every {steps}")
        else:
            sent.append(f"the gradients of {replicas} {codec}")
    if sent:
        yield "sending", ", ".join(sent)


def describe_codec(spec: str) -> str:
    """Say in words how a codec sends values. One that is no plain number of bits is named."""
    if spec in ("off", "raw"):
        return "uncompressed"
    if match := re.fullmatch(r"(?:int|bf|fp)(\d+)(:[\w=,.]+)?", spec):
        return f"in {counted(int(match[1]), 'bit')}"
    budget = abbreviate_budget_spec(spec)
    if budget != spec:
        return f"in {budget}"
    return f"with {spec} (AQ-SGD)" if spec.startswith("delta(") else f"with {spec}"


def _describe_model(run: Run) -> str:
    config = run.config
    model = run.model
    name = Path(config.model.path).absolute().name if config.model.path else config.model.kind
    if config.lora.rank is None:
        return f"{name}, {model.num_parameters:,} parameters"
    dtype = config.model.dtype
    if dtype == "bfloat16" and any(rank["dtype"] != dtype for rank in run.machines.ranks):
        dtype = "16 bits"  # The table of machines has the type of each.
    return f"{name} in {dtype}, with LoRA of rank {config.lora.rank}"


def _describe_data(run: Run) -> str:
    training = counted(run.samples.training.epoch_size, run.task.sample_noun)
    text = f"{training} to train, {len(run.samples.validation):,} to validate"
    if run.config.data.loss == "completion" and run.task.has_perplexity:
        text += ", loss on completions or whole chats"
    elif run.config.data.loss != "all":
        text += ", loss on the answers"
    elif run.config.model.path and run.config.data.pack and run.task.has_perplexity:
        text += ", packed, loss on all tokens"
    stats = run.data.statistics
    if stats.get("cut"):
        text += f"; {stats['cut']:,} truncated at {stats['context']:,} tokens"
    return text


def _describe_link(run: Run) -> str:
    link = run.config.link
    machines = run.machines
    parts = []
    if machines.bandwidth is not None:
        parts.append(f"{machines.bandwidth / 1e6:,.1f} Mbit/s")
    if machines.latency is not None:
        parts.append(f"{1e3 * machines.latency:.1f} ms one way")
        parts.append("encrypted" if isinstance(dist.group.WORLD, SealedGroup) else "not encrypted")
    if machines.is_relayed:
        parts.append("through the relay")
    if get_rate(link) is not None and run.config.num_stages * run.config.pipelines > 1:
        parts.append(f"emulated at {link.rate} with {link.latency} of latency")
    return ", ".join(parts)

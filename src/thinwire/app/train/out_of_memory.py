"""Explains a failed allocation on any device, and finds the settings that need less memory."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.app.config import by_name
from thinwire.app.config.config import KINDS, PRETRAINED, TEXTS, Config, ConfigError
from thinwire.pipeline.ahead_schedule import AHEAD
from thinwire.utils import devices
from thinwire.utils.allocation import find_oom_error, is_cpu_oom
from thinwire.utils.console.errors import DoesNotFitError
from thinwire.utils.console.words import listed
from thinwire.utils.units import bytes_text

_AMOUNT = re.compile(r"allocate ([\d.]+) (bytes|[KMG]i?B)")
_SHIFTS = {"b": 0, "K": 10, "M": 20, "G": 30}
_ACCOUNT = "thinwire_account"  # the attribute of a failed allocation that holds its _Account
_MANY_TOKENS = 512
#: The results of ``classify_oom``.
WEIGHTS = "weights"
PASS = "pass"


@dataclasses.dataclass(frozen=True)
class _Account:
    """The holders of the memory when an allocation failed, and whether weights were loading."""

    holders: str
    is_loading: bool


@contextlib.contextmanager
def annotate_oom(
    device: torch.device,
    stages: Sequence[nn.Module] = (),
    optimizer: torch.optim.Optimizer | None = None,
) -> Iterator[None]:
    """Add a breakdown of the memory of ``device`` to an out-of-memory error inside the block.

    Pass no ``stages`` while they are being loaded.
    """
    try:
        yield
    except Exception as error:
        failed = find_oom_error(error)
        if failed is not None and is_cpu_oom(failed) == (device.type == "cpu"):
            holders = _describe_memory_use(device, stages, optimizer)
            account = _Account(holders, is_loading=not stages)
            failed.add_note(f"memory: {account.holders}")
            vars(failed).setdefault(_ACCOUNT, account)  # The innermost block knows best.
        raise


def _describe_memory_use(
    device: torch.device, stages: Sequence[nn.Module], optimizer: torch.optim.Optimizer | None
) -> str:
    memory = devices.memory(device)
    where = "in RAM" if device.type == "cpu" else f"on {device}"
    if memory is not None:
        where += f" ({bytes_text(memory.total)})"
    if not stages:
        taken = "" if memory is None else f", of which {bytes_text(memory.used)} were loaded"
        return f"{where} for the weights of this process's stages{taken}"
    together = nn.ModuleList(stages)
    states = [] if optimizer is None else [*optimizer.state.values()]
    sizes = {
        "weights": _total_tensor_bytes([*together.parameters(), *together.buffers()]),
        "gradients": _total_tensor_bytes(p.grad for p in together.parameters()),
        "optimizer state": _total_tensor_bytes(x for state in states for x in state.values()),
    }
    if memory is not None:
        sizes["activations and buffers"] = max(memory.used - sum(sizes.values()), 0)
    parts = [f"{bytes_text(size)} of {name}" for name, size in sizes.items() if size]
    if memory is None:
        parts.append("the activations")
    return f"{where}, which holds {listed(parts)}"


def _total_tensor_bytes(values: Iterable[object]) -> int:
    return sum(x.numel() * x.itemsize for x in values if isinstance(x, Tensor))


def explain_oom(
    error: BaseException, size_settings: str, config: Config | None = None, is_saved: bool = False
) -> str | None:
    """Return the line for a failed allocation in a run; None for other errors.

    Args:
        error: The error.
        size_settings: The settings that make this kind of model smaller.
        config: The settings of a run that trains.
        is_saved: Whether the run has a checkpoint. The line then names only the options that a
            resumed run accepts.
    """
    failure = _describe_oom(error)
    if failure is None:
        return None
    options = ["close other programs that use the memory"]
    if config is not None:
        options += _suggest_resume_options(config, is_loading=classify_oom(error) == WEIGHTS)
    if is_saved:
        options.append("begin a new run with a smaller model or shorter samples")
    else:
        options += [] if config is None else _suggest_new_run_options(config)
        options.append(f"lower {size_settings}")
    return f"{failure}. You can {', '.join(options[:-1])}, or {options[-1]}"


def _suggest_resume_options(config: Config, is_loading: bool) -> list[str]:
    """Return the advice that a resumed run would accept."""
    options = []
    if config.ranks > 1:
        options.append("move layers to other stages with --pipeline.cuts")
    if is_loading:
        can_offload = _can_offload_embeddings(config)
        return [*options, "set --train.offload-embeddings"] if can_offload else options
    if changes := next_memory_saving(config):
        options.append(f"set {_format_options(changes)}")
    elif KINDS[config.model.kind] in PRETRAINED and not config.train.offload:
        # These are left to the user, since not every model and release of transformers has them.
        if not config.train.recompute:
            options.append("set --train.recompute")
        elif devices.kind_of(config.device) not in ("cpu", "mps"):
            options.append("set --train.offload")
    if KINDS[config.model.kind] not in TEXTS:
        if config.microbatch_rows > 1:
            options.append("raise --pipeline.microbatches")
        if config.train.precision in ("auto", "fp32"):
            options.append("set --train.precision bf16")
    return options


def _suggest_new_run_options(config: Config) -> list[str]:
    """Return the advice that makes the weights of a pretrained model smaller."""
    if KINDS[config.model.kind] not in PRETRAINED:
        return []
    if config.lora.rank is None:
        return ["train adapters with --lora.rank 8 --model.dtype nf4"]
    return [] if config.model.dtype == "nf4" else ["set --model.dtype nf4"]


def next_memory_saving(config: Config) -> dict[str, Any]:
    """Return the next settings that save memory for the same gradient, or {} if none are left.

    Settings that keep results bit-identical come first. Smaller micro-batches change the order of
    sums.
    """
    pipeline = config.pipeline
    train = config.train
    if KINDS[config.model.kind] not in TEXTS:
        return {}
    if not (train.recompute or train.offload):
        return {"train.recompute": True, "train.recompute_above": None}
    if config.ranks > 1 and pipeline.schedule == AHEAD and pipeline.ahead != 1:
        return {"pipeline.ahead": 1}
    tokens = pipeline.microbatch_tokens
    if tokens is not None and tokens > 1:
        # With one token, each sample has a micro-batch of its own.
        return {"pipeline.microbatch_tokens": tokens // 4 if tokens >= _MANY_TOKENS else 1}
    can_split = config.has_own_widths and 2 * pipeline.microbatches <= min(config.shares)
    if tokens is None and can_split:
        return {"pipeline.microbatches": 2 * pipeline.microbatches}
    # This comes last, since it frees nothing where the embedding is also the head.
    if _can_offload_embeddings(config):
        return {"train.offload_embeddings": True}
    return {}


def find_usual_settings(config: Config, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values in ``config`` that ``changes`` of ``next_memory_saving`` replace."""
    return {name: value for name, value in by_name.to_values(config).items() if name in changes}


def _can_offload_embeddings(config: Config) -> bool:
    is_frozen = KINDS[config.model.kind] in TEXTS and config.lora.rank is not None
    is_possible = is_frozen and devices.has_own_memory(config.device)
    return is_possible and not config.train.offload_embeddings


def format_oom_retry(cause: str, changes: Mapping[str, Any]) -> str:
    """Return the message that a run resumes with ``changes`` after ``cause``."""
    return f"{cause}; the run goes back to its last checkpoint, with {_format_options(changes)}"


def format_oom_interruption(host: str, changes: Mapping[str, Any]) -> str:
    """Return the cause of an interruption, after which a run resumes with ``changes``."""
    return f"{host} ran out of memory, so {_format_options(changes)} is set"


def _format_options(changes: Mapping[str, Any]) -> str:
    options = {name.replace("_", "-"): x for name, x in changes.items() if x is not None}
    return " ".join(f"--{name}" if x is True else f"--{name} {x}" for name, x in options.items())


def oom_line_without_advice(error: BaseException) -> str:
    """Return the line of a failure for lack of memory without its advice, or else ""."""
    if isinstance(error, DoesNotFitError):
        return error.cause
    return _describe_oom(error) or ""


def classify_oom(error: BaseException) -> str:
    """Return whether memory was lacking for the ``WEIGHTS`` or in a ``PASS``, or else ""."""
    failed = find_oom_error(error)
    if failed is None:
        return WEIGHTS if isinstance(error, DoesNotFitError) else ""
    account = getattr(failed, _ACCOUNT, None)
    return WEIGHTS if account and account.is_loading else PASS


@contextlib.contextmanager
def oom_as_config_error(advice: str) -> Iterator[None]:
    """Turn a failed allocation into a ConfigError, for a command that has no workers."""
    try:
        yield
    except Exception as error:
        failure = _describe_oom(error)
        if failure is None:
            raise
        raise ConfigError(f"{failure}; {advice}") from None


def _describe_oom(error: BaseException) -> str | None:
    failed = find_oom_error(error)
    if failed is None:
        return None
    amount = "more"
    if match := _AMOUNT.search(str(failed)):
        nbytes = float(match[1]) * (1 << _SHIFTS[match[2][0]])
        amount = f"{nbytes / 1e9:,.1f} GB more" if nbytes >= 1e9 else f"{bytes_text(nbytes)} more"
    account = getattr(failed, _ACCOUNT, None)
    if account:
        where = account.holders
    elif is_cpu_oom(failed):
        where = "in RAM"
    else:
        where = "on the device"
    return f"out of memory: there is no room for {amount} {where}"

"""Checks from its settings alone whether the built-in GPT fits into this machine's memory."""

from __future__ import annotations

from thinwire.app.config.config import Config, ConfigError
from thinwire.utils.ram import physical_memory

_VOCABULARY = 256  # as in ``text``, which needs torch
_TRAINED_BYTES = 16  # a parameter in fp32, its gradient and AdamW's two moments
_FROZEN_BYTES = 4
# fp32 values a block keeps for its backward, in units of dim: two norms, q k v, attention, its
# projection, and the MLP's two hidden layers of four
_SAVED_PER_BLOCK = 14


def check_size(config: Config, local_processes: int) -> None:
    """Raise ConfigError for a model that this machine's physical memory cannot hold.

    The estimate is a lower bound. It counts a replica's parameters with their optimizer state, its
    batch and the activations of one micro-batch, for the ``local_processes`` on this machine.
    """
    memory = physical_memory()
    if memory is None:
        return
    on_cpu, parameters = config.is_on_cpu, _count_parameters(config)
    trained = parameters - _count_frozen_params(config)
    weights = _FROZEN_BYTES * parameters
    weights += (_TRAINED_BYTES - _FROZEN_BYTES) * trained if on_cpu else 0
    activations = _activation_bytes(config) if on_cpu else 0
    needed = (
        (weights + activations) * min(local_processes, len(config.get_ranks(0))) // config.ranks
    )
    if needed <= memory:
        return
    model = config.model
    raise ConfigError(
        f"model.layers {model.layers}, model.dim {model.dim}, model.context {model.context} and "
        f"train.batch {config.train.batch} need {_format_gb(weights)} for "
        f"{_format_count(parameters)} parameters and {_format_gb(activations)} for activations, "
        f"but this machine has {_format_gb(memory)}; lower the largest of them"
    )


def _count_parameters(config: Config) -> int:
    model = config.model
    embeddings = (_VOCABULARY * (1 if model.tied else 2) + model.context) * model.dim
    return embeddings + model.layers * _count_block_params(config) + 2 * model.dim


def _count_block_params(config: Config) -> int:
    return 12 * config.model.dim**2 + 13 * config.model.dim


def _count_frozen_params(config: Config) -> int:
    frozen, model = config.train.frozen, config.model
    if not frozen:
        return 0
    return (_VOCABULARY + model.context) * model.dim + frozen * _count_block_params(config)


def _activation_bytes(config: Config) -> int:
    model, batch = config.model, config.replica_batch
    tokens = batch * model.context
    microbatch_tokens = config.microbatch_rows * model.context
    saved = model.layers * _SAVED_PER_BLOCK * model.dim + _VOCABULARY
    return 16 * tokens + 4 * microbatch_tokens * saved  # int64 tokens and targets


def _format_gb(nbytes: int) -> str:
    return f"{nbytes / 1e9:,.1f} GB" if nbytes < 10**15 else f"{nbytes / 1e9:.1e} GB"


def _format_count(number: int) -> str:
    return f"{number:,}" if number < 10**15 else f"{number:.1e}"

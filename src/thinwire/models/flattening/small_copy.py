"""Builds a copy of a model that takes no memory to speak of, and runs a short text at once.

The copy has the model's own code and each kind of its blocks, so it moves values between positions
as the model does. Its windows are short enough for a short text to exceed them. Its widths and
heads stay, since each family has its own rules for how these must fit together. The time is saved
in the linear layers instead, which compute each position alone anyway.
"""

from __future__ import annotations

import copy
import functools
import re
from collections.abc import Callable, Hashable
from types import NoneType
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.models._transformers_internals import find_blocks, get_constructor, use_eager_experts
from thinwire.models.initial_weights import parameters_on_meta
from thinwire.models.shells import describe_layers
from thinwire.utils._torch_internals import own_parameters

#: A text for the copy has at most so many tokens.
MAX_TOKENS = 14
_WIDTH_LIMITS = {"intermediate_size|ffn_hidden_size": 16}  # Fused experts are no linear layers.
#: The largest value of each setting whose name matches.
_LIMITS = {
    "window|attention_chunk_size|index_topk|floor_scale": 4,  # These count positions.
    "chunk_size|max_position_embeddings|n_positions": MAX_TOKENS + 2,
    **_WIDTH_LIMITS,
}


def build_small_copy(model_class: type, config: Any, is_for_short_texts: bool = True) -> Any:
    """Return a small model of the transformers library in float32, whose head does nothing.

    Unless it ``is_for_short_texts``, it keeps its windows, and takes texts of any length.
    """
    config = copy.deepcopy(config)
    _limit_settings(config.get_text_config(), _LIMITS if is_for_short_texts else _WIDTH_LIMITS)
    with parameters_on_meta():
        model = get_constructor(model_class)(config, dtype=torch.float32)
    use_eager_experts(model)
    draw = torch.Generator().manual_seed(0)
    repeated = _skip_repeated_blocks(model)
    skipped = {id(module) for block in repeated for module in block.modules()}
    longest = max(sum(parameter.shape) for parameter in model.parameters())
    noise = torch.randn(longest + 1, generator=draw)
    for module in model.modules():
        if id(module) not in skipped:
            _fill_module(module, noise, draw)
    model.get_output_embeddings().forward = lambda x: x
    return model.eval()


def _limit_settings(config: Any, by_pattern: dict[str, int]) -> None:
    for name, value in [*vars(config).items()]:
        limits = [most for pattern, most in by_pattern.items() if re.search(pattern, name)]
        # Such settings as max_window_layers and sliding_window_pattern count blocks.
        if limits and type(value) is int and not re.search("layers|pattern", name):
            setattr(config, name, min(value, limits[0]))


def _fill_module(module: nn.Module, noise: Tensor, draw: torch.Generator) -> None:
    """Give a module random weights, which are views of ``noise`` and so need no memory."""
    parameters = own_parameters(module)
    for name, parameter in parameters.items():
        if parameter is None:
            continue
        shape = parameter.shape
        if len(shape) < 2:  # Norms and decays should be neither near 0 nor large.
            values = 0.2 + 0.6 * torch.rand(shape, generator=draw)
        else:
            # All experts are equal, so rounding that makes a router choose another changes nothing.
            strides = [0] * (len(shape) - 2) + [1, 1]
            scale = 1 if isinstance(module, nn.Embedding) else max(shape[-2:]) ** -0.5
            values = (scale * noise[: sum(shape[-2:])]).as_strided(shape, strides)
        parameters[name] = nn.Parameter(values, requires_grad=False)
    if type(module) is nn.Linear:
        features = torch.randint(module.in_features, (module.out_features,), generator=draw)
        vars(module)["forward"] = lambda x: x[..., features]


def _skip_repeated_blocks(model: Any) -> list[nn.Module]:
    """Let each block that is like an earlier one pass its input on, and return those blocks."""
    config = model.config.get_text_config()
    blocks = find_blocks(model.get_decoder())
    by_layer = [x for x in vars(config).values() if isinstance(x, list) and len(x) == len(blocks)]
    outputs: dict[Hashable, Any] = {}  # the latest output of each kind's first block
    repeated = []
    for number, block in enumerate(blocks):
        layers = describe_layers(block, (int, float, str, NoneType))
        kind = layers, str([values[number] for values in by_layer])
        if kind in outputs:
            repeated.append(block)
            vars(block)["forward"] = functools.partial(
                _skip_block, functools.partial(outputs.get, kind)
            )
        else:
            outputs[kind] = None
            block.register_forward_hook(functools.partial(_note_output, outputs, kind))
    return repeated


def _note_output(
    outputs: dict[Hashable, Any], kind: Hashable, block: nn.Module, inputs: Any, output: Any
) -> None:
    outputs[kind] = output


def _skip_block(get_example: Callable[[], Any], hidden_states: Tensor, *_: Any, **__: Any) -> Any:
    """Return ``hidden_states`` in the form of the example, which some blocks give a tuple."""
    example = get_example()
    return (hidden_states, *example[1:]) if isinstance(example, tuple) else hidden_states

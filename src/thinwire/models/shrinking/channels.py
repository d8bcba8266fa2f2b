"""Which layers of a model can be decomposed, and which channels pruned.

torch-pruning's dependency graph proposes; a trial run decides, since no graph knows what a forward
does with the sizes and attributes of its modules.
"""

from __future__ import annotations

import collections
import contextlib
import fnmatch
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from thinwire.models.shrinking.layers import get_sizes, is_channelwise, is_matrix, narrow_layer
from thinwire.utils.spec import nearest

KEPT = "it was to be kept"
#: Runs the model on one batch, and returns the loss.
Trial = Callable[[], Tensor]


class Channels(NamedTuple):
    """The inputs of a layer that no other one reads, and all modules whose outputs they are."""

    number: int
    producers: tuple[str, ...]

    def columns(self, kept: Tensor, inputs: int) -> Tensor:
        """Return the layer's inputs that some channels are: many each, if they are flattened."""
        return torch.arange(inputs).view(self.number, -1)[kept].flatten()


def find_refusals(model: nn.Module, run: Trial, keep: Sequence[str]) -> dict[str, str]:
    """Return why modules with a matrix have to stay as they are, by name."""
    owners = collections.Counter(p for _, p in model.named_parameters(remove_duplicate=False))
    if is_matrix(model):
        raise ValueError("the model is a single layer; put it into an nn.Sequential")
    reasons, plain, modules = dict[str, str](), {}, dict(model.named_modules())
    for pattern in keep:
        if not fnmatch.filter(modules, pattern):
            raise ValueError(f"keep: {pattern!r} names no module{nearest(pattern, modules)[:200]}")
    keep = [*keep, *(f"{pattern}.*" for pattern in keep)]  # with all that is in them
    for name, module in modules.items():
        matrices = [p for p in module.parameters(recurse=False) if p.squeeze().dim() > 1]
        if any(fnmatch.fnmatch(name, pattern) for pattern in keep):
            reasons |= {name: KEPT} if matrices or is_matrix(module) else {}
        elif is_matrix(module) and owners[module.weight] == 1:
            plain[name] = nn.Sequential(module)
        elif is_matrix(module):
            reasons[name] = f"its weight is {'tied' if owners[module.weight] else 'computed'}"
        elif matrices and not (isinstance(module, nn.Embedding) or is_channelwise(module)):
            reasons[name] = (
                f"{type(module).__name__} is not a plain linear layer or dense convolution"
            )
    if _try_run(model, plain, run) is None:
        read = (name for name in plain if _try_run(model, {name: plain[name]}, run) is None)
        reasons |= dict.fromkeys(read, "the model reads its attributes")
    return reasons


def find_prunable(model: nn.Module, run: Trial, layers: Sequence[str]) -> dict[str, Channels]:
    """Return the channels that can be pruned, by the one of ``layers`` that reads them."""
    proposed = dict(_propose_channels(model, run, layers))
    return {name: one for name, one in proposed.items() if _is_sound(model, run, name, one)}


def _propose_channels(
    model: nn.Module, run: Trial, layers: Sequence[str]
) -> Iterator[tuple[str, Channels]]:
    import torch_pruning

    names, seen = {module: name for name, module in model.named_modules()}, set[str]()
    graph = torch_pruning.DependencyGraph()
    # its last step maps indices, which are not needed, and fails on splits of unknown size
    with warnings.catch_warnings(action="ignore"), contextlib.suppress(TypeError):
        graph.build_dependency(model, (), lambda *_: run(), verbose=False)
    for layer in (model.get_submodule(name) for name in layers if name not in seen):
        if layer not in graph.module2node:
            continue
        producers, readers = set[str](), set[str]()
        for module, is_output in _iter_coupled(graph, layer):
            if module in names:
                (producers if is_output else readers).add(names[module])
        seen |= producers
        others = map(model.get_submodule, producers - {*layers})
        if (
            len(readers) == 1
            and readers <= {*layers} - producers
            and all(map(is_channelwise, others))
        ):
            yield readers.pop(), Channels(get_sizes(layer)[1], tuple(sorted(producers)))


def _iter_coupled(graph: Any, layer: nn.Module) -> Iterator[tuple[Any, bool]]:
    """Yield the modules that lose channels with a layer's outputs, and whether these are outputs.

    The graph's own groups follow each index, which may take hours in attention.
    """
    reached = [(graph.module2node[layer], graph.get_pruner_of_module(layer).prune_out_channels)]
    known = {*reached}
    for node, prune in reached:
        yield node.module, graph.is_out_channel_pruning_fn(prune)
        new = {(d.target, d.handler) for d in node.dependencies if d.is_triggered_by(prune)} - known
        known |= new
        reached += new


def _is_sound(model: nn.Module, run: Trial, name: str, channels: Channels) -> bool:
    """Return whether taking some channels out does what zeros in the weight that reads them do."""
    reader, number = model.get_submodule(name), channels.number
    producers = {one: model.get_submodule(one) for one in channels.producers}
    if (
        number < 2
        or get_sizes(reader)[0] % number
        or {get_sizes(p)[1] for p in producers.values()} != {number}
    ):
        return False
    order = torch.randperm(number, generator=torch.Generator().manual_seed(0))
    kept, gone = order.tensor_split([number // 2 | 1])  # odd, which heads and groups don't bear
    masked: Any = narrow_layer(reader)
    masked.weight.data[:, channels.columns(gone, get_sizes(reader)[0])] = 0
    pruned = {one: narrow_layer(module, outputs=kept) for one, module in producers.items()}
    pruned[name] = narrow_layer(reader, channels.columns(kept, get_sizes(reader)[0]))
    found = _try_run(model, pruned, run, pruned[name])
    expected = found and _try_run(model, {name: masked}, run, masked)
    tolerance = max(1e-3, 4 * torch.finfo(masked.weight.dtype).eps)
    if not (found and expected) or not all(
        x.shape == y.shape and (x - y).norm() <= tolerance * y.norm()
        for x, y in zip(found, expected, strict=False)
    ):
        return False
    # another head may read them in training alone
    trains = _try_run(model.train(), pruned, run) is not None or _try_run(model, {}, run) is None
    model.eval()
    return trains


@torch.no_grad()
def _try_run(
    model: nn.Module, modules: Mapping[str, nn.Module], run: Trial, watched: nn.Module | None = None
) -> list[Tensor] | None:
    """Return the outputs of ``watched`` and the loss with replaced modules, or None on failure."""
    outputs: list[Tensor] = []
    if watched is not None:
        watched.register_forward_hook(lambda module, inputs, y: outputs.append(y.clone()))
    with contextlib.ExitStack() as undo:
        for name, module in modules.items():
            undo.callback(model.set_submodule, name, model.get_submodule(name))
            model.set_submodule(name, module)
        try:
            outputs.append(run())
        except Exception:  # noqa: BLE001  a model of any kind, which was not written for this
            return None
    return outputs

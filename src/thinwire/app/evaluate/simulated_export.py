"""Lets the stages of a run compute as its GGUF export would, for ``thinwire eval --dtype``."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from thinwire.app.export.gguf.rounded import RoundedWeights
from thinwire.app.export.pretrained import open_trained_model
from thinwire.app.train.build import Run
from thinwire.app.train.probe import Way
from thinwire.models.shells import extend_class
from thinwire.models.substitution import list_quantized, substitute_weights
from thinwire.models.token_rows import CHANGES


class SimulatedExport:
    """The export of this rank's stages in ``dtype``. Its weights pass the device a layer at a time.

    Args:
        run: The run, whose stages keep their own weights.
        weights: The trained tensors of these stages, on the host.
        folder: The run's folder.
        dtype: The type of the export.
        as_held: Whether it is merged into the base as the run holds it.
    """

    def __init__(
        self, run: Run, weights: Mapping[str, Tensor], folder: Path, dtype: str, as_held: bool
    ) -> None:
        self._device = run.place.device
        # The stage of each tensor, its name, and whether it is quantized. Stages may share layers.
        places = {}
        first_names = {}
        stage: Any
        for stage in run.stages:
            quantized = list_quantized(stage)
            for name in [*stage.state_dict(), *quantized]:
                first_names[name] = stage.first_names.get(name, name)
                layer = stage.get_submodule(name.rpartition(".")[0])
                places[layer, name] = stage, name, name in quantized
        trained = open_trained_model(run.config, weights, folder, as_held)
        self._rounded = RoundedWeights(trained, first_names, dtype)
        self._places = [x for (_, name), x in places.items() if name in self._rounded.names]

    @contextlib.contextmanager
    def apply(self) -> Iterator[None]:
        """Let the stages compute with the export's weights meanwhile."""
        with contextlib.ExitStack() as stack:
            for stage, name, is_quantized in self._places:
                stack.enter_context(self._substitute(stage, name, is_quantized))
                _zero_adapters(stage, name, stack)
            yield

    def _substitute(
        self, stage: Any, name: str, is_quantized: bool
    ) -> contextlib.AbstractContextManager[None]:
        path, _, last = name.rpartition(".")
        layer = stage.get_submodule(path)
        read = self._rounded.read
        if is_quantized and last == "weight":  # The run itself widens such a matrix on the device.
            return substitute_weights(stage, [name], functools.partial(read, device=self._device))
        if is_quantized or (isinstance(layer, nn.Linear) and last == "weight"):
            return substitute_weights(stage, [name], read)
        if isinstance(layer, nn.Embedding):
            return _enter_in_calls(layer, lambda: _Lookup(functools.partial(read, name)))
        # Fused experts that are not quantized, for example.
        parameter = getattr(layer, last)
        return _enter_in_calls(layer, lambda: _replace_data(parameter, read(name).to(parameter)))


def _zero_adapters(stage: nn.Module, name: str, stack: contextlib.ExitStack) -> None:
    """Switch off the adapters and trained rows that are merged into the weight ``name``."""
    path = name.rpartition(".")[0].partition(".base_layer")[0]
    for own_name, parameter in stage.get_submodule(path).named_parameters():
        if "lora_" in own_name or own_name.endswith(CHANGES):
            zeros = parameter.new_zeros(()).expand_as(parameter)
            stack.enter_context(_replace_data(parameter, zeros))


@contextlib.contextmanager
def _replace_data(parameter: Tensor, values: Tensor) -> Iterator[None]:
    original = parameter.data
    parameter.data = values
    try:
        yield
    finally:
        parameter.data = original


@contextlib.contextmanager
def _enter_in_calls(layer: nn.Module, make_context: Way) -> Iterator[None]:
    """Let each call of a layer run in a new context."""
    kind = type(layer)
    earlier = vars(layer).get("contexts", [])
    if not earlier:  # A hook would not do, since a layer's copies in other stages share those.
        extend_class(layer, _InContexts)
    vars(layer)["contexts"] = [*earlier, make_context]
    try:
        yield
    finally:
        vars(layer)["contexts"] = earlier
        layer.__class__ = kind


class _InContexts(nn.Module):
    """A layer of any class in ``_enter_in_calls``."""

    contexts: list[Way]

    def forward(self, *args: Any, **named: Any) -> Any:
        with contextlib.ExitStack() as stack:
            for make_context in self.contexts:
                stack.enter_context(make_context())
            return super().forward(*args, **named)


class _Lookup(TorchFunctionMode):
    """Replaces only the lookup of an embedding, and not the scaling that some classes add."""

    def __init__(self, read: Callable[..., Tensor]) -> None:
        super().__init__()
        self._read = read

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is not functional.embedding:
            return func(*args, **(kwargs or {}))
        ids, table, *_ = args
        return self._read(rows=ids).to(table)

"""Reads the tensors of a GGUF file from a trained model, one at a time."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from torch import Tensor

from thinwire.app.export.gguf.architecture import GgufConverter
from thinwire.app.export.trained import TrainedModel


class MergedTensors:
    """The tensors of a model with its adapters merged, by their names in GGUF.

    Attributes:
        layout: A tensor of the right shape for each name.

    Raises:
        ConfigError: llama.cpp has no place for a tensor.
    """

    def __init__(self, trained: TrainedModel, model: GgufConverter) -> None:
        self._trained, self._model = trained, model
        self.layout = dict(model.constants)
        self._targets: dict[str, list[str]] = {}
        for name, tensor in trained.layout.items():
            converted = dict(model.convert_tensor(name, tensor))
            self.layout |= converted
            if converted:
                self._targets[name] = list(converted)

    def list_mxfp4(self) -> list[str]:
        """Return the tensors that the base stores in MXFP4, and that training has not changed."""
        names = filter(self._trained.is_stored_in_mxfp4, self._targets)
        return [target for name in names for target in self._targets[name]]

    def list_trained(self) -> list[str]:
        """Return the tensors that training may have changed."""
        names = filter(self._trained.is_trained, self._targets)
        return [target for name in names for target in self._targets[name]]

    @property
    def sources(self) -> Collection[str]:
        """The tensors of the trained model that the file has, which are not those of a tower."""
        return self._targets.keys()

    def __iter__(self) -> Iterator[tuple[str, Tensor]]:
        yield from self._model.constants.items()
        # An unchanged tensor stays mapped from its file, and is converted a few rows at a time.
        # Gemma 4 E4B's per-layer embeddings would take 11 GB in float32.
        self._trained.fetch_base(self._targets)
        for name, tensor in self._trained.iter_tensors(self._targets, widens=False):
            yield from self._model.convert_tensor(name, tensor)
            del tensor  # It is freed before the next one is computed.


def iter_lora_factors(
    trained: TrainedModel, model: GgufConverter, alpha: float
) -> Iterator[tuple[str, Tensor]]:
    """Yield the factors of each adapted matrix, whose product llama.cpp scales by alpha / rank."""
    for name, a, b, scale in trained.iter_lora_factors():
        b = b * (scale * b.shape[-1] / alpha if alpha else scale)
        yield from model.convert_factors(name, a, b)

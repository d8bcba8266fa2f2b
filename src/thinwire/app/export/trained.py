"""Reads the model that a run has trained tensor by tensor, with its adapters merged."""

from __future__ import annotations

import copy
import functools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from thinwire.app.config.config import ConfigError
from thinwire.app.export.rounding import make_generator, round_trained
from thinwire.app.runs.checkpoint.weights import check_all_used
from thinwire.app.tasks.pretrained.adapters import block_prefix
from thinwire.app.tasks.pretrained.base_tensors import read_base_tensor, read_held_tensor
from thinwire.app.tasks.pretrained.meta_model import wrap_model_errors
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.models import token_rows
from thinwire.models._peft_internals import has_swapped_features
from thinwire.models._transformers_internals import get_saved_layout, to_saved
from thinwire.models.dequantizing import Dequantized
from thinwire.models.files import Files
from thinwire.models.stored_weights import plain_name
from thinwire.utils.console.words import printable

SAVED_INFIX = ".modules_to_save.default."  # in the names of tensors that PEFT trains whole
_LORA = ".lora_"


class TrainedModel:
    """The model of a run, whose tensors are read from its checkpoint and its base on demand.

    Args:
        run: The run's model in one stage, without weights.
        weights: The tensors of the run's checkpoint.
        as_held: Whether the base is rounded as the run has held it, instead of being the original.

    Raises:
        ConfigError: The model has no place for one of ``weights``.
    """

    def __init__(
        self, run: Pretrained, weights: Mapping[str, Tensor], as_held: bool = True
    ) -> None:
        self._run, self._weights, self._adapted = run, weights, run.base
        self._as_held = as_held
        self._tensors: dict[str, Tensor] = self._adapted.state_dict(keep_vars=True)
        self.base = run.config.model.source
        self._saved_as = {id(x): name for name, x in run.named_tensors([run.only_stage]).items()}
        check_all_used(weights, {*self._saved_as.values()})
        #: The layers with trainable rows, by the name of their matrix.
        self._token_layers = {
            f"{path}.weight": layer for path, layer in token_rows.iter_layers(self._adapted)
        }

    @functools.cached_property
    def skeleton(self) -> Any:
        """The model of the transformers library, without weights.

        A merged model is float32, since bfloat16 would round most of an adapter away.
        """
        if self._run.config.lora.rank is None:
            return self._adapted
        model = copy.deepcopy(self._run.module).float().merge_and_unload()
        for _, layer in [*token_rows.iter_layers(model)]:
            delattr(layer, token_rows.CHANGES)
        head = model.get_output_embeddings()
        is_tied = getattr(model.config, "tie_word_embeddings", False) and head is not None
        if is_tied and head.weight is not model.get_input_embeddings().weight:
            model.config.tie_word_embeddings = False  # PEFT compares addresses, which are all 0.
        return model

    @functools.cached_property
    def layout(self) -> dict[str, Tensor]:
        """The tensors of ``skeleton`` that transformers saves; a tied one has one name."""
        return get_saved_layout(self.skeleton)

    def fetch_base(self, names: Iterable[str]) -> None:
        """Download what this machine lacks for tensors of ``skeleton``, and say so."""
        stored = self.list_base_tensors(names)
        if stored:
            with wrap_model_errors(self.base):
                Files(self.base).fetch_tensors(stored, is_export=True)

    def list_base_tensors(self, names: Iterable[str]) -> list[str]:
        """Return the stored names of all that the base provides for tensors of ``skeleton``."""
        wrapped = [self._peft_names[name] for name in names]
        frozen = [name for name in wrapped if id(self._tensors[name]) not in self._saved_as]
        if not frozen:  # A run that has trained all weights needs no base.
            return []
        with wrap_model_errors(self.base):
            return [*self._run.stored_weights.sources(frozen, ())]

    @property
    def token_matrices(self) -> list[str]:
        """The tensors of ``skeleton`` that have trainable rows."""
        return [*map(plain_name, self._token_layers)]

    def iter_tensors(
        self, names: Iterable[str] | None = None, widens: bool = True
    ) -> Iterator[tuple[str, Tensor]]:
        """Yield the named tensors of ``skeleton`` layer by layer, by default those of ``layout``.

        Without ``widens``, a tensor that needs no merge may have a narrower type than in
        ``layout``, so that it can stay mapped from its file.

        Raises:
            ConfigError: The checkpoint or the base lacks a tensor, or has it in another shape.
        """
        layers: dict[str, dict[str, str]] = {}
        for name in self.layout if names is None else names:
            wrapped = self._peft_names[name]
            layers.setdefault(wrapped.partition(".base_layer.")[0], {})[name] = wrapped
        for layer, members in layers.items():
            if layer in self._token_layers:
                ids, changes = self._read_token_deltas(layer)
                matrix = self._read_tensor(layer).to(torch.float32, copy=True)
                values = {layer: matrix.index_add_(0, ids, changes)}
                del matrix  # It is freed before the next one is computed.
            elif layer in self._tensors:
                values = {layer: self._read_tensor(layer, widens=widens)}
            else:
                values = self._merge_layer(layer)
            for name, wrapped in members.items():
                yield name, _cast(values.pop(wrapped), self.layout[name].dtype, widens)

    def is_trained(self, name: str) -> bool:
        """Return whether training may have changed a tensor of ``skeleton``."""
        wrapped = self._peft_names[name]
        is_adapted = ".base_layer." in wrapped or wrapped in self._token_layers
        return is_adapted or id(self._tensors[wrapped]) in self._saved_as

    def is_rounded_in_run(self, name: str) -> bool:
        """Return whether the run's stages have rounded the base of a tensor of ``skeleton``."""
        return self._run.holding.is_rounded(self._peft_names[name])

    def is_stored_in_mxfp4(self, name: str) -> bool:
        """Return whether a tensor of ``skeleton`` has values that its base stores in MXFP4."""
        if self._as_held and self.is_rounded_in_run(name):
            return False
        return not self.is_trained(name) and name in self._mxfp4_names

    @functools.cached_property
    def _mxfp4_names(self) -> set[str]:
        with wrap_model_errors(self.base):
            stored = Dequantized(Files(self.base))
        return set(stored.parts) if stored.method == "mxfp4" else set()

    def to_saved_format(
        self, dtype: torch.dtype | None = None
    ) -> tuple[dict[str, Tensor], Iterator[tuple[str, Tensor]]]:
        """Return the layout and the tensors that ``save_pretrained`` would write.

        transformers reverts its conversions, for example into one tensor for each expert. These may
        join the tensors of several layers, so they are given a block at a time. If they will be
        stored in the ``dtype`` bfloat16, the trained ones are rounded here. Reading them needs
        ``fetch_base``.
        """
        blocks: dict[str, list[str]] = {}
        for name in self.layout:
            blocks.setdefault(block_prefix(name) or name.rsplit(".", 2)[0], []).append(name)

        def read_block(names: list[str]) -> dict[str, Tensor]:
            block = {}
            for name, x in self.iter_tensors(names):
                if dtype == torch.bfloat16 and x.dtype == torch.float32 and self.is_trained(name):
                    block[name] = round_trained(x, make_generator(name))
                else:
                    block[name] = x
                del x  # It is freed before the next one is computed.
            return block

        def iter_saved_tensors() -> Iterator[tuple[str, Tensor]]:
            for names in blocks.values():
                yield from to_saved(self.skeleton, read_block(names)).items()

        return to_saved(self.skeleton, self.layout), iter_saved_tensors()

    def adapter_state_dict(self) -> dict[str, Tensor]:
        """Return the state dict of PEFT's model, in which only the adapter has values."""
        prefix = next(n for n, m in self._run.module.named_modules() if m is self._adapted)
        state = {}
        for name, tensor in self._tensors.items():
            is_adapter = _LORA in name or SAVED_INFIX in name
            state[f"{prefix}.{name}"] = self._read_tensor(name) if is_adapter else tensor
        return state

    def read_token_rows(self, base_rows: Mapping[str, Tensor] | None = None) -> dict[str, Tensor]:
        """Return the rows of the trainable tokens by layer; of tied layers, the embedding's.

        PEFT stores whole rows, so this reads the base unless it is given the ``base_rows``.
        """
        rows = {}
        for name, before in (base_rows or self.read_base_rows()).items():
            changes = self._read_token_deltas(name)[1] if name in self._token_layers else None
            if changes is None or changes.shape != before.shape:
                raise ConfigError(f"the saved rows of {printable(name)} do not fit this run")
            rows[name.removesuffix(".weight")] = before.float() + changes
        return rows

    def read_base_rows(self) -> dict[str, Tensor]:
        """Return the base's rows of the trainable tokens, by the name of their matrix."""
        self.fetch_base(self.token_matrices)
        rows = {}
        seen = set()
        for name, layer in self._token_layers.items():
            if layer.token_changes not in seen:
                seen.add(layer.token_changes)
                rows[name] = read_base_tensor(self._run, name, layer.weight)[layer.token_ids]
        return rows

    def _read_token_deltas(self, name: str) -> tuple[Tensor, Tensor]:
        """Return the trainable tokens of a matrix, and the changes of their rows."""
        changes = self._read_tensor(name.removesuffix("weight") + token_rows.CHANGES)
        return self._token_layers[name].token_ids, changes

    def iter_lora_factors(self) -> Iterator[tuple[str, Tensor, Tensor, float]]:
        """Yield ``(name, a, b, scale)`` for each tensor of ``skeleton`` that has an adapter.

        A merge adds ``scale * b @ a`` to that tensor. The factors are float32, and those of fused
        experts have the experts as their first dimension.
        """
        layer: Any
        for path, layer in self._adapted.named_modules():
            if not hasattr(layer, "lora_A"):
                continue
            key = "{}.lora_{}.default.weight" if layer.lora_A else "{}.lora_embedding_{}.default"
            a, b = (self._read_tensor(key.format(path, factor)).float() for factor in "AB")
            is_transposed = not layer.lora_A
            if (experts := getattr(layer, "num_experts", 1)) > 1:
                a, b = a.unflatten(0, (experts, -1)), b.unflatten(1, (-1, experts)).permute(2, 0, 1)
                is_transposed = not has_swapped_features(layer)
            if is_transposed:
                a, b = b.mT, a.mT
            name = f"{path}.{getattr(layer, 'parameter_name', 'weight')}"
            yield plain_name(name), a, b, layer.scaling["default"]
        # One factor puts the changes into their rows.
        for name, layer in self._token_layers.items():
            ids, changes = self._read_token_deltas(name)
            yield name, changes, functional.one_hot(ids, len(layer.weight)).T.float(), 1.0

    @functools.cached_property
    def _peft_names(self) -> dict[str, str]:
        """The name among PEFT's layers of each tensor of ``skeleton``."""
        return {plain_name(name): name for name in self._tensors if ".original_module." not in name}

    def _merge_layer(self, path: str) -> dict[str, Tensor]:
        """Let PEFT merge a copy of one of its layers, and return the tensors of that."""
        layer: Any = copy.deepcopy(self._adapted.get_submodule(path))
        names = list(layer.state_dict())
        values = {name: self._read_tensor(f"{path}.{name}", copies=True) for name in names}
        layer.load_state_dict(values, assign=True)
        del values  # which may be narrower than float32
        for module in layer.float().modules():  # Each tensor of fused experts has its own wrapper.
            if hasattr(module, "base_layer"):
                module.merge()
        return dict(layer.state_dict(prefix=f"{path}."))

    def _read_tensor(self, name: str, copies: bool = False, widens: bool = True) -> Tensor:
        """Return a tensor as the run had it, from the checkpoint if it was trained."""
        tensor = self._tensors[name]
        saved_as = self._saved_as.get(id(tensor))
        if saved_as is None and _LORA in name:  # PEFT also adapts the experts of frozen blocks.
            return torch.zeros(tensor.shape, dtype=tensor.dtype)
        if saved_as is None and self._as_held:
            return _cast(read_held_tensor(self._run, name, tensor), tensor.dtype, widens, copies)
        if saved_as is None:  # A run in 16 bits has rounded its base too.
            dtype = torch.float32 if tensor.is_floating_point() else tensor.dtype
            return _cast(read_base_tensor(self._run, name, tensor), dtype, widens, copies)
        value = self._weights.get(saved_as)
        if value is None or value.shape != tensor.shape:
            raise ConfigError(
                f"the checkpoint has no {saved_as} of shape {tuple(tensor.shape)}, which the "
                "configuration of its model asks for"
            )
        return _cast(value.detach(), tensor.dtype, widens, copies)


def _cast(tensor: Tensor, dtype: torch.dtype, widens: bool, copies: bool = False) -> Tensor:
    """Return a tensor in ``dtype``; without ``widens``, only if that changes its values."""
    if not widens and torch.promote_types(tensor.dtype, dtype) == dtype:
        dtype = tensor.dtype
    return tensor.to(dtype, copy=copies)

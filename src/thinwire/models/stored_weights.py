"""Reads the tensors of a checkpoint under the names and in the layout that its model has.

Checkpoints differ from the models that load them: transformers has renamed tensors, and it stacks
the experts that are stored one by one. Its own conversions are applied here, to the requested
tensors alone, after those that are stored quantized have been dequantized.
"""

from __future__ import annotations

import copy
import dataclasses
import re
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.models._transformers_internals import match_names
from thinwire.models.columns import take_part, whole_name
from thinwire.models.dequantizing import Dequantized
from thinwire.models.files import Files

_WRAPPED = re.compile(r"\.(base_layer|original_module|modules_to_save\.[^.]+)(?=\.)")
#: The starting machine's results of ``untie_as_stored``, by the id of the model. With them, a rank
#: does not download the tensors of other stages to compare them.
HAS_OWN_HEAD: dict[str, bool] = {}


def plain_name(name: str) -> str:
    """Return the name that a tensor had before PEFT wrapped or copied its layer, and before a
    stage took a part of it."""
    return _WRAPPED.sub("", whole_name(name))


@dataclasses.dataclass
class _Group:
    """The stored tensors that are converted together.

    ``first`` is the name of the first result, and ``sources`` has the converter's pattern for each
    stored name. Without a converter there is one tensor, which is only renamed. ``dtype`` is the
    type of the first result in the model.
    """

    first: str
    dtype: torch.dtype
    converter: Any
    sources: dict[str, str | None] = dataclasses.field(default_factory=dict)

    @property
    def results(self) -> list[str]:
        patterns = self.converter.target_patterns if self.converter else [self.first]
        return [self.first.replace(patterns[0], pattern) for pattern in patterns]


class StoredWeights:
    """The tensors that the files of a checkpoint provide for a model.

    Args:
        model: A model of the transformers library, with or without PEFT's layers in it.
        files: The checkpoint.

    Raises:
        ValueError: The checkpoint has no intact safetensors files, or is quantized with a method
            that is not read.
    """

    def __init__(self, model: Any, files: Files) -> None:
        from transformers.pytorch_utils import Conv1D

        self._model, self._files, self._stored = model, files, Dequantized(files)
        self._transposed = {  # bitsandbytes stores GPT-2's layers as linear ones
            plain_name(f"{name}.weight")
            for name, module in model.named_modules()
            if isinstance(module, Conv1D) and self._stored.method == "bitsandbytes"
        }
        groups = _match_groups(model, self._stored.names)
        self._groups = {name: group for group in groups for name in group.results}
        for tied in list_tied_names(model):  # a checkpoint may have any one of them
            names = [*map(plain_name, tied)]
            if stored := [name for name in names if name in self._groups]:
                self._groups = dict.fromkeys(names, self._groups[stored[0]]) | self._groups

    def __contains__(self, name: str) -> bool:
        return plain_name(name) in self._groups

    def read(
        self, names: Collection[str], narrow: Collection[str] = ()
    ) -> Iterator[tuple[str, Tensor]]:
        """Yield those of the named tensors that are stored, one after the other.

        A tensor may be mapped from its file, so copy what you keep. Only the files that hold these
        tensors are opened. ``narrow`` names those that are kept in bfloat16.
        """
        for group, wanted in self._group_names(names):
            tensors = self._convert_group(group, all(name in narrow for name in wanted))
            for name in wanted:
                yield (name, self._slice(name, tensors.get(plain_name(name), tensors[group.first])))

    def read_mxfp4(self, name: str, shape: Sequence[int]) -> dict[str, Tensor] | None:
        """Return the buffers of experts that are stored in MXFP4 and need no conversion, or None.

        ``Dequantized.read_mxfp4`` has the details.
        """
        group = self._groups.get(plain_name(name))
        if group is None or group.converter is not None:
            return None
        (stored,) = group.sources
        return self._stored.read_mxfp4(stored, shape)

    def _slice(self, name: str, stored: Tensor) -> Tensor:
        """Return a stage's part of a tensor; one of a wrong shape stays whole, to be refused."""
        whole = whole_name(name)
        if whole == name or stored.shape != self._model.get_parameter(whole).shape:
            return stored
        return take_part(name, stored)

    def sources(self, names: Collection[str], narrow: Collection[str]) -> dict[str, bool]:
        """Return the stored names that ``read`` needs, each with whether bfloat16 is enough."""
        found: dict[str, bool] = {}
        for group, wanted in self._group_names(names):
            for stored in group.sources:
                if stored in self._stored.parts:
                    found |= dict.fromkeys(self._stored.parts[stored].values(), False)
                else:
                    found[stored] = all(name in narrow for name in wanted)
        return found

    def shards(self, names: Collection[str]) -> set[str]:
        """Return the files that ``read`` opens for these tensors."""
        file_of = self._files.weights()
        return {file_of[stored] for stored in self.sources(names, ())}

    def fetch(self, names: Collection[str]) -> None:
        """Download together what ``read`` needs for these tensors. Raises HubError."""
        self._files.fetch_tensors(self.sources(names, ()))

    def _group_names(self, names: Collection[str]) -> list[tuple[_Group, list[str]]]:
        by_group: dict[str, list[str]] = {}
        for name in filter(self.__contains__, names):
            by_group.setdefault(self._groups[plain_name(name)].first, []).append(name)
        return [(self._groups[plain_name(wanted[0])], wanted) for wanted in by_group.values()]

    def _convert_group(self, group: _Group, is_narrow: bool) -> dict[str, Tensor]:
        tensors = {name: self._stored.read(name, group.dtype, is_narrow) for name in group.sources}
        if group.converter is None:
            stored, x = tensors.popitem()
            is_transposed = group.first in self._transposed and stored in self._stored.parts
            return {group.first: x.T.contiguous() if is_transposed else x}
        converter = copy.deepcopy(group.converter)
        for stored, pattern in group.sources.items():
            converter.add_tensor(group.first, stored, pattern, tensors.pop(stored))
        try:
            results = converter.convert(group.first, model=self._model, config=self._model.config)
        except (RuntimeError, ValueError, KeyError, IndexError) as error:
            reason = str(error).partition("\n")[0]
            raise ValueError(
                f"{self._files.source}: its tensors for {group.first} do not fit together: {reason}"
            ) from None
        return {name: x[0] if isinstance(x, list) else x for name, x in results.items()}

    def differ(self, name: str, other: str) -> bool:
        """Return whether two names are both stored, with unequal values."""
        groups = self._groups.get(name), self._groups.get(other)
        if groups[0] is groups[1] or None in groups:
            return False
        (_, x), (_, y) = self.read([name, other])
        return not torch.equal(x, y.to(x.dtype))


def _match_groups(model: Any, stored_names: Collection[str]) -> list[_Group]:
    """Match stored names with the names of the model, as ``from_pretrained`` does."""
    own = {plain_name(name): tensor for name, tensor in model.state_dict().items()}
    groups: dict[str, _Group] = {}
    for stored, name, converter, pattern in match_names(model, stored_names, own):
        if pattern is None:
            groups[name] = _Group(name, own[name].dtype, None, {stored: None})
        else:
            group = groups.setdefault(name, _Group(name, own[name].dtype, converter))
            group.sources[stored] = pattern
    return [*groups.values()]


def list_tied_names(model: nn.Module) -> list[list[str]]:
    """Return the names of each parameter that has several."""
    names: dict[int, list[str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        names.setdefault(id(parameter), []).append(name)
    return [shared for shared in names.values() if len(shared) > 1]


def untie_as_stored(model: Any, files: Files) -> bool:
    """Give a tied head a parameter of its own if the checkpoint stores other values for it.

    ``from_pretrained`` does the same. The configuration is corrected, so that the head is saved.
    Returns whether the head has been untied.
    """
    head, tied = model.get_output_embeddings(), list_tied_names(model)
    name = next((f"{n}.weight" for n, module in model.named_modules() if module is head), None)
    embedding = next((names[0] for names in tied if name in names[1:]), None)
    if name is None or embedding is None:
        return False
    differs = files.partial.has_own_head if files.partial else HAS_OWN_HEAD.get(files.source)
    if not (StoredWeights(model, files).differ(embedding, name) if differs is None else differs):
        return False
    head.weight = nn.Parameter(torch.empty_like(head.weight), head.weight.requires_grad)
    model.all_tied_weights_keys.pop(name, None)
    if not model.config.is_encoder_decoder:  # whose other embeddings stay tied
        model.config.tie_word_embeddings = False
        model.config.get_text_config().tie_word_embeddings = False
    return True

"""Adapters, which describe how a model is split into pipeline stages.

An adapter knows the pieces between which a model can be cut, and runs a range of consecutive
pieces. One tensor crosses each cut; every stage recomputes masks and positions.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire.models.packing import to_tuple
from thinwire.models.shells import HandOn, edit_copy, keep_only
from thinwire.models.stage import ModelStage, Part
from thinwire.models.widening import autocast_input
from thinwire.utils._torch_internals import get_children, get_view_base


class Adapter(ABC):
    """Base class that describes how models of one architecture are split into pipeline stages.

    An adapter views a model as a sequence of pieces, such as the blocks of a transformer, and a
    stage is a range of consecutive pieces. Subclasses implement ``pieces`` and ``part``; ``Chain``
    and ``Transformer`` cover the common cases. Pass an adapter to ``split`` or
    ``register_adapter``.

    Attributes:
        takes_lengths: Whether the stages need the number of valid positions in each row.
        limit: Text that explains why a model has only one piece. ``split`` appends it to its error
            message.
        crossing: The number of values that cross the cut after each piece but the last. Leave it
            empty if the number is the same for all cuts.
    """

    #: Whether a part wants to know the valid positions of each row.
    takes_lengths = False
    #: Why a model has no more pieces, where that is not plain.
    limit = ""
    #: How many values cross the cut after each piece but the last, where that differs.
    crossing: Sequence[int] = ()

    @abstractmethod
    def pieces(self, model: nn.Module) -> int:
        """Return the number of pieces in ``model``, which is its maximum number of stages."""

    @abstractmethod
    def part(self, model: nn.Module, first: int, stop: int) -> Part:
        """Build the part of ``model`` that runs the pieces in ``range(first, stop)``.

        Args:
            model: The whole model, which must not be modified.
            first: The index of the first piece.
            stop: The index after the last piece.

        Returns:
            A ``thinwire.models.Part`` with a module and the function that runs it. The module is a
            copy of ``model`` that shares its submodules and keeps only those that the pieces need,
            under their original names.
        """


@dataclasses.dataclass(frozen=True)
class Step:
    """A piece of a ``Chain`` that is a function instead of a module.

    Attributes:
        run: The function, called as ``run(model, *inputs)``. ``model`` is the stage that holds the
            piece, and ``inputs`` are the outputs of the previous piece.
        uses: The names of the model's modules, parameters and buffers that ``run`` needs.

    Example::

        pooled_head = tw.Step(lambda model, x: model.head(x.mean(1)), uses=("head",))
        adapter = tw.Chain("embed", "blocks.*", pooled_head)
    """

    run: Callable[..., Any]
    uses: tuple[str, ...] = ()


class Chain(Adapter):
    """Adapter for models whose pieces run one after the other.

    Each piece receives the output of the previous one. A tuple is unpacked into several arguments.

    Args:
        *pieces: The pieces in order of execution. Each is the name of a submodule, a module that is
            not part of the model (such as ``nn.Flatten()``), or a ``Step``. A name that ends in
            ``.*``, such as ``"layers.*"``, makes each module in that list a piece.

    Example::

        model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))
        stages = tw.split(model, 2, adapter=tw.Chain("0", "1", "2"))
    """

    def __init__(self, *pieces: str | nn.Module | Step) -> None:
        self._pieces = pieces

    def steps(self, model: nn.Module) -> list[Step]:
        """Return the pieces of ``model`` as steps, with names that end in ``.*`` expanded.

        Raises:
            ValueError: The model has no module of a given name, or ``.*`` is not at the end of a
                name.
        """
        steps: list[Step] = []
        for piece in self._pieces:
            if isinstance(piece, Step):
                steps.append(piece)
            elif isinstance(piece, nn.Module):
                steps.append(Step(lambda model, *inputs, module=piece: module(*inputs)))
            else:
                steps += [_make_step(name) for name in _expand_name(model, piece)]
        return steps

    def pieces(self, model: nn.Module) -> int:
        return len(self.steps(model))

    def part(self, model: nn.Module, first: int, stop: int) -> Part:
        steps = self.steps(model)[first:stop]

        # The first step may work in place, on a tensor that the previous stage holds too.
        alone = any(_works_in_place(model, name) for name in steps[0].uses)

        def run(
            stage: ModelStage, inputs: tuple[Any, ...], lengths: Tensor | None, cache: Any
        ) -> Any:
            if alone:
                inputs = tuple(x.clone() for x in inputs)
            output: Any = inputs
            for step in steps:
                output = step.run(stage, *inputs)
                inputs = to_tuple(output)
            return output

        return Part(keep_only(model, {name for step in steps for name in step.uses}), run)


def _expand_name(model: nn.Module, piece: str) -> list[str]:
    """Return the modules that a piece's name stands for."""
    path, star, rest = piece.partition(".*")
    try:
        module = model.get_submodule(path)
    except AttributeError:
        children = ", ".join(name for name, _ in model.named_children())
        raise ValueError(
            f"{type(model).__name__} has no module '{path}'; its children are {children}"
        ) from None
    if not star:
        return [path]
    if rest:
        raise ValueError(f"'{piece}': .* must be at the end, and selects the modules in a list")
    return [f"{path}.{name}" for name in get_children(module)]


def _works_in_place(model: nn.Module, name: str) -> bool:
    try:
        module = model.get_submodule(name)
    except AttributeError:  # It is the name of a parameter.
        return False
    return any(getattr(submodule, "inplace", False) for submodule in module.modules())


def _make_step(name: str) -> Step:
    return Step(lambda model, *inputs: model.get_submodule(name)(*inputs), (name,))


@dataclasses.dataclass(frozen=True)
class Transformer(Adapter):
    """Adapter for models of the transformers library, with one piece for each block.

    Each stage runs the model's own ``forward`` with fewer blocks, so the library computes the
    attention masks, positions and caches. All names are relative to the whole model.

    Attributes:
        layers: The name of the list of blocks.
        first: The modules that only the first stage has, such as the token embedding. Other stages
            replace them with modules that pass the hidden states through.
        last: The modules that only the last stage has, such as the final norm and the head. Other
            stages replace them in the same way.
        added: The modules of the first stage whose output is added to the hidden states, such as a
            position embedding. Other stages add nothing.
        once: The modules that belong to the first block. Other stages do not have them.
        masked: Whether the model creates an attention mask itself if it is given none. The stages
            then always pass one.

    Example::

        adapter = tw.Transformer(
            "transformer.h",
            first=("transformer.word_embeddings",),
            last=("transformer.ln_f", "lm_head"),
        )
        tw.register_adapter("transformers.FalconForCausalLM", adapter)
    """

    layers: str
    first: tuple[str, ...]
    last: tuple[str, ...]
    added: tuple[str, ...] = ()
    once: tuple[str, ...] = ()
    masked: bool = False

    takes_lengths = True

    def pieces(self, model: nn.Module) -> int:
        return len(get_children(model.get_submodule(self.layers)))

    def part(self, model: nn.Module, first: int, stop: int) -> Part:
        names = list(get_children(model.get_submodule(self.layers)))
        changes: dict[str, nn.Module | None] = {
            f"{self.layers}.{name}": None for name in names[:first] + names[stop:]
        }
        if first > 0:
            changes |= dict.fromkeys(self.first, HandOn()) | dict.fromkeys(self.added, Nothing())
            changes |= dict.fromkeys(self.once)
        if stop < len(names):
            changes |= dict.fromkeys(self.last, HandOn())
        part = edit_copy(model, changes)
        for module in _list_ancestors(part, self.layers):
            if hasattr(module, "config"):
                module.config = _trim_config(module.config, len(names), first, stop)
        name = "inputs_embeds" if first else "input_ids"
        flags = {module.is_causal for module in part.modules() if hasattr(module, "is_causal")}
        is_causal = flags == {True} and getattr(model.config, "is_causal", True)

        def run(
            stage: ModelStage, inputs: tuple[Any, ...], lengths: Tensor | None, cache: Any
        ) -> Any:
            (x,) = inputs
            arguments: dict[str, Any] = {name: x}
            # No valid position attends to the padding behind it. Without a mask a GPU takes its
            # fastest attention kernel, and transformers does not wait for the mask's values.
            if is_causal and not (x.is_cpu or x.is_meta or self.masked):
                lengths = None
            arguments["attention_mask"] = self._make_mask(x, lengths)
            if getattr(stage.config, "output_router_logits", False):
                arguments["output_router_logits"] = False  # The pipeline adds that loss itself.
            if cache is not None:
                # Newer releases of transformers have renamed this argument.
                takes = inspect.signature(stage.whole_class.forward).parameters
                arguments["cache" if "cache" in takes else "past_key_values"] = cache
            return drop_view(
                stage.whole(**arguments, use_cache=cache is not None, return_dict=True).logits
            )

        can_flatten = is_causal and not self.masked
        return Part(part, run, lambda stage: _make_cache(stage, first), can_flatten=can_flatten)

    def _make_mask(self, x: Tensor, lengths: Tensor | None) -> Tensor | None:
        """Which positions of ``x`` [rows, positions, …] are valid; None: all, if that will do."""
        if x.is_meta and not self.masked:  # a whole mask, which needs no look at its values
            return x.new_ones(len(x), 1, x.shape[1], x.shape[1], dtype=torch.bool)
        if lengths is None:
            return x.new_ones(x.shape[:2], dtype=torch.int64) if self.masked else None
        return mask_padding(x, lengths)


def mask_padding(x: Tensor, lengths: Tensor) -> Tensor:
    """Return the attention mask of ``x`` [rows, positions, …] for rows of these ``lengths``."""
    least = lengths.clamp(min=1)  # attention to nothing is no number
    return (torch.arange(x.shape[1], device=x.device) < least[:, None]).long()


def drop_view(x: Tensor) -> Tensor:
    """Return a tensor with the values of ``x`` that is not a view, if possible without a copy.

    Schedules that split the backward pass detach a stage's output, and torch can't detach a view.
    """
    base = get_view_base(x)
    if base is None:
        return x
    same = (base.shape, base.stride(), base.data_ptr()) == (x.shape, x.stride(), x.data_ptr())
    return base if same else x.clone()


def _make_cache(stage: Any, first: int) -> Any:
    """Return the key-value cache of a part whose blocks are numbered from ``first``."""
    from transformers import DynamicCache

    class Cache(DynamicCache):
        def update(
            self, key_states: Any, value_states: Any, layer_idx: int, *args: Any, **kwargs: Any
        ) -> Any:
            # A norm leaves the keys in float32, and autocast would cast them all for each token.
            keys, values = map(autocast_input, (key_states, value_states))
            return super().update(keys, values, layer_idx - first, *args, **kwargs)

    return Cache(config=stage.config)


class Nothing(nn.Module):
    """Replaces a module whose output another stage has already added.

    It returns -0.0, which changes no number in a sum, not even the sign of a zero.
    """

    def forward(self, *inputs: Any, **named: Any) -> Tensor:
        return torch.tensor(-0.0)


def _list_ancestors(module: nn.Module, name: str) -> list[nn.Module]:
    """Return ``module`` and all ancestors of its submodule ``name``."""
    modules = [module]
    for part in name.split(".")[:-1]:
        modules.append(modules[-1].get_submodule(part))
    return modules


def _trim_config(config: Any, layers: int, first: int, stop: int) -> Any:
    """Return a copy of a configuration with ``layers`` blocks for ``range(first, stop)``."""
    short = copy.copy(config)
    for name, value in vars(config).items():
        if isinstance(value, list) and len(value) == layers:  # as layer_types
            setattr(short, name, value[first:stop])
    short.num_hidden_layers = stop - first
    return short

"""The adapter of unregistered models, which is found by tracing one forward pass.

Each stage runs the model's own forward. Modules with weights that belong to an earlier stage return
zeros of the right shape, except for the tensors that were received. The forward pass ends where the
next stage begins. Masks, positions and other tensors that need only a few weights are recomputed.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import math
import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from thinwire.models.adapter import Adapter, drop_view
from thinwire.models.carried_ids import DIGITS, from_digits, to_digits
from thinwire.models.packing import to_tuple
from thinwire.models.shells import edit_copy
from thinwire.models.stage import ModelStage, Part
from thinwire.models.tracing.caches import StageCache, choose_cache
from thinwire.models.tracing.cut_search import Blueprint
from thinwire.models.tracing.hollow import (
    Cut,
    Run,
    Section,
    ShapeRun,
    add_gate,
    add_ghost_gate,
    has_nested_blocks,
    iter_gates,
    share_ghost,
    zeros_without_memory,
)
from thinwire.models.tracing.inputs import ModelInputs, get_input_names, has_towers, make_example
from thinwire.models.tracing.metering import Cost, Meter
from thinwire.models.tracing.per_layer import PerLayerEmbeddings, find_per_layer_embeddings
from thinwire.pipeline.link.boundary import TensorLayout
from thinwire.utils._torch_internals import get_children, own_parameters
from thinwire.utils.training_modes import use_eval_mode

_META = torch.device("meta")
_LONG = 4096  # Beyond so many positions, shapes are taken from a text of _SHORT ones.
_SHORT = 1021  # a prime, which no other dimension is likely to have
_QUIET = 0.02  # Hidden states this small do not hide what the blocks add to them.


class _Outline(NamedTuple):
    """What all stages of a model have in common."""

    ghosts: dict[str, nn.Module]  # of all modules that get a gate
    uncalled: list[str]
    towers: list[str]


class Watched(Adapter):
    """Cuts models of one kind."""

    limit = ", since too much would have to be sent elsewhere; let it run as a whole"
    #: Set by ``split_per_layer_embeddings``.
    _per_layer: PerLayerEmbeddings | None = None

    def __init__(self, model: nn.Module, inputs: ModelInputs) -> None:
        self._inputs, self._is_text = inputs, inputs.are_texts[0]
        self.takes_lengths = self._is_text
        try:
            self._blueprint = Blueprint(model, inputs, is_inner=True)
        except RuntimeError:  # Unlike blocks were taken for one module, which needs its weights.
            self._blueprint = Blueprint(model, inputs, is_inner=False, is_mixed=True)
        self._cuts = self._blueprint.cuts
        if not any(map(self._is_plain, self._cuts)) and has_nested_blocks(model):
            with contextlib.suppress(Exception):  # the outer lists may be of lists, not of blocks
                outer = Blueprint(model, inputs, is_inner=False)
                if any(map(self._is_plain, outer.cuts)):
                    self._blueprint, self._cuts = outer, outer.cuts
        self._cuts = [*filter(self._is_plain, self._cuts)] or self._cuts
        first = self._blueprint.calls[self._cuts[0].call] if self._cuts else ""
        self.layers = first.rpartition(".")[0]
        self.crossing = [cut.values for cut in self._cuts]
        if not self._cuts and self._blueprint.decides_after:
            place = self._blueprint.decides_after
            self.limit = f", since it branches on values after '{place}'; let it run as a whole"

    def _is_plain(self, cut: Cut) -> bool:
        """Return whether hidden states alone cross, of texts one for each position."""
        (order, number, _), *others = cut.crossings.values()
        is_whole = [*order] == sorted(order) and (not self._is_text or number == 0)
        return is_whole and not (others or cut.inputs or cut.recomputed)

    def split_per_layer_embeddings(self, model: nn.Module) -> Watched:
        """Return an adapter with the same pieces, whose stages hold the per-layer embeddings of
        their own blocks. It is this one if the model has none that are frozen.

        Call ``trim_stages`` with its stages. They can't be saved, since they have parts of tensors.
        """
        found = find_per_layer_embeddings(model, self._blueprint, self._inputs)
        if found is None or not found.is_frozen(model, found.table):
            return self
        adapter = copy.copy(self)
        positions = self._inputs.examples[0].numel()
        cuts = [found.shorten(cut, positions) for cut in self._cuts]
        vars(adapter).update(_per_layer=found, _cuts=cuts, crossing=[cut.values for cut in cuts])
        return adapter

    def trim_stages(self, stages: Sequence[ModelStage]) -> None:
        """Drop the per-layer embeddings of other stages' blocks from each of ``stages``."""
        if self._per_layer is None or len(stages) == 1:
            return
        for stage in stages:
            pieces = stage.model_part.pieces
            section = self._make_section(pieces.start, pieces.stop)
            self._per_layer.trim_stage(stage, section, self._blueprint.calls)

    def is_called(self, name: str) -> bool:
        """Return whether the model calls the module ``name``, or one that has it."""
        return any(f"{name}.".startswith(f"{called}.") for called in self._blueprint.calls)

    def pieces(self, model: nn.Module) -> int:
        return len(self._cuts) + 1

    def costs(self, example: Sequence[Tensor] | None) -> list[Cost]:
        """Return the cost of each piece, where ``example`` enters the model."""
        calls = Meter(self._blueprint.calls)
        self._blueprint.run(calls, self._inputs.make_placeholders() if example is None else example)
        return [Cost(*map(sum, zip(*calls.costs[own], strict=True))) for own in self._list_calls()]

    def sizes(self, model: nn.Module) -> list[int]:
        """Return the parameters of each piece."""
        sizes = []
        for own in self._list_calls():
            modules = map(model.get_submodule, {*self._blueprint.calls[own]})
            sizes.append(sum({id(p): p.numel() for m in modules for p in m.parameters()}.values()))
        if self._per_layer is not None:
            calls = range(len(self._blueprint.calls))
            for piece, own in enumerate(self._list_calls()):
                moved = self._per_layer.count_parameters(model, calls[own])
                sizes[0] -= moved
                sizes[piece] += moved
        return sizes

    def _list_calls(self) -> list[slice]:
        """Return the range of calls of each piece."""
        ends = [*(cut.call for cut in self._cuts), None]
        return [slice(*ends) for ends in itertools.pairwise([0, *ends])]

    def part(self, model: nn.Module, first: int, stop: int) -> Part:
        return self.parts(model, [(first, stop)])[0]

    def parts(self, model: nn.Module, ranges: Sequence[tuple[int, int]]) -> list[Part]:
        """Return the ``part`` of each range, for which the model is examined only once."""
        outline = _Outline({}, [], [])
        if ranges != [(0, self.pieces(model))]:
            uncalled, towers = self._find_aliases(model), self.towers(model)
            names = dict.fromkeys([*self._blueprint.calls, *uncalled, *towers])
            ghosts = {name: share_ghost(model.get_submodule(name)) for name in names}
            outline = _Outline(ghosts, uncalled, towers)
        return [self._build_part(model, outline, first, stop) for first, stop in ranges]

    def _make_section(self, first: int, stop: int) -> Section:
        """Return the calls of the pieces in ``range(first, stop)``."""
        begin = self._cuts[first - 1] if first else None
        end = self._cuts[stop - 1] if stop <= len(self._cuts) else None
        return Section(begin, end)

    def _build_part(self, model: Any, outline: _Outline, first: int, stop: int) -> Part:
        section = self._make_section(first, stop)
        begin, end = section.begin, section.end
        # a model that runs as a whole stays as it is
        part = edit_copy(
            model, {} if section == Section() else self._gate_modules(model, outline, section)
        )

        def forward(
            stage: ModelStage, inputs: tuple[Any, ...], lengths: Tensor | None, cache: Any
        ) -> Any:
            if cache is not None:
                step = functools.partial(self._step, stage, section, lengths)
                return cache.extend(step, inputs[0])
            if inputs[0].is_meta:
                return self._infer_briefly(stage, section, inputs)
            return _unwrap_single(self._run_stage(stage, section, inputs, lengths))

        def new_cache(stage: ModelStage) -> StageCache:
            step = functools.partial(self._step, stage, section, None)
            return choose_cache(stage, step, functools.partial(self._draw_input, stage, begin))

        is_plain = all(map(self._is_plain, self._cuts)) and len(self._inputs.examples) == 1
        if not is_plain:
            leaving = None if end is None else self._list_layouts(end)
            part.__dict__["layouts"] = self._list_layouts(begin), leaving
        if any(cut and cut.repeated for cut in (begin, end)):  # Generation sends token ids too.
            part.__dict__["sent_vocab_size"] = model.config.get_text_config().vocab_size
        continues = self._can_generate((begin, end))
        return Part(part, forward, new_cache if continues else None, can_flatten=continues)

    def _run_stage(
        self,
        stage: ModelStage,
        section: Section,
        inputs: Sequence[Tensor],
        lengths: Tensor | None,
        cache: Any = None,
    ) -> list[Tensor]:
        """Run a stage, with a ``cache`` of the transformers library or none."""
        begin, end = section.begin, section.end
        given = inputs if begin is None else self._inputs.make_placeholders(begin, inputs, lengths)
        run_whole = functools.partial(
            self._inputs.call, stage.whole, stage.whole_class, given, lengths
        )
        # A whole model has no gates, and a search for one would take a sixth of a token's time.
        gate = None if section == Section() else next(iter_gates(stage), None)
        received = _get_received(begin, inputs)
        if gate is None:
            output = run_whole(cache)
        elif cache is None:
            output = gate.run(run_whole, received)
        else:
            output = gate.run.run_cached(functools.partial(run_whole, cache), run_whole, received)
        if end is None:
            return [output]
        return [*output, *(given[number] for number in end.inputs)]

    def _step(
        self, stage: ModelStage, section: Section, lengths: Tensor | None, x: Tensor, cache: Any
    ) -> Tensor:
        """Run a stage in generation, where all that crosses a cut is joined in one tensor."""
        # In training, blocks with activation checkpointing would drop the cache.
        drops_cache = stage.training and any(
            getattr(module, "gradient_checkpointing", False) for module in stage.modules()
        )
        with use_eval_mode(stage) if drops_cache else contextlib.nullcontext():
            outputs = self._run_stage(
                stage, section, _split_inputs(x, section.begin), lengths, cache
            )
        if section.end is not None and section.end.inputs:
            outputs[-1] = to_digits(outputs[-1], outputs[0].dtype)
        return torch.cat([y.flatten(2) for y in outputs], dim=2)

    def _draw_input(
        self, stage: ModelStage, begin: Cut | None, rows: int, positions: int
    ) -> Tensor:
        """Return a random input for a stage in generation."""
        draw = torch.Generator().manual_seed(0)
        device = next(stage.parameters()).device
        words = stage.model_config.get_text_config().vocab_size
        if begin is None:
            return torch.randint(words, (rows, positions), generator=draw).to(device)
        width = sum(form.width for form in begin.crossings.values())
        entering, _ = stage.arguments(torch.empty(rows, positions, dtype=torch.int64))
        x = _QUIET * torch.randn(rows, positions, width, generator=draw)
        if begin.inputs:
            ids = torch.randint(words, (rows, positions), generator=draw)
            x = torch.cat([x, to_digits(ids, x.dtype)], dim=2)
        dtype = getattr(stage, "compute_dtype", entering[0].dtype)  # It may have been converted.
        return x.to(device, dtype)

    def _can_generate(self, cuts: Sequence[Cut | None]) -> bool:
        """Return whether a stage between these cuts can generate: all that crosses them has values
        for each position of the model's only text."""
        return self._inputs.are_texts == [True] and all(
            (cut.repeated or not cut.inputs)
            and all(form.input == 0 for form in cut.crossings.values())
            for cut in cuts
            if cut is not None
        )

    def _gate_modules(
        self, model: nn.Module, outline: _Outline, section: Section
    ) -> dict[str, nn.Module | None]:
        """Return the modules of a stage that have weights in the whole model."""
        calls, begin, end = self._blueprint.calls, section.begin, section.end
        run = Run(calls, section)
        own = {*calls[section.first : None if end is None else end.call]}
        if begin is not None:
            own |= {calls[call] for call in begin.repeated}
        held = [
            w for c in (begin.recomputed if begin else ()) for w in self._blueprint.recomputed[c]
        ]
        modules: dict[str, nn.Module | None] = {}
        recomputing = {calls[crossing.call] for crossing in begin.recomputed} if begin else set()
        for name in dict.fromkeys(calls):
            module = model.get_submodule(name)
            if name in recomputing:
                weights = {w.removeprefix(f"{name}.") for w in held if w.startswith(f"{name}.")}
                modules[name] = add_gate(run, name, module, name in own, weights)
            else:
                ghost = outline.ghosts[name]
                modules[name] = add_ghost_gate(run, name, module if name in own else None, ghost)
        for name in [*outline.uncalled, *(outline.towers if begin else ())]:
            modules[name] = add_ghost_gate(run, name, None, outline.ghosts[name])
        return modules

    def towers(self, model: Any) -> list[str]:
        """Return the names of the encoders for images or sound that the inputs do not reach."""
        if not has_towers(model):
            return []
        decoder = next(n for n, module in model.named_modules() if module is model.get_decoder())
        used = [f"{name}." for name in (*self._blueprint.calls, decoder)]
        towers: list[str] = []
        called = map(model.get_submodule, self._blueprint.calls)
        inner = {id(module) for outer in called for module in outer.modules()}
        for name, module in model.named_modules():
            if id(module) in inner:
                continue
            is_near = any(
                other.startswith(f"{name}.") or name.startswith(other)
                for other in (*used, *(f"{tower}." for tower in towers))
            )
            if name and not is_near and any(True for _ in module.parameters()):
                towers.append(name)
        return towers

    def _find_aliases(self, model: nn.Module) -> list[str]:
        """Modules that are never called, since others have their weights too."""
        called = [model.get_submodule(name) for name in dict.fromkeys(self._blueprint.calls)]
        inner = {id(module) for outer in called for module in outer.modules()}
        learned = {id(p) for module in called for p in module.parameters()}
        return [
            name
            for name, module in model.named_modules()
            if id(module) not in inner
            and not get_children(module)
            and own_parameters(module)
            and {id(p) for p in module.parameters()} <= learned
        ]

    def _list_layouts(self, cut: Cut | None) -> list[TensorLayout]:
        """Return the layouts of the tensors that cross a cut or enter the model."""
        texts = [i if is_text else None for i, is_text in enumerate(self._inputs.are_texts)]
        inputs = texts if cut is None else [texts[i] for i in cut.inputs]
        hidden = [] if cut is None else [form.input for form in cut.crossings.values()]
        return [TensorLayout(i, True) for i in hidden] + [TensorLayout(i, False) for i in inputs]

    def _infer_briefly(self, stage: ModelStage, section: Section, inputs: Sequence[Tensor]) -> Any:
        """Return the result of ``_infer_outputs``, if possible without running a long text.

        The masks of that pass are real, and take 17 GB for a context of 131,072 tokens.
        """
        positions = inputs[0].shape[1] if inputs[0].dim() > 1 else 0
        if positions > _LONG and self._can_generate((section.begin, section.end)):
            outputs = to_tuple(self._infer_outputs(stage, section, [x[:, :_SHORT] for x in inputs]))
            if all(x.shape[1:2] == (_SHORT,) and _SHORT not in x.shape[2:] for x in outputs):
                return _unwrap_single([_lengthen(x, positions) for x in outputs])
        return self._infer_outputs(stage, section, inputs)

    def _infer_outputs(self, stage: ModelStage, section: Section, inputs: Sequence[Tensor]) -> Any:
        """Return the outputs of a stage on the meta device."""
        begin, end = section.begin, section.end
        zeros = [zeros_without_memory(x) for x in inputs]
        given = zeros if begin is None else self._inputs.make_placeholders(begin, zeros)
        calls = self._blueprint.calls
        received = _get_received(begin, zeros)
        try:
            output = self._blueprint.run(ShapeRun(calls, section), given, received)
        except RuntimeError:  # The model needs real tensors.
            given = [x.contiguous() for x in given]
            output = self._blueprint.run(Run(calls, section, is_hollow=True), given, received)
        learns = any(x.requires_grad for x in (*inputs, *stage.parameters()))
        if end is None:
            return _to_meta(output).requires_grad_(learns)
        pairs = zip(begin.crossings if begin else (), inputs, strict=False)
        has_gradient = {crossing: x.requires_grad for crossing, x in pairs}
        if begin is None and self._per_layer is not None:
            embedding = self._per_layer.embedding
            parameters = stage.get_submodule(calls[embedding.call]).parameters()
            has_gradient[embedding] = any(p.requires_grad for p in parameters)
        leaving = [
            _to_meta(x).requires_grad_(has_gradient.get(c, learns))
            for c, x in zip(end.crossings, output, strict=True)
        ]
        return _unwrap_single([*leaving, *(_to_meta(given[number]) for number in end.inputs)])


def _to_meta(x: Tensor) -> Tensor:
    """Return a dense tensor on the meta device that is like ``x``."""
    return torch.empty_like(x, device=_META)


def _lengthen(x: Tensor, positions: int) -> Tensor:
    """Return a tensor on the meta device that is like ``x``, but has so many ``positions``."""
    return x.new_empty(len(x), positions, *x.shape[2:]).requires_grad_(x.requires_grad)


def _get_received(begin: Cut | None, inputs: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return the inputs that are outputs of earlier modules."""
    return inputs[: len(begin.crossings)] if begin else ()


def _split_inputs(x: Tensor, begin: Cut | None) -> tuple[Tensor, ...]:
    """Return the tensors that the stage before has joined in generation."""
    if begin is None:
        return (x,)
    ids = []
    if begin.inputs:
        ids.append(from_digits(x[..., -DIGITS:]))
        x = x[..., :-DIGITS]
    shapes = [form.features for form in begin.crossings.values()]
    parts = x.split([math.prod(shape) for shape in shapes], dim=2)
    tensors = (y.reshape(*x.shape[:2], *shape) for y, shape in zip(parts, shapes, strict=True))
    return (*tensors, *ids)


def _unwrap_single(outputs: Sequence[Tensor]) -> Any:
    """Return a stage's output: one tensor or a tuple."""
    tensors = tuple(map(drop_view, outputs))
    return tensors if len(tensors) > 1 else tensors[0]


_FOUND: weakref.WeakKeyDictionary[nn.Module, Watched] = weakref.WeakKeyDictionary()
#: The last ones, for models that are built again in the same way, as a run does.
_LAST: dict[Any, Watched] = {}
_KEPT = 4


def trace_model(model: Any, example: Tensor | tuple[Tensor, ...] | None = None) -> Watched:
    """The adapter of a model, of the transformers library if no example of its inputs is given.

    Raises ValueError where it does not run without weights.
    """
    if model not in _FOUND:
        built = _make_model_key(model) if example is None else None
        found = _LAST.get(built)
        if found is None:
            try:
                found = _run_trace(model, example)
            except Exception as error:  # whatever a model raises that is run in an unusual way
                reason = str(error).partition("\n")[0] or type(error).__name__
                raise ValueError(f"{type(model).__name__} can't be cut: {reason}") from error
        _FOUND[model] = found
        if built is not None:
            _LAST[built] = found
            while len(_LAST) > _KEPT:
                del _LAST[next(iter(_LAST))]
    return _FOUND[model]


def _make_model_key(model: Any) -> Any:
    """Return a key that is equal for identically built models of the transformers library."""
    modules = tuple((name, type(module)) for name, module in model.named_modules())
    parameters = tuple((name, p.shape, p.dtype) for name, p in model.named_parameters())
    return model.config.to_json_string(use_diff=False), modules, parameters


def _run_trace(model: Any, example: Tensor | tuple[Tensor, ...] | None) -> Watched:
    names = get_input_names(model)
    if example is None:
        names = names[:1] if has_towers(model) else names
        example = tuple(make_example(name, model.config) for name in names)
    examples = (example,) if isinstance(example, Tensor) else example
    names = names[: len(examples)] if len(examples) <= len(names) else []
    if len(examples) > 1:  # by unlike lengths it shows which of them a tensor has
        unlike = [x if x.is_floating_point() else x[:, i:] for i, x in enumerate(examples)]
        with contextlib.suppress(Exception):
            return Watched(model, ModelInputs(model, unlike, names))
    return Watched(model, ModelInputs(model, examples, names))

"""Runs models without weights: each module with weights returns zeros of the right shape.

A stage can therefore run a model's whole forward pass although it has only some of the modules, and
the tensors that cross a cut are found without allocating memory.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import itertools
import math
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from thinwire.models import _peft_internals
from thinwire.models._transformers_internals import mute_once_only_warnings
from thinwire.models.shells import describe_layers, edit_copy, extend_class, make_shell
from thinwire.models.tracing.replay import Recording, Replay
from thinwire.models.tracing.shape_rules import ShapeRule, list_sizes, to_signature
from thinwire.utils._torch_internals import (
    forget_forward_hooks,
    get_children,
    get_version,
    list_tensors,
    own_buffers,
    own_parameters,
    tree_flatten,
    tree_leaves,
    tree_map_only,
    tree_unflatten,
)

_META = torch.device("meta")
#: How modules run without values: some make tensors on the CPU, some kernels take bfloat16 only.
WAYS = tuple(itertools.product((None, torch.bfloat16), (torch.device("cpu"), _META)))
_SHAPES = 16  # the number of shapes for which zeros and traces are cached
_CHANGING = "a model whose control flow depends on values can't be cut; let it run as a whole"


class Crossing(NamedTuple):
    """Identifies an output of a module by the index of the call and its index among the outputs."""

    call: int
    leaf: int


class Form(NamedTuple):
    """The layout in which a tensor is sent.

    Several dimensions of features are sent as one, since a link takes four dimensions for images.

    Attributes:
        order: The permutation of its dimensions, with rows first and positions second.
        input: The index of the model's input that has the same number of positions.
        features: The sizes of the dimensions after the positions.
    """

    order: tuple[int, ...]
    input: int | None
    features: tuple[int, ...] = ()

    @property
    def width(self) -> int:
        """The number of values for each position."""
        return math.prod(self.features)

    def join_features(self, x: Tensor) -> Tensor:
        """Return a module's output ``x`` in this layout."""
        x = x.permute(*self.order)
        return x.flatten(2) if len(self.features) > 1 else x

    def split_features(self, x: Tensor, like: Tensor) -> Tensor:
        """Return a received tensor with the dimensions of features that the output ``like`` has."""
        if x.dim() == len(self.order):
            return x
        # Unlike ``features``, these sizes are right also if they depend on the length of a text.
        return torch.unflatten(x, 2, [like.shape[d] for d in self.order[2:]])


@dataclasses.dataclass(frozen=True)
class Cut:
    """The call at which a stage begins, and the earlier tensors that it needs.

    Attributes:
        crossings: The tensors that are sent.
        values: Their number of values for the model's examples.
        inputs: The indices of the model's inputs that are sent unchanged.
        recomputed: The tensors that are the same in every batch, and are computed on both sides.
        repeated: The earlier calls that the later side computes too, from the tensors that it gets.
    """

    call: int
    crossings: dict[Crossing, Form]
    values: int
    inputs: tuple[int, ...] = ()
    recomputed: frozenset[Crossing] = frozenset()
    repeated: frozenset[int] = frozenset()


@dataclasses.dataclass(frozen=True)
class Section:
    """The calls between two cuts; None: from the beginning, or to the end."""

    begin: Cut | None = None
    end: Cut | None = None

    @property
    def first(self) -> int:
        return 0 if self.begin is None else self.begin.call


class _Trace(NamedTuple):
    """The inputs, operations and outputs of one run of a module without weights."""

    taken: list[Any]
    recording: Recording
    output: list[Any]
    replays: dict[int, Replay]


class Gate:
    """Replaces the forward of a module with weights, and computes its output or only the shapes."""

    def __init__(self, run: Run, name: str, module: nn.Module, ghost: nn.Module) -> None:
        self.run, self.name, self._module, self.ghost = run, name, module, ghost
        #: Whether the module leaves something for later ones in an argument, such as its keys.
        self.shares_state = False
        #: If it is set, ``shapes`` gives the outputs at most so many features.
        self.max_features: int | None = None
        #: Equal modules may have this in common, and share their rules if their first calls agree.
        self.rules_by_first_call: dict[Any, dict[Any, ShapeRule]] = {}
        self._rules: dict[Any, ShapeRule] = {}
        self._was_called = False
        self._traces: dict[Any, _Trace] = {}
        self._general: dict[Any, tuple[list[Any], Replay]] = {}  # for all sizes

    def __deepcopy__(self, memo: dict[int, Any]) -> Gate:
        """Return a gate for the copied module; the ghost without weights is shared."""
        new = memo[id(self)] = Gate.__new__(Gate)
        run, module = copy.deepcopy((self.run, self._module), memo)
        Gate.__init__(new, run, self.name, module, self.ghost)
        return new

    def __call__(self, *args: Any, **named: Any) -> Any:
        return self.run.on_call(self, args, named)

    def compute(self, args: Any, named: Any) -> Any:
        """Return the real output of the module."""
        return type(self._module).forward(self._module, *args, **named)

    def infer_shapes(self, args: Any, named: Any) -> Any:
        """Return the output of the module without values."""
        kind, sizes = to_signature(args, named), list_sizes(args, named)
        may_share_state = False
        if not self._was_called:
            self._was_called = True
            self._rules = self.rules_by_first_call.setdefault((kind, *sizes), {})
            # Of two equal modules, only one may leave something in an object that both are given.
            may_share_state = not all(map(_is_value, tree_leaves((args, named))))
        rule = self._rules.get(kind)
        if rule is None or may_share_state or self.shares_state:
            output = self._run_ghost(args, named)
            if to_signature(args, named) == kind:
                self._rules.setdefault(kind, ShapeRule(sizes, output))
            else:  # it has to run each time, to leave the same behind
                self.shares_state = True
        elif (output := rule.output(sizes)) is None:
            output = self._run_ghost(args, named)
            rule.learn(sizes, output)
        if self.max_features is not None:
            return tree_map_only(Tensor, lambda x: x[..., : self.max_features], output)
        return output

    def _run_ghost(self, args: Any, named: Any) -> Any:
        """Run the ghost on the meta device if possible; experts need real values."""
        with torch.no_grad(), mute_once_only_warnings():
            for kind, place in WAYS:
                with contextlib.suppress(RuntimeError, NotImplementedError), place:
                    return self._run_on_meta(args, named, kind)
            return alter_ghost(self.ghost, zeros_without_memory)(*args, **named)

    def _run_on_meta(self, args: Any, named: Any, kind: torch.dtype | None) -> Any:
        args, named = tree_map_only(Tensor, _to_meta, (args, named))
        if kind is None:
            return self.ghost(*args, **named)
        before = next((x.dtype for x in tree_leaves((args, named)) if _is_float(x)), torch.float32)
        args, named = tree_map_only(Tensor, lambda x: _cast(x, kind), (args, named))
        output = alter_ghost(self.ghost, lambda x: _cast(x, kind))(*args, **named)
        return tree_map_only(Tensor, lambda x: _cast(x, before), output)

    def recompute(self, leaf: int, args: Any, named: Any) -> Tensor:
        """Recompute one output of the module from the few weights that it depends on."""
        taken, replay = self._replay(leaf, args, named)
        real = dict(zip(map(id, taken), tree_leaves((args, named)), strict=True))
        for key, name in self._map_weights(replay).items():
            path, _, last = name.rpartition(".")
            real[key] = getattr(self._module.get_submodule(path), last)
        return replay({k: x for k, x in real.items() if k in replay.needed_ids}, self.run.device)

    def trace_back(self, leaf: int, args: Any, named: Any) -> tuple[list[str], list[Tensor]]:
        """Return the names of the weights and the arguments that one output depends on."""
        taken, replay = self._replay(leaf, args, named)
        pairs = zip(taken, tree_leaves((args, named)), strict=True)
        arguments = [real for traced, real in pairs if id(traced) in replay.needed_ids]
        return [*self._map_weights(replay).values()], arguments

    def _replay(self, leaf: int, args: Any, named: Any) -> tuple[list[Any], Replay]:
        """Return the arguments of a traced run, and the operations that compute one output."""
        kind = to_signature(args, named)
        if (leaf, kind) in self._general:
            return self._general[leaf, kind]
        key = kind, *list_sizes(args, named)
        if key not in self._traces:
            if len(self._traces) >= _SHAPES:
                self._traces.clear()
            taken = tree_map_only(Tensor, _to_meta, (args, named))
            with torch.no_grad(), mute_once_only_warnings(), _META, Recording() as recording:
                output = self.ghost(*taken[0], **taken[1])
            self._traces[key] = _Trace(tree_leaves(taken), recording, tree_leaves(output), {})
        trace = self._traces[key]
        if leaf not in trace.replays:
            replay = trace.replays[leaf] = trace.recording.trace_back(trace.output[leaf])
            if replay.fits_all_sizes:
                self._general[leaf, kind] = trace.taken, replay
        return trace.taken, trace.replays[leaf]

    def _map_weights(self, replay: Replay) -> dict[int, str]:
        """The names of the module's tensors that ``replay`` needs, by the ids of those without
        memory."""
        return {
            id(x): f"{path}.{name}" if path else name
            for path, module in self.ghost.named_modules()
            for name, x in module.__dict__.items()
            if isinstance(x, Tensor) and id(x) in replay.needed_ids
        }


def _is_value(x: Any) -> bool:
    return x is None or isinstance(x, Tensor | int | float | str)


class Run:
    """The forward of a stage, which computes one section of the calls."""

    def __init__(self, calls: Sequence[str], section: Section, is_hollow: bool = False) -> None:
        self._calls, self._section, self._is_hollow = calls, section, is_hollow
        begin, end = section.begin, section.end
        self._taken = {} if begin is None else begin.crossings
        self._recomputed = frozenset[Crossing]() if begin is None else begin.recomputed
        self._repeated = frozenset[int]() if begin is None else begin.repeated
        self._given = {} if end is None else end.crossings
        self._busy = {crossing.call for crossing in (*self._taken, *self._given, *self._recomputed)}
        self.position, self._is_running = 0, False
        self.device = torch.device("cpu")
        self._zeros = Zeros()
        self._received: dict[Crossing, Tensor] = {}
        self._noted: dict[Crossing, Tensor] = {}
        #: For some shapes of received tensors, the shapes that the calls of earlier stages return.
        self._rehearsed: dict[Any, list[Any]] = {}
        self._earlier: list[Any] | None = None  # those of the current pass
        self._is_rehearsing = False

    def __call__(self, forward: Callable[[], Any], received: Sequence[Tensor]) -> Any:
        """Return the output of ``forward``, or the tensors for the next stage."""
        self._received = dict(zip(self._taken, received, strict=True))
        self._noted, self.position, self._is_running = {}, 0, True
        self.device = received[0].device if received else self.device
        self._zeros.begin(self.device, [x.shape for x in received])
        try:
            output = forward()
            if self.position != len(self._calls):
                raise ValueError(f"{self._calls[self.position]} is not called: {_CHANGING}")
            return output
        except EndOfStage:
            return tuple(self._noted[crossing] for crossing in self._given)
        finally:
            self._received, self._noted, self._is_running = {}, {}, False

    def _to_returned(self, x: Tensor, order: Sequence[int]) -> Tensor:
        """A copy, which others may change, with its dimensions as they were before it was sent."""
        if [*order] == sorted(order):
            return x.clone()
        return _unpermute(x, order).contiguous()

    def _to_sent(self, x: Tensor, form: Form) -> Tensor:
        """Return a copy, which others can't change, with rows first and positions second."""
        return form.join_features(x).clone()

    def run_cached(
        self, forward: Callable[[], Any], uncached: Callable[[], Any], received: Sequence[Tensor]
    ) -> Any:
        """Run a ``forward`` that hands a cache to the modules.

        The modules of earlier stages would write into the cache, and lack the keys that the masks
        expect. So their shapes come from the ``uncached`` forward, which stops at this stage.
        """
        key = tuple((x.shape, x.dtype) for x in received)
        if len(self._rehearsed) > _SHAPES:
            self._rehearsed.clear()
        try:
            self._earlier = self._rehearsed.get(key, [])
            if self._section.first and not self._earlier:
                self._is_rehearsing = True
                with contextlib.suppress(_Rehearsed):
                    self(uncached, received)
                self._is_rehearsing = False
                self._rehearsed[key] = self._earlier
            return self(forward, received)
        finally:
            self._earlier = None
            self._is_rehearsing = False

    def replace_bfloat16(self, dtype: torch.dtype) -> None:
        """Let the modules without weights return ``dtype``, as those of a converted stage do."""
        self._zeros = Zeros(dtype)

    def on_call(self, gate: Gate, args: Any, named: Any) -> Any:
        """Return the output of a module in this stage."""
        if not self._is_running:  # computed again in the backward pass
            return gate.compute(args, named)
        call, self.position = self.position, self.position + 1
        end = self._section.end
        if end is not None and call == end.call:
            raise EndOfStage
        if self._is_rehearsing and call == self._section.first:
            raise _Rehearsed
        if call >= len(self._calls) or self._calls[call] != gate.name:
            raise ValueError(f"{gate.name} is called at another place: {_CHANGING}")
        output = self.on_return(gate, call, args, named)
        return self._exchange(gate, call, args, named, output) if call in self._busy else output

    def _exchange(self, gate: Gate, call: int, args: Any, named: Any, output: Any) -> Any:
        """Insert received tensors into a module's output, and record those for the next stage."""
        leaves, tree = tree_flatten(output)
        for leaf in range(len(leaves)):
            crossing = Crossing(call, leaf)
            if crossing in self._received:
                form = self._taken[crossing]
                x = form.split_features(self._received[crossing], leaves[leaf])
                leaves[leaf] = self._to_returned(x, form.order)
            elif crossing in self._recomputed and not self._is_hollow:
                leaves[leaf] = gate.recompute(leaf, args, named)
            self.note(crossing, leaves[leaf])
        return tree_unflatten(leaves, tree)

    def note(self, crossing: Crossing, x: Tensor) -> None:
        """Record the value of a tensor if the next stage needs it."""
        if crossing in self._given:
            self._noted[crossing] = self._to_sent(x, self._given[crossing])

    def on_return(self, gate: Gate, call: int, args: Any, named: Any) -> Any:
        is_repeated = call in self._repeated and not self._is_rehearsing
        if (call >= self._section.first or is_repeated) and not self._is_hollow:
            return gate.compute(args, named)
        earlier = self._earlier
        if earlier is None:
            return self._zeros.make_output(
                call, lambda: gate.infer_shapes(args, named), self.device
            )
        if self._is_rehearsing:
            earlier.append(tree_map_only(Tensor, _to_meta, gate.infer_shapes(args, named)))
        return self._zeros.make_output(call, lambda: earlier[call], self.device)


class ShapeRun(Run):
    """A forward without weights, whose modules return zeros that take no memory.

    The last module, which is usually the head, returns no values at all. A model that needs them,
    or writes into the zeros, raises a RuntimeError.
    """

    def __init__(self, calls: Sequence[str], section: Section) -> None:
        super().__init__(calls, section, is_hollow=True)
        self._last = len(calls) - 1
        self._strided: dict[Tensor, Tensor] = {}  # for each of the zeros, its layout in memory

    def on_return(self, gate: Gate, call: int, args: Any, named: Any) -> Any:
        stand_in = _to_meta if call == self._last else self._make_zeros
        return tree_map_only(Tensor, stand_in, gate.infer_shapes(args, named))

    def _make_zeros(self, like: Tensor) -> Tensor:
        zeros = zeros_without_memory(like)
        self._strided[zeros] = like
        return zeros

    def _to_returned(self, x: Tensor, order: Sequence[int]) -> Tensor:
        return _unpermute(x, order)

    def _to_sent(self, x: Tensor, form: Form) -> Tensor:
        return form.join_features(self._strided.get(x, x))


def _unpermute(x: Tensor, order: Sequence[int]) -> Tensor:
    return x.permute([order.index(d) for d in range(x.dim())])


class Zeros:
    """Caches the zeros that modules without weights return.

    Nothing depends on them, so they are created once for each shape of a stage's inputs, and reused
    as long as they are not modified. Those in bfloat16 get the dtype ``for_bfloat16``.
    """

    def __init__(self, for_bfloat16: torch.dtype = torch.bfloat16) -> None:
        self._for_bfloat16 = for_bfloat16
        self._outputs: dict[Any, dict[int, tuple[Any, list[Tensor]]]] = {}
        self._current: dict[int, tuple[Any, list[Tensor]]] = {}
        self._tensors: dict[Any, Tensor] = {}

    def begin(self, device: torch.device, shapes: Sequence[torch.Size]) -> None:
        """Start a forward pass that has received tensors of these ``shapes``."""
        received = device, *shapes
        # Widths vary from pass to pass, and an accelerator's memory is planned for one of them.
        most = _SHAPES if device.type == "cpu" else 0
        if len(self._outputs) > most and received not in self._outputs:
            self._outputs.clear()
            self._tensors.clear()
        self._current = self._outputs.setdefault(received, {})

    def make_output(self, call: int, shapes: Callable[[], Any], device: torch.device) -> Any:
        """Return zeros for a call whose output has these ``shapes``."""
        if torch.is_inference_mode_enabled():  # whose tensors don't tell whether they were changed
            return tree_map_only(Tensor, lambda x: self._create(x, device), shapes())
        if call in self._current:
            output, tensors = self._current[call]
            if all(map(_is_unchanged, tensors)):
                return output
        output = tree_map_only(Tensor, lambda x: self._get_tensor(x, device), shapes())
        if isinstance(output, Tensor | tuple):  # others may be changed themselves
            self._current[call] = output, list_tensors(output)
        return output

    def _get_tensor(self, x: Tensor, device: torch.device) -> Tensor:
        """Return the same one for all that have its shape."""
        key = x.shape, x.dtype, device
        if key not in self._tensors or not _is_unchanged(self._tensors[key]):
            self._tensors[key] = self._create(x, device)
        return self._tensors[key]

    def _create(self, like: Tensor, device: torch.device) -> Tensor:
        dtype = self._for_bfloat16 if like.dtype == torch.bfloat16 else like.dtype
        return torch.zeros_like(like, dtype=dtype, device=device)


def _is_unchanged(x: Tensor) -> bool:
    return not get_version(x) and not x.requires_grad


class EndOfStage(Exception):
    """Raised when the forward pass reaches the beginning of the next stage."""


class _Rehearsed(Exception):
    """Raised when a pass that only notes shapes reaches the stage's own modules."""


class _WithoutParameters:
    """Answers for a module of transformers, which would ask its first parameter."""

    config: Any
    device = torch.device("cpu")

    @property
    def dtype(self) -> torch.dtype:
        return self.config.dtype or torch.float32


def copy_hollow(
    model: nn.Module, is_inner: bool, is_mixed: bool
) -> tuple[nn.Module, dict[str, bool]]:
    """Return a copy of ``model`` that computes only shapes, and its modules with weights.

    For the name of each such module, the result says whether it is a block of the inner or of the
    outer lists of modules. In a model without such lists, all of them are blocks. With
    ``is_mixed``, the blocks of a list may have different classes.
    """
    blocks = dict(_iter_blocks(model, is_inner, is_mixed)) or dict(_iter_steps(model))
    modules = blocks | dict(_iter_others(model, blocks))
    run = Run((), Section())
    ghosts = {name: share_ghost(module) for name, module in modules.items()}
    # Modules without weights are copied too, or their buffers would follow a stage to its device.
    copied = alter_ghost(model, lambda x: x)
    copied = edit_copy(
        copied, {n: add_ghost_gate(run, n, None, ghost) for n, ghost in ghosts.items()}
    )
    for body in copied.children():  # That of a model with towers may ask for its own device.
        if hasattr(getattr(body, "config", None), "text_config"):
            extend_class(body, _WithoutParameters)
    rules: dict[Hashable, dict[Any, Any]] = {}
    # A pass without values takes up to a tenth of a second for a block.
    for gate in iter_gates(copied):
        kind = describe_layers(gate.ghost, (int, str, tuple, list))
        gate.rules_by_first_call = rules.setdefault(kind, {})
    for module in copied.modules():  # those around blocks may have parameters of their own
        for name, p in own_parameters(module).items():
            if p is not None:
                value = torch.full((), 0.5, dtype=p.dtype).expand(p.shape)  # 0 would hide things
                own_parameters(module)[name] = nn.Parameter(value)
    return copied, {name: name in blocks for name in modules}


def add_gate(
    run: Run, name: str, module: nn.Module, is_own: bool, held: Collection[str] = ()
) -> nn.Module:
    """Return ``module`` with a gate. Unless it ``is_own``, it keeps only the weights in
    ``held``."""
    ghost = _make_ghost(module)
    new: Any = make_shell(module) if is_own else _fill_ghost(ghost, module, held)
    new.forward = Gate(run, name, new, ghost)
    return new  # type: ignore[no-any-return]


def share_ghost(module: nn.Module) -> nn.Module:
    """Return a copy of ``module`` that gives only shapes, for all stages and their copies."""
    ghost = _make_ghost(module)
    for child in ghost.children():
        child.eval()  # A batch norm in training would refuse a single row.
        vars(child)["__deepcopy__"] = lambda memo, child=child: child
    return ghost


def add_ghost_gate(run: Run, name: str, module: nn.Module | None, ghost: nn.Module) -> nn.Module:
    """Return ``module`` with a gate and a shared ghost; None stands for another stage's.

    The children of another stage's module remain as attributes only. If they were modules of the
    stage, the work of cutting would grow with the square of the model's depth.
    """
    new: Any = make_shell(ghost if module is None else module)
    # Containers and PEFT's wrappers look their children up in ways of their own.
    is_wrapper = type(ghost).__getattr__ is not nn.Module.__getattr__
    if module is None and not (is_wrapper or isinstance(ghost, nn.Sequential)):
        vars(new).update(get_children(new))
        get_children(new).clear()
        # Whoever asks the module itself finds them. Unlike a method, a function is never copied.
        new.modules = lambda: ghost.modules()  # noqa: PLW0108
    new.forward = Gate(run, name, new, ghost)
    return new  # type: ignore[no-any-return]


def iter_gates(module: nn.Module) -> Iterator[Gate]:
    """Yield the gates of the modules in ``module``."""
    forwards = (inner.__dict__.get("forward") for inner in module.modules())
    return (forward for forward in forwards if isinstance(forward, Gate))


def _make_ghost(module: nn.Module) -> nn.Module:
    """Return a copy whose tensors have shapes alone, and are no parameters any more."""
    new = make_shell(module)
    for tensors in (own_parameters(new), own_buffers(new)):
        new.__dict__ |= {n: None if x is None else _to_meta(x) for n, x in tensors.items()}
        tensors.clear()
    forget_forward_hooks(new)  # by which transformers collects hidden states
    if type(module).__name__ == "ParamWrapper":  # PEFT needs a parameter to adapt; shapes stay
        _peft_internals.deactivate(new)
    for name, child in get_children(new).items():
        get_children(new)[name] = None if child is None else _make_ghost(child)
    return new


def _fill_ghost(ghost: nn.Module, module: nn.Module, names: Collection[str]) -> nn.Module:
    """Return a ghost of ``module`` that has some of its tensors."""
    new = make_shell(ghost)
    for name in names:
        child, dot, _ = name.partition(".")
        if dot:
            below = [n.partition(".")[2] for n in names if n.startswith(f"{child}.")]
            inner = module.get_submodule(child)
            get_children(new)[child] = _fill_ghost(ghost.get_submodule(child), inner, below)
            continue
        del new.__dict__[name]
        for registry in (own_parameters, own_buffers):
            if name in registry(module):
                registry(new)[name] = registry(module)[name]
    return new


def alter_ghost(ghost: nn.Module, change: Callable[[Tensor], Tensor]) -> nn.Module:
    """Copy a ghost and all its modules, and apply ``change`` to their plain tensors."""
    new = make_shell(ghost)
    for name, x in ghost.__dict__.items():
        if isinstance(x, Tensor):
            new.__dict__[name] = change(x)
    for name, child in get_children(new).items():
        get_children(new)[name] = None if child is None else alter_ghost(child, change)
    return new


def _is_float(x: Any) -> bool:
    return isinstance(x, Tensor) and x.is_floating_point()


def _cast(x: Tensor, kind: torch.dtype) -> Tensor:
    return x.to(kind) if x.is_floating_point() else x


def zeros_without_memory(x: Tensor) -> Tensor:
    """Return zeros on the CPU that are like ``x``, and are all the same number in memory."""
    return torch.zeros((), dtype=x.dtype).expand(x.shape)


def _to_meta(x: Tensor) -> Tensor:
    return x.detach().to(_META)


def _iter_blocks(
    module: nn.Module, is_inner: bool, is_mixed: bool = False, prefix: str = ""
) -> Iterator[tuple[str, nn.Module]]:
    """The modules in lists of modules of one class, with their names; where there are lists within
    lists, those in the inner or in the outer ones."""
    children = list(module.named_children())
    is_list = isinstance(module, nn.ModuleList | nn.Sequential)
    is_list = is_list and (is_mixed or len({type(child) for _, child in children}) == 1)
    for name, child in children:
        inner = list(_iter_blocks(child, is_inner, is_mixed, f"{prefix}{name}."))
        if is_list and _has_weights(child) and not (inner and is_inner):
            inner = [(prefix + name, child)]
        yield from inner


def _iter_steps(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield the modules with weights that ``module`` itself calls, and those in its lists."""
    for name, child in module.named_children():
        if isinstance(child, nn.ModuleList | nn.ModuleDict | nn.Sequential):
            yield from _iter_steps(child, f"{prefix}{name}.")
        elif _has_weights(child):
            yield prefix + name, child


def has_nested_blocks(model: nn.Module) -> bool:
    """Return whether there are lists of blocks within blocks, so that the inner ones are others."""
    inner, outer = (dict(_iter_blocks(model, is_inner)) for is_inner in (True, False))
    return inner.keys() != outer.keys()


def _iter_others(
    module: nn.Module, blocks: Mapping[str, nn.Module], prefix: str = ""
) -> Iterator[tuple[str, nn.Module]]:
    """Yield the largest modules that have weights, and neither are blocks nor have some."""
    for name, child in module.named_children():
        path = prefix + name
        if path in blocks:
            continue
        is_called = not isinstance(child, nn.ModuleList | nn.ModuleDict)
        if not is_called or any(block.startswith(f"{path}.") for block in blocks):
            yield from _iter_others(child, blocks, f"{path}.")
        elif _has_weights(child):
            yield path, child


def _has_weights(module: nn.Module) -> bool:
    return next(module.parameters(), None) is not None

"""Finds where a model can be cut, and which tensors cross each cut, without its weights."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from thinwire.models._transformers_internals import mute_once_only_warnings
from thinwire.models.tracing.hollow import (
    Crossing,
    Cut,
    Form,
    Gate,
    Run,
    Section,
    Zeros,
    copy_hollow,
    iter_gates,
)
from thinwire.models.tracing.inputs import ModelInputs
from thinwire.models.tracing.shape_rules import to_signature
from thinwire.utils._torch_internals import list_tensors, tree_flatten, tree_leaves, tree_unflatten
from thinwire.utils.training_modes import use_eval_mode

_READS = frozenset(("__bool__", "__float__", "__int__", "allclose", "equal", "item"))
_WORDS = 2  # of the vocabulary, for which the search lets a head return logits


class Blueprint:
    """A model that runs without weights, and the places where it can be cut.

    If blocks contain lists of blocks, ``is_inner`` chooses between the inner and the outer ones.
    With ``is_mixed``, the blocks of a list may have different classes.
    """

    def __init__(
        self, model: nn.Module, inputs: ModelInputs, is_inner: bool, is_mixed: bool = False
    ) -> None:
        self._hollow, self.blocks = copy_hollow(model, is_inner, is_mixed)
        self._inputs = inputs
        self._gates = [*iter_gates(self._hollow)]
        try:
            with self._narrow_head(_find_head_name(model)):
                self._search()
        except (RuntimeError, IndexError):  # The model needs all logits, as to add a bias to them.
            self._search()

    @contextlib.contextmanager
    def _narrow_head(self, head: str) -> Iterator[None]:
        """Let the module that is or has the ``head`` return the logits of only a few words."""
        narrowed = [gate for gate in self._gates if f"{head}.".startswith(f"{gate.name}.")]
        for gate in narrowed:
            gate.max_features = _WORDS
        try:
            yield
        finally:
            for gate in narrowed:
                gate.max_features = None

    def _search(self) -> None:
        """Record the calls, and find the cuts."""
        recorder = Recorder(self.blocks, self._inputs.sizes)
        with torch.inference_mode(False), torch.enable_grad():
            self.run(recorder, self._inputs.examples)
        #: The names of modules with weights, in the order in which they are called.
        self.calls = recorder.calls
        #: The tensors that are the same in every batch, with the names of the weights they depend
        #: on.
        self.recomputed = recorder.recomputed
        #: The module after which the model branches on values that a stage would lack.
        self.decides_after: str | None = None
        self.cuts = self._verify_cuts([*recorder.cuts()])

    def run(self, run: Any, inputs: Sequence[Tensor], received: Sequence[Tensor] = ()) -> Any:
        """Run the model, whose modules are left to ``run``."""
        for gate in self._gates:
            gate.run = run
        kind = type(self._hollow)
        with use_eval_mode(self._hollow), mute_once_only_warnings():
            return run(lambda: self._inputs.call(self._hollow, kind, inputs), received)

    def _verify_cuts(self, cuts: Sequence[Cut]) -> list[Cut]:
        """Return the cuts after which the model depends only on the tensors that cross them.

        Each cut also gets the inputs that later calls need. A proof takes two passes through the
        model, so one cut stands for all of its kind, as long as no proof fails.
        """
        usual, other = self._inputs.make_placeholders(), self._inputs.random()
        drawn: dict[Any, Tensor] = {}
        probe = Probe(self.calls, self.recomputed, drawn)
        with probe.opposite:  # It has nothing to invert here, and only notes the functions.
            output = self.run(probe, usual)

        def is_same(cut: Cut, changed: Collection[int], is_opposite: bool) -> bool:
            inputs = [other[i] if i in changed else x for i, x in enumerate(usual)]
            altered = Probe(self.calls, self.recomputed, drawn, cut)
            with altered.opposite if is_opposite else contextlib.nullcontext():
                result = self.run(altered, inputs)
            is_alike = torch.equal(result, output) and altered.agrees(probe, cut.call)
            if not is_alike and altered.read_after:
                self.decides_after = altered.read_after[0]
            return is_alike

        def holds(cut: Cut, changed: Collection[int]) -> bool:
            if not is_same(cut, changed, is_opposite=False):
                return False
            with contextlib.suppress(ValueError):  # other calls: that is noticed in training
                return is_same(cut, changed, is_opposite=True)
            return True

        proven: list[Cut] = []
        everything, needed = {*range(len(usual))}, set[int]()
        proven_kinds = set[Hashable]()
        is_regular = True
        for cut in reversed(cuts):
            lengths = {form.input for form in cut.crossings.values()}
            needed |= {i for i in everything if self._inputs.are_texts[i]} - lengths
            kind = probe.make_cut_key(cut), frozenset(needed)
            is_proven = (is_regular and kind in proven_kinds) or holds(cut, everything - needed)
            if is_proven:
                proven_kinds.add(kind)
            else:
                is_regular = False
                needed |= {i for i in everything - needed if not holds(cut, {i})}
                is_proven = holds(cut, everything - needed)
            if is_proven:
                proven.append(dataclasses.replace(cut, inputs=tuple(sorted(needed))))
        return proven[::-1]


def _find_head_name(model: Any) -> str:
    """Return the name of a language model's output layer, or an empty string."""
    head = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None
    return next((name for name, module in model.named_modules() if module is head), "")


class _Returned(torch.autograd.Function):
    """Records in the autograd graph which call has returned a tensor, and from which inputs."""

    @staticmethod
    def forward(ctx: Any, crossing: Crossing, output: Tensor, *inputs: Tensor) -> Tensor:
        ctx.crossing = crossing
        return output.clone()  # which may be changed in place


class Probe(Run):
    """A forward pass in which modules return reproducible random numbers.

    Modules that are called before ``cut`` return different numbers, except for the tensors that
    cross it. If later calls still receive the same inputs, nothing else has to cross the cut. The
    values of a ``recomputed`` tensor depend on the arguments that it is computed from. ``drawn``
    caches the random numbers that the probes of all cuts share.
    """

    def __init__(
        self,
        calls: Sequence[str],
        recomputed: Mapping[Crossing, Any],
        drawn: dict[Any, Tensor],
        cut: Cut | None = None,
    ) -> None:
        super().__init__(calls, Section(), is_hollow=True)
        self._drawn = drawn
        self._derived, self._cut = recomputed, cut
        self.read_after: list[str] = []  # modules after which Python read unknown values
        self.opposite = Opposite(lambda: self.read_after.append(calls[max(self.position - 1, 0)]))
        self.given: list[list[Tensor]] = []  # to each call
        #: For each call, the module's classes, its arguments and the functions since the last call.
        self._kinds: list[Hashable] = []

    def on_return(self, gate: Gate, call: int, args: Any, named: Any) -> Any:
        self.given.append(list_tensors((args, named)))
        self.opposite.is_active = False
        if self._cut is None:
            classes = tuple(map(type, gate.ghost.modules()))
            self._kinds.append((classes, to_signature(args, named), tuple(self.opposite.functions)))
        self.opposite.functions.clear()
        leaves, tree = tree_flatten(super().on_return(gate, call, args, named))
        for place, x in enumerate(leaves):
            if isinstance(x, Tensor) and x.is_floating_point():
                seed, is_other = self._pick_seed(gate, Crossing(call, place), args, named)
                if (seed, x.shape) not in self._drawn:
                    draw = torch.Generator().manual_seed(seed)
                    self._drawn[seed, x.shape] = torch.randn(x.shape, generator=draw)
                leaves[place] = self._drawn[seed, x.shape].to(x.dtype, copy=True)
                if is_other:
                    self.opposite.add([leaves[place]])
        self.opposite.is_active = True
        return tree_unflatten(leaves, tree)

    def _pick_seed(self, gate: Gate, crossing: Crossing, args: Any, named: Any) -> tuple[int, bool]:
        """Return the seed of a tensor's values, and whether it differs from the usual seed."""
        cut = self._cut
        if crossing in self._derived:
            _, values = gate.trace_back(crossing.leaf, args, named)
            return hash((crossing, *(str(x.tolist()) for x in values))) % 2**63, False
        is_other = cut is not None and crossing.call < cut.call and crossing not in cut.crossings
        usual = 2 * crossing.call
        seed = usual + 1 if is_other else usual
        return seed, is_other

    def make_cut_key(self, cut: Cut) -> Hashable:
        """Return a key that cuts share if the model does the same before and behind them."""
        # The previous call is another one for each cut, while earlier ones are usually the same.
        crossings = tuple(
            (None if crossing.call == cut.call - 1 else crossing.call, crossing.leaf, form)
            for crossing, form in cut.crossings.items()
        )
        return self._kinds[cut.call - 1], self._kinds[cut.call], crossings, cut.recomputed

    def agrees(self, other: Probe, call: int) -> bool:
        """Return whether all calls from ``call`` on received the same inputs in both probes."""
        pairs = zip(self.given[call:], other.given[call:], strict=True)
        return all(
            torch.equal(x, y) for mine, theirs in pairs for x, y in zip(mine, theirs, strict=True)
        )


class Opposite(TorchFunctionMode):
    """Inverts the values that Python reads from some tensors.

    This reveals branches that a stage would silently take on the zeros that replace these tensors.
    """

    def __init__(self, note: Callable[[], None]) -> None:
        super().__init__()
        self.is_active, self._note = True, note
        self._unknown: dict[int, Tensor] = {}  # and all that is computed from them
        #: The names of the functions that were called while it was active.
        self.functions: list[str] = []

    def add(self, tensors: Iterable[Tensor]) -> None:
        """Mark ``tensors`` as unknown, so that values that are read from them are inverted."""
        self._unknown |= {id(x): x for x in tensors}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        output = func(*args, **(kwargs or {}))
        if not self.is_active:
            return output
        name = getattr(func, "__name__", "")
        self.functions.append(name)
        if not any(id(x) in self._unknown for x in tree_leaves((args, kwargs))):
            return output
        self.add(list_tensors(output))
        if name not in _READS:
            return output
        self._note()
        return not output if isinstance(output, bool) else -1000 * output - 1000


class Recorder:
    """Records the calls of a model without weights, and the dependencies of their outputs.

    ``sizes`` has the rows of each input, and for a text also its positions.
    """

    def __init__(self, names: Mapping[str, bool], sizes: Sequence[list[int]]) -> None:
        self.calls: list[str] = []
        #: The tensors without a batch dimension, with the names of the weights they depend on.
        self.recomputed: dict[Crossing, list[str]] = {}
        self._made_of: dict[Crossing, set[Crossing]] = {}  # the inputs that these depend on
        self.device = torch.device("cpu")
        self._zeros = Zeros()
        self._are_blocks, self._sizes = names, sizes
        self._learned = torch.zeros((), requires_grad=True)  # stands for the weights
        self._shapes: dict[Crossing, torch.Size] = {}
        self._unproven = set[int]()  # calls with outputs that autograd does not track
        self._output: Tensor | None = None

    def __call__(self, forward: Callable[[], Tensor], received: Sequence[Tensor]) -> Tensor:
        self._output = forward()
        return self._output

    def on_call(self, gate: Gate, args: Any, named: Any) -> Any:
        """Return the output of a module, marked in the autograd graph."""
        call = len(self.calls)
        self.calls.append(gate.name)
        given = [x for x in list_tensors((args, named)) if x.requires_grad]
        leaves, tree = tree_flatten(
            self._zeros.make_output(call, lambda: gate.infer_shapes(args, named), self.device)
        )
        if gate.shares_state:
            self._unproven.add(call)
        for place, x in enumerate(leaves):
            if isinstance(x, Tensor) and x.is_floating_point():
                crossing = Crossing(call, place)
                self._shapes[crossing] = x.shape
                if self._sizes[0][0] not in x.shape:
                    with contextlib.suppress(RuntimeError, NotImplementedError):  # looks at values
                        names, values = gate.trace_back(place, args, named)
                        self.recomputed[crossing] = [f"{gate.name}.{name}" for name in names]
                        self._made_of[crossing] = _find_sources(values, call)
                leaves[place] = _Returned.apply(  # type: ignore[no-untyped-call]
                    crossing, x, self._learned, *given
                )
            elif isinstance(x, Tensor):
                self._unproven.add(call)
        return tree_unflatten(leaves, tree)

    def cuts(self) -> Iterator[Cut]:
        """Yield the candidate cuts, each with the earlier tensors that the output depends on."""
        first = next((c for c, name in enumerate(self.calls) if self._are_blocks[name]), 0)
        for call, name in enumerate(self.calls):
            if call <= first or not self._are_blocks[name]:
                continue
            if any(before < call for before in self._unproven):
                continue
            assert self._output is not None
            needed = _find_sources([self._output], call)
            recomputed = self._add_dependencies(needed & self.recomputed.keys())
            crossings = sorted(needed - recomputed, reverse=True)  # the latest first: hidden states
            if (
                crossings
                and not recomputed - self.recomputed.keys()
                and all(map(self._has_rows, crossings))
            ):
                forms = {c: self._infer_form(self._shapes[c]) for c in crossings}
                values = sum(self._shapes[c].numel() for c in crossings)
                yield Cut(call, forms, values, recomputed=frozenset(recomputed))

    def _add_dependencies(self, recomputed: set[Crossing]) -> set[Crossing]:
        """Add the tensors that these depend on."""
        while (
            more := {c for crossing in recomputed for c in self._made_of.get(crossing, ())}
            - recomputed
        ):
            recomputed |= more
        return recomputed

    def _has_rows(self, crossing: Crossing) -> bool:
        return self._sizes[0][0] in self._shapes[crossing]

    def _infer_form(self, shape: Sequence[int]) -> Form:
        rows, *rest = sorted(range(len(shape)), key=lambda d: shape[d] != self._sizes[0][0])
        for number, sizes in enumerate(self._sizes):
            for d in rest if len(sizes) > 1 else ():
                if shape[d] == sizes[1]:
                    others = [other for other in rest if other != d]
                    return Form((rows, d, *others), number, tuple(shape[o] for o in others))
        return Form((rows, *rest), None)


def _find_sources(tensors: Sequence[Tensor], call: int) -> set[Crossing]:
    """Return the outputs of calls before ``call`` that ``tensors`` are computed from."""
    found: set[Crossing] = set()
    nodes: list[Any] = [x.grad_fn for x in tensors if x.grad_fn is not None]
    seen = set(nodes)
    while nodes:
        node = nodes.pop()
        crossing = getattr(node, "crossing", None)
        if isinstance(crossing, Crossing) and crossing.call < call:
            found.add(crossing)
            continue
        for other, _ in node.next_functions:
            if other is not None and other not in seen:
                seen.add(other)
                nodes.append(other)
    return found

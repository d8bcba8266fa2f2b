"""``simulate_links``: the values of compressed links, in one process and on any module."""

from __future__ import annotations

import collections
import contextlib
import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from thinwire import frame
from thinwire.frame import Direction
from thinwire.pipeline.drop_in.coder import LinkCoder
from thinwire.pipeline.drop_in.evidence import ActivationFinder, DataFlow
from thinwire.pipeline.drop_in.labels import UNCOMPRESSED, Arrival, Label, Stream
from thinwire.pipeline.drop_in.lessons import MAX_LESSONS
from thinwire.pipeline.drop_in.plans import Choice, Plans
from thinwire.pipeline.drop_in.samples import Samples
from thinwire.pipeline.plan import Plan
from thinwire.pipeline.references import RAM
from thinwire.pipeline.tensors import compute_on_host
from thinwire.utils import devices
from thinwire.utils._torch_internals import (
    forward_hooks,
    get_version,
    is_in_backward,
    tree_flatten,
    tree_unflatten,
)

#: Returns a tensor as its receiver has it, and how it has arrived.
_Carry = Callable[[Tensor, Label], tuple[Tensor, Arrival]]
#: A step has so many micro-batches as long as nothing shows that the caller takes steps.
_MICROBATCHES = 8


def simulate_links(
    model: nn.Module,
    cuts: Iterable[nn.Module | str],
    forward: str | Plan | None = None,
    backward: str | None = None,
    *,
    bits: float | None = None,
    ram: int = RAM,
    seed: int = 0,
) -> SimulatedLinks:
    """Pass the outputs of some modules, and their gradients, through compressed links.

    No process group is needed. Each call of ``model`` is a micro-batch, and under
    ``torch.no_grad()`` it is an evaluation, which changes no cache. A step ends when the weights
    change. With the same steps of up to eight micro-batches, the values are those of
    ``compress_pipeline`` with stages that end at the cuts. A copy of the model has no links.

    Args:
        model: Any module. The rows of its input, of shape [rows, ...], are hashed to recognize
            samples.
        cuts: The submodules after which a stage ends, or their names, in the order in which they
            run. A tensor that passes by a cut is not compressed.
        forward: The scheme of the activations, or a ``Plan``, as in ``compress_pipeline``.
        backward: The codec of their gradients.
        bits: The bits of a value in both directions, as in ``compress_pipeline``.
        ram: The limit in bytes of the cache that each end of a link keeps for each activation.
        seed: The seed for dither and stochastic rounding, from 0 to 2^63 - 1.

    Returns:
        An object with the methods ``see``, ``report``, ``state_dict`` and ``load_state_dict`` of
        ``Links``, for all links together. Its method ``close`` removes the links from the model.

    Raises:
        ValueError: If a cut is no submodule of ``model``, is given twice, or has a link already.
        SpecError: If a scheme is invalid, or needs ``Pipeline``. The message names it.

    Example::

        model = nn.Sequential(nn.Embedding(100, 64), nn.Linear(64, 64), nn.Linear(64, 100))
        links = tw.simulate_links(model, [model[1]], "delta(int4)", "int8")
        model(torch.randint(100, (8, 32))).square().mean().backward()
        print(links.report())
    """
    found = _find_cuts(model, cuts)
    plans = Choice(forward, backward, bits).make_plans(len(found), len(found))
    return SimulatedLinks(model, found, plans, ram, seed)


def _find_cuts(model: nn.Module, cuts: object) -> dict[str, nn.Module]:
    """Return the modules of ``cuts`` by their names."""
    if isinstance(cuts, str) or not isinstance(cuts, Iterable):
        raise ValueError("cuts must be a list of submodules or of their names")
    modules = dict(model.named_modules())
    names = {module: name for name, module in modules.items()}
    found = {}
    for cut in cuts:
        name = cut if isinstance(cut, str) else names.get(cut)
        if name is None or name not in modules:
            shown = repr(cut) if isinstance(cut, str) else f"of type {type(cut).__name__}"
            raise ValueError(f"the cut {shown} is not among the model's named_modules()")
        if name in found:
            raise ValueError(f"the cut {name!r} is given twice")
        if any(isinstance(h, _Hook) and h.function for h in forward_hooks(modules[name])):
            raise ValueError(f"the cut {name!r} has a link already; close() the earlier links")
        found[name] = modules[name]
    return found


class SimulatedLinks(LinkCoder):
    """Both ends of the links after the modules ``cuts``, which forward hooks lead through."""

    def __init__(
        self, model: nn.Module, cuts: dict[str, nn.Module], plans: Plans, ram: int, seed: int
    ) -> None:
        super().__init__(plans, ram, seed, f"the cuts {list(cuts)}")
        self._names = list(cuts)
        self._finders = [ActivationFinder(self.origins) for _ in cuts]
        self._flow: DataFlow | None = None
        self._trial = contextlib.ExitStack()
        self._samples: Samples | None = None
        #: How often each cut has run in this call of the model.
        self._calls: collections.Counter[int] = collections.Counter()
        self._unchecked = set(cuts)
        #: The sum of the weights' versions, which counts their changes.
        self._version = 0
        self._takes_steps = False
        begin = _Hook(self._begin_microbatch)
        self._hooks = [model.register_forward_pre_hook(begin, with_kwargs=True)]
        for index, cut in enumerate(cuts.values()):
            cross = _Hook(functools.partial(self._cross_cut, index))
            self._hooks.append(cut.register_forward_hook(cross))
        end = _Hook(self._end_microbatch)
        self._hooks.append(model.register_forward_hook(end, always_call=True))

    def see(self, inputs: Any, lengths: Tensor | Sequence[int] | None = None) -> None:
        """Give the ``lengths`` of the rows of the model's next ``inputs``; see ``Links.see``."""
        with compute_on_host():
            self.identifier.set_lengths(inputs, lengths)

    def close(self) -> None:
        """Remove the links from the model."""
        for hook in self._hooks:
            hook.remove()

    def _begin_microbatch(self, model: nn.Module, args: Any, kwargs: Any) -> None:
        devices.refuse_graph_capture()
        with compute_on_host():
            self._samples = self.identifier.identify(args, kwargs)
        if torch.is_grad_enabled():
            self._follow_steps(model)
        self._calls.clear()
        if self._needs_trial(model):
            self._flow = DataFlow()
            self._trial.enter_context(self._flow)

    def _follow_steps(self, model: nn.Module) -> None:
        """End a step if the weights have changed since the last call, or lost their gradients."""
        weights = [x for x in model.parameters() if x.requires_grad]
        version = sum(map(get_version, weights))
        has_stepped = version != self._version or all(x.grad is None for x in weights)
        self._version = version
        backlog = self.lessons.backlog
        self._takes_steps |= has_stepped and backlog > 0
        if has_stepped or backlog >= (MAX_LESSONS if self._takes_steps else _MICROBATCHES):
            self.end_step()

    def _needs_trial(self, model: nn.Module) -> bool:
        expects_gradients = True
        if self._unchecked:  # Only in the first call, since a cut may never run.
            is_trained = all(parameter.requires_grad for parameter in model.parameters())
            expects_gradients = is_trained and torch.is_grad_enabled()
        return any(finder.needs_trial(expects_gradients) for finder in self._finders)

    def _end_microbatch(self, model: nn.Module, args: Any, output: Any) -> None:
        self._trial.close()
        self._flow = None
        self._samples = None
        if self._unchecked and output is not None:  # It is None after an exception.
            self.warnings.log_once(
                "the model's first call has not run the cuts %s, so nothing was compressed there",
                sorted(self._unchecked),
            )
            self._unchecked.clear()

    def _cross_cut(self, index: int, module: nn.Module, args: Any, output: Any) -> Any:
        if is_in_backward():
            raise RuntimeError(
                f"activation checkpointing runs the cut {self._names[index]!r} again, which would "
                "give other values; cut at the end of a checkpointed module, with "
                "use_reentrant=False"
            )
        self._unchecked.discard(self._names[index])
        # A module that runs several times, as in a looped model, has a link for each time.
        edge = index
        if self._samples is not None:
            edge += len(self._names) * self._calls[index]
            self._calls[index] += 1
        if self.edges.is_off(0, edge):
            return output
        leaves, structure = tree_flatten(output)
        places = [place for place, x in enumerate(leaves) if isinstance(x, Tensor)]
        tensors = [leaves[place] for place in places]
        trained = [number for number, x in enumerate(tensors) if x.requires_grad]
        compressed = self._finders[index].find_indices(tensors, self._samples, self._flow)
        for number in set(range(len(tensors))) - compressed.union(trained):
            if tensors[number].layout == torch.strided:  # It stays as it is, but takes bytes.
                self.encode(tensors[number], 0, Label(is_training=torch.is_grad_enabled()))
        for number in sorted(compressed.union(trained)):
            activations = UNCOMPRESSED
            if number in compressed:
                activations = Stream(Direction.FORWARD, edge, number)
            # A stage numbers only the gradients that it sends.
            earlier = sum(other < number for other in trained)
            label = Label(activations, self._samples, torch.is_grad_enabled())
            crossed = _Link.apply(tensors[number], self._carry, label, earlier)  # type: ignore[no-untyped-call]
            leaves[places[number]] = crossed
            if self._flow is not None and number in compressed:
                self._flow.add([crossed])
        return tree_unflatten(leaves, structure)

    def _carry(self, x: Tensor, label: Label) -> tuple[Tensor, Arrival]:
        received = torch.empty_like(x)
        place, sections = frame.parse(self.encode(x, 0, label))
        return received, self.deliver(self.decode(place, sections, 0, received), 0, received)


class _Hook:
    """A hook that ``torch.compile`` does not trace, and that does nothing in a model's copy."""

    def __init__(self, function: Callable[..., Any] | None = None) -> None:
        self.function = function and torch.compiler.disable(function)

    def __call__(self, *args: Any) -> Any:
        return self.function(*args) if self.function else None

    def __reduce__(self) -> tuple[Any, ...]:
        return _Hook, ()


class _Link(torch.autograd.Function):
    """Carries a tensor over one link, and its gradient back, after ``earlier`` others."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, carry: _Carry, label: Label, earlier: int) -> Tensor:
        received, arrival = carry(x, label)
        ctx.carry = carry
        ctx.label = arrival.label_gradient(earlier)
        return received

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None, None]:
        return ctx.carry(gradient, ctx.label)[0], None, None, None

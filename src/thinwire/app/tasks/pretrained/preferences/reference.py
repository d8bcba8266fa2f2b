"""Runs a stage as the reference too, and hands that pass on as its difference from the policy.

A pair's loss depends on a small difference of large sums. Two passes that were compressed
separately would add independent errors to it. Here both carry the error of the policy's
activations, which cancels, and the difference is small enough to need few bits.

The cancellation fades as the adapters grow, but by then the margins are large beside the noise. The
reference is computed in every epoch, since stored log-probabilities would not share that error.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

import thinwire as tw
from thinwire.models import _peft_internals
from thinwire.models.packing import to_tuple
from thinwire.pipeline.link.boundary import TensorLayout
from thinwire.pipeline.plan import exact_or
from thinwire.utils._torch_internals import own_parameters

_MIN_BITS = 1.4
_FEWER_BITS = 1.8  # than the policy's activations have in a first visit
_MAX_BITS = 6.0  # that the codec takes
_PROBED_VALUES = 1 << 20  # so many that a row's header does not count


def choose_difference_scheme(spec: str | None, forward: tw.Scheme) -> tw.Scheme:
    """Return the scheme of the difference on a link, unless ``spec`` names one."""
    bits = 8 * forward.nbytes_at(0, _PROBED_VALUES) / _PROBED_VALUES - _FEWER_BITS
    bits = min(max(round(bits, 1), _MIN_BITS), _MAX_BITS)
    return tw.scheme(spec or exact_or(str(forward), f"entropy:{bits:g}"))


def find_differing(tensors: Sequence[Tensor]) -> list[int]:
    """Return which tensors at a cut differ in the reference: those behind a trained layer."""
    return [index for index, x in enumerate(tensors) if x.requires_grad]


def frozen_copy(parameter: Tensor) -> Tensor:
    """Return the reference's copy of a trained parameter. Tied stages get the same one."""
    if "frozen_copy" not in vars(parameter):
        vars(parameter)["frozen_copy"] = parameter.detach().clone()
    copy: Tensor = vars(parameter)["frozen_copy"]
    return copy


class ReferencePass:
    """The forward pass of a stage that computes the reference first, and then the policy.

    It takes and returns the policy's tensors, followed by a difference for each that
    ``find_differing`` names. The last stage returns the reference's rows after the policy's.

    Args:
        stage: The stage with its weights, whose present ``forward`` computes both passes.
        inputs: The tensors that this ``forward`` takes, and ``outputs`` those that it returns.
        has_copies: Whether the reference has a ``frozen_copy`` of each trained parameter.
            Otherwise it is the base model.
    """

    def __init__(
        self,
        stage: Any,
        inputs: Sequence[Tensor],
        outputs: Sequence[Tensor],
        has_copies: bool,
    ) -> None:
        self._forward: Callable[..., Any] = stage.forward
        self._is_last = stage.stage_index == stage.num_stages - 1
        self._num_inputs = len(inputs)
        self._received = find_differing(inputs)
        self._sent = find_differing(outputs)
        self._layers = [] if has_copies else _peft_internals.find_adapted_layers(stage)
        self._copies = [
            (own_parameters(module), name, frozen_copy(parameter))
            for module in stage.modules()
            for name, parameter in module.named_parameters(recurse=False)
            if has_copies and parameter.requires_grad
        ]

    @contextlib.contextmanager
    def use_reference(self) -> Iterator[None]:
        """Give the stage the reference's weights meanwhile.

        No parameter changes, so the micro-batches that wait for their backward pass are unaffected.
        """
        trained = [parameters[name] for parameters, name, _ in self._copies]
        for parameters, name, copy in self._copies:
            parameters[name] = copy
        _peft_internals.bypass_adapters(self._layers, True)
        try:
            yield
        finally:
            _peft_internals.bypass_adapters(self._layers, False)
            for (parameters, name, _), parameter in zip(self._copies, trained, strict=True):
                parameters[name] = parameter

    def __call__(self, *tensors: Tensor, lengths: Tensor | None = None, **options: Any) -> Any:
        if "cache" in options:  # Only the policy generates text.
            return self._forward(*tensors, lengths=lengths, **options)
        inputs = tensors[: self._num_inputs]
        if lengths is None:  # A stage is timed without lengths, and a row has two texts.
            rows, width = inputs[0].shape[:2]
            lengths = torch.tensor([[width - width // 2, width // 2]] * rows)
        run = functools.partial(self._forward, lengths=lengths, **options)
        if not self._sent:  # Nothing is trained up to here.
            return run(*inputs)
        # The reference comes first, so that it adds nothing to the peak of memory.
        with torch.no_grad(), self.use_reference():
            shifted = list(inputs)
            for index, difference in zip(self._received, tensors[len(inputs) :], strict=True):
                shifted[index] = (inputs[index].float() + difference).to(inputs[index].dtype)
            reference = to_tuple(run(*shifted))
        policy = to_tuple(run(*inputs))
        if self._is_last:
            return torch.cat([policy[0], reference[0]])
        differences = [reference[k].float() - policy[k].detach().float() for k in self._sent]
        return (*policy, *differences)


def add_differences(tensors: Sequence[Tensor]) -> tuple[Tensor, ...]:
    """Return the meta tensors that cross a cut, given those of the policy."""
    differing = (tensors[index] for index in find_differing(tensors))
    return (*tensors, *(torch.empty_like(x, dtype=torch.float32) for x in differing))


def describe_layouts(
    tensors: Sequence[Tensor], layouts: Sequence[TensorLayout] | None, spec: str | None
) -> list[TensorLayout]:
    """Return the layouts of ``add_differences``, given the policy's if the model has any."""
    difference = TensorLayout(0, True, functools.partial(choose_difference_scheme, spec))
    policy = layouts or [TensorLayout(0, True)] * len(tensors)
    return [*policy, *[difference] * len(find_differing(tensors))]

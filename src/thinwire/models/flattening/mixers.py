"""Lets recurrent and convolutional layers see whole texts, while all others see each token once.

Such a layer, a mixer, takes no mask, and would carry its state from one text into the next. It gets
a batch instead, with a row for each text that begins with the prefix and is padded on the right.
This needs no knowledge of its kernels, since a causal layer never looks at the padding.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence
from torch.utils.checkpoint import checkpoint

from thinwire.models._transformers_internals import CHECKPOINT_FUNCTION, find_blocks
from thinwire.models.flattening.texts import FlatTexts
from thinwire.utils import devices

#: One call of a mixer has at most so many times the positions for which memory was planned.
MAX_MIXER_FACTOR = 2
#: A mixer keeps the activations of at most so many times these positions for the backward pass.
MAX_KEPT_FACTOR = 1.1
#: On a CPU, one more call of a mixer takes about as long as so many positions.
_POSITIONS_PER_CALL = 96


class _Batch(NamedTuple):
    """Whole texts that a mixer computes in one call. All tensors are indices."""

    places: Tensor  # [texts, longest]: where each token lies in the flattened rows
    distinct: Tensor  # where each distinct token first lies in the flattened batch
    copies: Tensor  # [texts, longest]: which of the distinct tokens each token is


class WholeTexts:
    """Runs mixers on the whole texts of one pass.

    Args:
        texts: The texts of the pass.
        device: The device of the hidden states.
        planned: The positions for which memory was planned, if these are more than the pass has.
    """

    def __init__(self, texts: FlatTexts, device: torch.device, planned: int = 0) -> None:
        self._shape = len(texts.rows), texts.width
        self._has_prefix = texts.longest_prefix > 0
        planned = max(planned, len(texts.rows) * texts.width)
        self._batches = []
        # For each token of the rows, its place in the flattened outputs of all batches.
        sources = torch.zeros(self._shape, dtype=torch.int64)
        total = 0
        most = MAX_MIXER_FACTOR * planned
        # Each call also projects the prefix. On a GPU, it widens weights and launches many kernels.
        padding = _POSITIONS_PER_CALL + texts.longest_prefix if device.type == "cpu" else most
        for group in _group_by_length(texts.locate_texts(), most, padding):
            places = pad_sequence(group, batch_first=True)
            numbers = torch.arange(places.numel()).view_as(places)
            # Each copy of a prefix takes the numbers of the first one.
            firsts = torch.full((sources.numel(),), places.numel())
            for text, row in zip(group, numbers, strict=True):
                firsts[text] = torch.minimum(firsts[text], row[: len(text)])
                row[: len(text)] = firsts[text]
                sources.view(-1)[text] = total + row[: len(text)]
                row[len(text) :] = 0
            total += places.numel()
            indices = places, *numbers.unique(return_inverse=True)
            self._batches.append(_Batch(*(devices.upload(x, device) for x in indices)))
        self._sources = devices.upload(sources, device)
        # A CPU has memory to spare, and its time goes mostly into the mixers.
        self._recomputes = total > MAX_KEPT_FACTOR * planned and device.type != "cpu"

    @contextlib.contextmanager
    def apply_to(self, model: nn.Module, classes: tuple[type, ...]) -> Iterator[None]:
        """Let the modules of these ``classes`` in ``model`` see whole texts meanwhile."""
        with contextlib.ExitStack() as stack:
            for block in find_blocks(model):
                if mixers := [module for module in block.modules() if isinstance(module, classes)]:
                    stack.enter_context(self._apply_to_block(block, mixers))
            yield

    @contextlib.contextmanager
    def _apply_to_block(self, block: Any, mixers: Sequence[Any]) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            if next(block.parameters(), None) is None:
                # The block belongs to another stage, and only gives the shape of its output.
                for mixer in mixers:
                    hook = mixer.register_forward_pre_hook(self._drop_masks, with_kwargs=True)
                    stack.enter_context(hook)
                yield
                return
            is_checkpointed = block.training and block.gradient_checkpointing
            # A checkpointed block keeps nothing anyway, but would recompute all batches at once.
            recomputes = self._recomputes and (len(self._batches) > 1 or not is_checkpointed)
            forwards = {
                mixer: functools.partial(self._run_mixer, mixer, mixer.forward, recomputes)
                for mixer in mixers
            }
            stack.enter_context(_replace_all("forward", forwards))
            if is_checkpointed:
                original = getattr(block, CHECKPOINT_FUNCTION)
                wrapped = functools.partial(_checkpoint_block, original, forwards)
                stack.enter_context(_replace_all(CHECKPOINT_FUNCTION, {block: wrapped}))
            yield

    def _run_mixer(
        self,
        mixer: nn.Module,
        forward: Callable[..., Any],
        recomputes: bool,
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Call a mixer's ``forward`` on each batch, and lay its first output out like the rows."""
        outputs = []
        for batch in self._batches:
            run = functools.partial(self._run_batch, mixer, forward, batch, args, kwargs)
            if recomputes and torch.is_grad_enabled():
                output = checkpoint(run, use_reentrant=False)
            else:
                output = run()
            is_tuple = isinstance(output, tuple)
            outputs.append((output[0] if is_tuple else output).flatten(0, 1))
        gathered = outputs[0] if len(outputs) == 1 else torch.cat(outputs)
        rows = _gather(gathered, self._sources)
        return (rows, *output[1:]) if is_tuple else rows

    def _run_batch(
        self,
        mixer: nn.Module,
        forward: Callable[..., Any],
        batch: _Batch,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Any:
        forwards = {}
        if self._has_prefix and len(batch.places) > 1:
            # Only the recurrence itself needs each copy of the prefix.
            for layer in mixer.children():
                if hasattr(layer, "in_features"):  # also if it is quantized or has an adapter
                    forwards[layer] = functools.partial(_run_on_distinct, layer.forward, batch)
        args, kwargs = self._drop_masks(mixer, args, kwargs)
        spread = {name: self._spread(value, batch) for name, value in kwargs.items()}
        with _replace_all("forward", forwards):
            return forward(*self._spread(args, batch), **spread)

    def _drop_masks(
        self, mixer: nn.Module, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the arguments of a mixer without the mask that is meant for attention."""
        rows, width = self._shape

        def drop(value: Any) -> Any:
            is_mask = isinstance(value, Tensor) and value.shape == (rows, 1, width, width)
            return None if is_mask else value

        return tuple(map(drop, args)), {name: drop(value) for name, value in kwargs.items()}

    def _spread(self, value: Any, batch: _Batch) -> Any:
        """Return an argument of a mixer for the texts of ``batch``."""
        if isinstance(value, tuple):
            return tuple(self._spread(item, batch) for item in value)
        if isinstance(value, Tensor) and value.shape[:2] == self._shape:
            return _gather(value.flatten(0, 1), batch.places)
        return value


def _group_by_length(texts: Sequence[Tensor], most: int, padding: int) -> list[list[Tensor]]:
    """Divide texts into batches of at most ``most`` positions, of which ``padding`` are empty."""
    groups: list[list[Tensor]] = []
    for text in sorted(texts, key=len, reverse=True):
        lengths = [*map(len, groups[-1]), len(text)] if groups else []
        if not groups or len(lengths) * lengths[0] > min(most, sum(lengths) + padding):
            groups.append([])
        groups[-1].append(text)
    return groups


def _checkpoint_block(
    checkpoint_block: Callable[..., Any],
    forwards: Mapping[nn.Module, Any],
    block: Callable[..., Any],
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Checkpoint a block, so that its mixers have these ``forwards`` in the backward pass too."""

    def run_block(*args: Any, **kwargs: Any) -> Any:
        with _replace_all("forward", forwards):
            return block(*args, **kwargs)

    return checkpoint_block(run_block, *args, **kwargs)


def _run_on_distinct(
    forward: Callable[..., Tensor], batch: _Batch, x: Tensor, *args: Any, **kwargs: Any
) -> Tensor:
    """Call the ``forward`` of a linear layer on the prefix once, and not on the padding."""
    if x.shape[:-1] != batch.places.shape:
        return forward(x, *args, **kwargs)
    distinct = x.flatten(0, 1).index_select(0, batch.distinct)
    return _gather(forward(distinct[None], *args, **kwargs)[0], batch.copies)


def _gather(tokens: Tensor, indices: Tensor) -> Tensor:
    """Return ``tokens[indices]``."""
    if tokens.dim() != 2:
        return tokens[indices]
    # Unlike index_select, this adds the gradients of a token's copies in a fixed order on a GPU.
    return functional.embedding(indices, tokens)


@contextlib.contextmanager
def _replace_all(name: str, values: Mapping[nn.Module, Any]) -> Iterator[None]:
    """Give each module its value for the attribute ``name`` meanwhile."""
    earlier = {module: vars(module)[name] for module in values if name in vars(module)}
    for module, value in values.items():
        vars(module)[name] = value
    try:
        yield
    finally:
        for module in values:
            del vars(module)[name]
        for module, value in earlier.items():
            vars(module)[name] = value

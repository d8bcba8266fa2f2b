"""Local steps below transformers' ``Trainer``, whose ranks communicate only at exchanges.

Between two exchanges a rank trains as if it were alone. It asks for an exchange when a round ends,
or when the trainer is about to save, evaluate or stop. Ranks may ask at different steps, as they do
under a time limit, so they agree first: each sends its requests and its position in the training
loop. Ranks that are behind withhold their requests and train on, while the others wait. Once all
are at one position, all follow the requests of each.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import statistics
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import IterableDataset

from thinwire.data_parallel.local import LocalSteps

_LOG = logging.getLogger(__name__)
# A request is a flag of ``TrainerControl``, or one of the next two.
#: All ranks need equal weights now.
_AVERAGE = "average"
#: A round ends. Its exchange may overlap the next steps, or cover only a fragment.
_ROUND = "round"
_ACTIONS = {"should_log", "should_evaluate", "should_save"}
_FLAGS = _ACTIONS | {"should_epoch_stop", "should_training_stop"}
_NEED_AVERAGE = {_AVERAGE} | (_FLAGS - {"should_log"})
_MESSAGE_NBYTES = 1 << 16  # room for a thousand metrics


@contextlib.contextmanager
def patch(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Give an attribute another value within the block."""
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)


def wrap_method(
    owner: Any, name: str, wrapper: Callable[..., Any]
) -> contextlib.AbstractContextManager[None]:
    """Replace a method within the block by ``wrapper``, whose first argument is the original."""
    original = getattr(owner, name)
    return patch(owner, name, functools.wraps(original)(functools.partial(wrapper, original)))


class AgreedSteps(LocalSteps):
    """Counts a step and exchanges in separate calls, so that the ranks can agree in between."""

    _is_agreed = False

    def is_round_due(self) -> bool:
        return self._is_agreed

    def ends_round(self) -> bool:
        """Return whether a round is over on this rank."""
        return super().is_round_due()

    def exchange(self, now: bool) -> None:
        """End the round, as ``step(now)`` does, without counting a step (collective)."""
        self.steps_taken -= 1  # ``step`` adds it again.
        with patch(self, "_is_agreed", True):
            self.step(now, samples=0.0)

    def gather(self, value: Any) -> list[Any]:
        """Return all ranks' JSON values, after any exchange in the background (collective)."""
        self.wait()
        return self.peers.tell(value, _MESSAGE_NBYTES, train=False)()

    @contextlib.contextmanager
    def last_average(self) -> Iterator[None]:
        """Give the model the parameters of the last exchange within the block."""
        with contextlib.ExitStack() as stack:
            anchors = self.outer.anchors.values()
            for parameter, anchor in zip(self.trained_parameters, anchors, strict=True):
                stack.enter_context(patch(parameter, "data", anchor.to(parameter)))
            yield


class _Stream(IterableDataset[Any]):
    """Hides the shards of a ``datasets.IterableDataset`` from accelerate.

    With shards, accelerate would give the ranks other samples than it dispatches, and epochs of
    different lengths.
    """

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __iter__(self) -> Iterator[Any]:
        yield from self._dataset

    def set_epoch(self, epoch: int) -> None:
        self._dataset.set_epoch(epoch)


class LocalTraining:
    """Holds the methods that replace those of a trainer while it takes local steps."""

    _steps: AgreedSteps

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._is_averaged = True
        self._has_warned = False

    def install(self, stack: contextlib.ExitStack) -> None:
        """Wrap the trainer's methods until ``stack`` is closed."""
        trainer = self._trainer
        handler = trainer.callback_handler
        for owner, name, wrapper in (
            (trainer, "get_train_dataloader", self._load_alone),
            (trainer, "get_batch_samples", self._compute_alone),
            (trainer, "training_step", self._compute_alone),
            (trainer, "_track_num_input_tokens", self._count_alone),
            (handler, "on_substep_end", self._end_substep),
            (handler, "on_step_end", self._end_step),
            (trainer, "_maybe_log_save_evaluate", self._follow_control),
            (handler, "on_epoch_end", self._average_before),
            (trainer, "evaluation_loop", self._average_before),
            (trainer, "_save_checkpoint", self._average_before),
            (trainer, "save_model", self._save_model),
        ):
            stack.enter_context(wrap_method(owner, name, wrapper))

    def begin(self, steps: AgreedSteps) -> None:
        """Begin to train, with equal weights on all ranks."""
        self._steps = steps
        self._is_averaged = True
        self._position = 0  # how often the ranks could have agreed
        self._withheld: set[str] = set()
        self._is_behind = False
        self._input_tokens = 0  # of this rank, since the ranks last agreed
        self._trl_tokens = getattr(self._trainer, "_total_train_tokens", 0)  # of all, until then

    def _load_alone(self, get_train_dataloader: Callable[[], Any]) -> Any:
        """Let each rank read an iterable data set; by default the first sends every batch."""
        trainer = self._trainer
        config = trainer.accelerator.dataloader_config
        dataset = trainer.train_dataset
        if config.dispatch_batches is not None:
            return get_train_dataloader()
        if isinstance(dataset, IterableDataset) and hasattr(dataset, "n_shards"):
            dataset = _Stream(dataset)
        with (
            patch(config, "dispatch_batches", False),
            patch(trainer, "train_dataset", dataset),
        ):
            return get_train_dataloader()

    def _compute_alone(self, method: Callable[..., Any], *args: Any, **named: Any) -> Any:
        """Take the loss and the metrics over this rank's tokens only."""

        def own(data: Any, *_: Any, **__: Any) -> Any:
            return torch.atleast_1d(data) if isinstance(data, torch.Tensor) else data

        with (
            patch(self._trainer.args, "average_tokens_across_devices", False),
            patch(self._trainer.accelerator, "gather_for_metrics", own),
        ):
            return method(*args, **named)

    def _count_alone(self, track: Callable[..., None], *args: Any, **named: Any) -> None:
        """Set input tokens aside, so that the trainer's count stays equal on all ranks."""

        def set_aside(count: torch.Tensor) -> torch.Tensor:
            self._input_tokens += int(count)
            return torch.zeros_like(count)

        with patch(self._trainer.accelerator, "gather", set_aside):
            track(*args, **named)

    def _end_substep(self, notify: Callable[..., Any], *args: Any, **named: Any) -> Any:
        self._trainer.control = notify(*args, **named)
        self._agree()
        return self._trainer.control

    def _end_step(self, notify: Callable[..., Any], args: Any, state: Any, *rest: Any) -> Any:
        """Make an exchange that can be foreseen before any callback hears of the step."""
        from transformers import DefaultFlowCallback, TrainerControl

        self._steps.step()
        self._is_averaged = False
        planned = TrainerControl()
        DefaultFlowCallback().on_step_end(args, state, planned)
        ends_round = self._steps.ends_round() and not self._steps.overlaps
        ends_epoch = float(state.epoch).is_integer()
        is_needed = ends_round or ends_epoch or _get_flags(planned) & _NEED_AVERAGE
        self._agree(_AVERAGE if is_needed else None)
        return notify(args, state, *rest)

    def _follow_control(self, act: Callable[..., None], *args: Any, **named: Any) -> None:
        """Log, evaluate and save on all ranks or on none, and stop likewise."""
        if self._is_averaged:
            request = _AVERAGE
        elif self._steps.ends_round():
            request = _ROUND
        else:
            request = None
        agreed = self._agree(request)
        act(*args, **named)
        if agreed & _ACTIONS:  # Callbacks have heard of these actions, and may want to stop.
            agreed = self._agree(_AVERAGE if self._is_averaged else _ROUND)
        # This exchange may run in the background. It comes last, or ``_agree`` would wait for it.
        if _ROUND in agreed and not self._is_averaged:
            self._steps.exchange(now=False)
            self._is_averaged = not self._steps.overlaps

    def _average_before(self, method: Callable[..., Any], *args: Any, **named: Any) -> Any:
        """Average the weights before a method that all ranks call."""
        if not self._is_averaged:
            self._agree(_AVERAGE)
        return method(*args, **named)

    def _save_model(self, save: Callable[..., None], *args: Any, **named: Any) -> None:
        """Save averaged weights without an exchange, since one rank alone may call this."""
        if self._is_averaged:
            return save(*args, **named)
        if not self._has_warned:
            self._has_warned = True
            _LOG.warning(
                "save_model was called between two exchanges, so it saves the weights of the last "
                "exchange; set control.should_save to save those of the current step"
            )
        with self._steps.last_average():
            return save(*args, **named)

    def _agree(self, request: str | None = None) -> set[str]:
        """Agree with the other ranks if this one has a request, and average if any needs it.

        All ranks call this at the same places. A request to log waits for another request.

        Returns:
            The requests of all ranks, which the trainer's control then holds. If the ranks have
            not agreed here, the set is empty and the control's flags are cleared.
        """
        control = self._trainer.control
        self._position += 1
        self._withheld |= _get_flags(control)
        if request:
            self._withheld.add(request)
        agreed: set[str] = set()
        if self._is_behind or self._withheld - {"should_log"}:
            ranks = self._wait_for_ranks()
            # A rank that is behind trains on, and asks at each position until it has caught up.
            self._is_behind = any(rank["position"] > self._position for rank in ranks)
            if not self._is_behind:
                agreed = {asked for rank in ranks for asked in rank["requests"]}
                self._withheld = set()
                self._merge_figures(ranks)
        for flag in _FLAGS:
            setattr(control, flag, flag in agreed)
        if agreed & _NEED_AVERAGE and not self._is_averaged:
            self._steps.exchange(now=True)
            self._is_averaged = True
        return agreed

    def _wait_for_ranks(self) -> list[dict[str, Any]]:
        """Return the messages of all ranks, once one is ahead of this rank or none is behind."""
        message = {
            "position": self._position,
            "requests": sorted(self._withheld),
            "input_tokens": self._input_tokens,
            "trl_tokens": getattr(self._trainer, "_total_train_tokens", 0) - self._trl_tokens,
            "metrics": {
                name: statistics.fmean(values) for name, values in self._metrics().items() if values
            },
        }
        # The rank that is furthest ahead repeats its message at each position of the others.
        while True:
            ranks = self._steps.gather(message)
            positions = {rank["position"] for rank in ranks}
            if len(positions) == 1 or max(positions) > self._position:
                return ranks

    def _metrics(self) -> dict[str, list[float]]:
        """Return by name the values that a trainer of TRL has collected since its last log."""
        metrics = getattr(self._trainer, "_metrics", None)
        return dict(metrics.get("train", {})) if isinstance(metrics, dict) else {}

    def _merge_figures(self, ranks: list[dict[str, Any]]) -> None:
        """Sum the token counts of all ranks, and average their metrics."""
        self._trainer.state.num_input_tokens_seen += sum(rank["input_tokens"] for rank in ranks)
        self._input_tokens = 0
        metrics = self._metrics()
        for name, values in metrics.items():
            means = [rank["metrics"][name] for rank in ranks if name in rank["metrics"]]
            # The lists are the trainer's own, so they are changed in place.
            if means:
                values[:] = [statistics.fmean(means)] * len(values)
            else:
                values.clear()
        tokens = sum(rank["trl_tokens"] for rank in ranks)
        if tokens:
            self._trl_tokens += tokens
            self._trainer._total_train_tokens = self._trl_tokens  # noqa: SLF001
            if "num_tokens" in metrics:
                metrics["num_tokens"][:] = [self._trl_tokens]


def _get_flags(control: Any) -> set[str]:
    return {flag for flag in _FLAGS if getattr(control, flag)}

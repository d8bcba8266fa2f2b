"""The common part of both ends of a directed link: its scheme, and a state for each tensor."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any, ClassVar

from thinwire.counters import Timers
from thinwire.frame import Direction
from thinwire.schemes import Scheme, Visit
from thinwire.schemes.prediction import FrozenExpectations


class Coder:
    """One end of a directed link. ``overhead`` is what the transport adds to a message, in bytes.

    Attributes:
        states: The scheme's ``Sender`` or ``Receiver`` for each tensor, by its index on the edge.
    """

    #: ``sender`` or ``receiver``.
    role: ClassVar[str]
    #: Whether the caller begins and ends the steps of the states. If not, each message is a step.
    plans_steps: ClassVar[bool] = False

    def __init__(
        self, scheme: Scheme, edge: int, direction: Direction, overhead: int, timers: Timers
    ) -> None:
        self.scheme = scheme
        self.edge = edge
        self.direction = direction
        self.overhead = overhead
        self.timers = timers
        self.states: dict[int, Any] = {}
        #: Held while a message is coded. The two links of an edge share it, and some state.
        self.codec_lock = threading.Lock()

    def get_scheme(self, index: int) -> Scheme:
        """Return the scheme with which a tensor is sent in training."""
        return self.scheme

    def make_state(self, scheme: Scheme) -> Any:
        """Return a new sender or receiver of ``scheme``, whichever this end of the link is."""
        return scheme.sender() if self.role == "sender" else scheme.receiver()

    def set_scheme(self, scheme: Scheme) -> None:
        """Change the scheme, from the next step on, and keep the references of samples.

        Raises ValueError if the new scheme stores something else.
        """
        if scheme == self.scheme:
            return
        if not scheme.follows(self.scheme):
            raise ValueError(f"a link can't change from {self.scheme} to {scheme} during a run")
        self.scheme = scheme
        self.forget_derived()
        for index, state in list(self.states.items()):
            self.states[index] = self.make_state(self.get_scheme(index))
            self.states[index].inherit_state(state)

    def forget_derived(self) -> None:
        """Drop what a subclass has derived from the scheme, which has changed."""

    @contextlib.contextmanager
    def use_state(
        self, index: int, microbatch: int, visit: Visit, evaluation: Scheme | None
    ) -> Iterator[tuple[Any, int]]:
        """Yield the scheme's end for one message, and the micro-batch's number in its step.

        A message in the scheme ``evaluation`` has a new end, so that it changes no state. That end
        predicts from what training has learned.
        """
        state = self.states.get(index)
        if evaluation is not None:
            end = self.make_state(evaluation)
            if end.learned is not None and state is not None and state.learned is not None:
                end.learned = FrozenExpectations(state.learned)
            end.begin_step([visit])
            yield end, 0
        elif self.plans_steps:
            yield state, microbatch
        else:
            assert state is not None
            state.begin_step([visit])
            try:
                yield state, 0
            finally:  # Both ends take this step, also if the scheme refuses the values.
                state.end_step()

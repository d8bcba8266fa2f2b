"""Let weighted AQ-SGD learn from gradients, which come back after their messages' steps.

They are measured when they arrive, and learned from when the caller's step ends. So the values of
a run depend neither on its schedule nor on the timing of its threads.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable
from typing import Any

from torch import Tensor

from thinwire.pipeline.drop_in.samples import Samples
from thinwire.schemes import Sender

#: So many activations of a link are remembered until their gradients come back, and so many
#: gradients until a step ends.
MAX_LESSONS = 128


@dataclasses.dataclass(eq=False)
class Lesson:
    """The activation that ``sender`` has sent after ``count`` others, and its gradient's sizes."""

    sender: Sender
    count: int
    samples: Samples | None
    observe: Callable[[Tensor], Any]
    observation: Any = None


class Lessons:
    """The lessons whose gradients the caller has received."""

    def __init__(self) -> None:
        self._by_sender: dict[int, list[Lesson]] = collections.defaultdict(list)

    @property
    def backlog(self) -> int:
        """The most lessons that any sender has to learn."""
        return max(map(len, self._by_sender.values()), default=0)

    def has_samples(self, samples: Samples | None) -> bool:
        """Return whether the gradient of a micro-batch is among them."""
        lessons = [one for each in self._by_sender.values() for one in each]
        return any(one.samples is samples for one in lessons)

    def add(self, lesson: Lesson) -> None:
        """Keep a lesson until ``teach`` is called."""
        if lesson.observation is not None:
            self._by_sender[id(lesson.sender)].append(lesson)

    def teach(self) -> None:
        """Let the senders learn, none of which may be encoding."""
        for lessons in self._by_sender.values():
            lessons.sort(key=lambda lesson: lesson.count)
            lessons[0].sender.learn_observations([lesson.observation for lesson in lessons])
        self._by_sender.clear()

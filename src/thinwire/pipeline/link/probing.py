"""What a pipeline keeps of a forward pass, so that a second one can be compared with it.

The second pass sends only its difference from the first. The error of that difference is in
proportion to its size, so a few bits resolve it, however small it is.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from torch import Tensor

from thinwire.codecs import codec
from thinwire.schemes import Value

#: On SmolLM2, divergences are then within 5 % of those with an exact difference.
DIFFERENCE = Value(codec("int3"))
#: An end of a link, by its role and its edge, and the index of a tensor there.
TensorPlace = tuple[str, int, int]


@dataclasses.dataclass(eq=False)
class ProbePass:
    """One of the two passes of a probe, on one rank.

    Attributes:
        rows: For each micro-batch, the rows that are compared.
        of_links: Whether the second pass is to be free of the first one's coding errors. Otherwise
            both have the same errors, which then cancel.
        first: The first pass, if this is the second. Its micro-batches are the compared rows.
        outputs: The last stage's outputs for those rows, by micro-batch of the second pass.
        activations: What the ends of links have kept of the first pass, also by those.
    """

    rows: Sequence[Sequence[int]]
    of_links: bool = False
    first: ProbePass | None = None
    outputs: dict[int, Tensor] = dataclasses.field(default_factory=dict)
    activations: dict[tuple[TensorPlace, int], Tensor] = dataclasses.field(default_factory=dict)

    def make_second(self) -> ProbePass:
        """Return the pass that follows this one."""
        return ProbePass([range(len(rows)) for rows in self.rows if rows], first=self)

    def keep_output(self, microbatch: int, x: Tensor) -> None:
        """Keep the compared rows of the last stage's output."""
        if self.rows[microbatch]:
            self.outputs[self._renumber(microbatch)] = self._copy_rows(microbatch, x)

    def keep_activation(self, place: TensorPlace, microbatch: int, x: Tensor) -> None:
        """Keep the compared rows of a tensor on a link, if this is the first pass."""
        if self.first is None and self.rows[microbatch]:
            self.activations[place, self._renumber(microbatch)] = self._copy_rows(microbatch, x)

    def find_earlier(self, place: TensorPlace, microbatch: int) -> Tensor | None:
        """Return what the first pass has kept of a tensor, if this is the second."""
        if self.first is None:
            return None
        return self.first.activations.get((place, microbatch))

    def _renumber(self, microbatch: int) -> int:
        return sum(1 for rows in self.rows[:microbatch] if rows)

    def _copy_rows(self, microbatch: int, x: Tensor) -> Tensor:
        return x.detach()[list(self.rows[microbatch])].cpu()

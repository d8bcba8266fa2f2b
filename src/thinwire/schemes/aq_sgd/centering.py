"""The ends of ``predicted(entropy:BITS,by=mean)``, which pass over a tensor as seldom as possible.

They subtract and add the channels' means without a gain, except in the rows that ``harm.py`` finds.
They learn the means from a sample of each message's tokens. The sender does not have to decode for
that: both ends round the sample to the message's step, which gives the same values before and after
coding. Dense steps, and tensors other than [rows, positions, width], take the general path.
"""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from thinwire.codecs.base import saturated, unfit_value
from thinwire.codecs.entropy import round_to_step
from thinwire.codecs.finite import all_finite
from thinwire.frame import Kind, Section
from thinwire.schemes.aq_sgd import harm
from thinwire.schemes.aq_sgd.prediction import PredictingEnd, PredictingReceiver, PredictingSender
from thinwire.schemes.base import Visit, expect_sections
from thinwire.schemes.prediction import RowGroup
from thinwire.schemes.rows import PayloadWriter
from thinwire.utils.errors import FrameError, NonFiniteError

_SAMPLE = 48  # tokens of a message, at most
_SINK = 8  # times the median of the tokens' largest magnitudes


class _CenteringEnd(PredictingEnd):
    def mean(self, shape: tuple[int, ...]) -> Tensor | None:
        """Return the means of the channels, or None if nothing has been learned."""
        tables = self.learned.tables_for(shape, change=False)
        return tables[0][1] if tables and len(tables[0]) > 1 else None  # row 0 stands for no id

    def observe(
        self,
        centered: Tensor,
        is_harmed: NDArray[np.bool_],
        payload: Tensor,
        microbatch: int,
        visit: Visit,
    ) -> None:
        """Learn from a sample of the tokens ``centered``, as they are before or after coding."""
        _, positions, width = shape = tuple(centered.shape)
        places = [
            row * positions + k for row, n in enumerate(visit.lengths) for k in range(n // width)
        ]
        count = min(_SAMPLE, len(places))
        chosen = np.array([places[(2 * k + 1) * len(places) // (2 * count)] for k in range(count)])
        index = torch.from_numpy(chosen).to(centered.device)
        sample = round_to_step(centered.view(-1, width).index_select(0, index), payload)
        if (mean := self.mean(shape)) is not None:
            if is_harmed.any():
                has_mean = torch.from_numpy(~is_harmed[chosen // positions, None])
                mean = mean * has_mean.to(mean.device)
            sample += mean
            self.count_harmed_rows(is_harmed)
        largest = sample.abs().amax(1)
        is_ordinary = largest.isfinite() & (
            largest <= _SINK * largest.kthvalue((count + 1) // 2)[0]
        )
        if not is_ordinary.all():
            sample = sample[is_ordinary]
        group = RowGroup(microbatch, Kind.VALUE, [0], (1, *sample.shape), {}, 1.0, None)
        if len(sample):
            self.learned.note(group, self.learned.predict_nothing(group), sample.view(1, -1))

    def restored(
        self, centered: Tensor, is_harmed: NDArray[np.bool_], microbatch: int, visit: Visit
    ) -> Tensor:
        """Add the means to the valid tokens of a decoded tensor, in place."""
        if (mean := self.mean(tuple(centered.shape))) is not None:
            for row, n, is_plain in zip(centered, visit.lengths, is_harmed, strict=True):
                if not is_plain:
                    row[: n // len(mean)] += mean
        if self.keeps:
            self.sent_values[microbatch] = centered.flatten(1)
        return centered


class CenteringSender(_CenteringEnd, PredictingSender):
    _memory = torch.empty(0)  # reused, since new pages cost more than the arithmetic

    def encode(
        self, x: Tensor, microbatch: int, visit: Visit, out: Tensor | None = None
    ) -> list[Section]:
        shape, rows, coder = tuple(x.shape), len(visit.lengths), self.config.first
        if not self.has_tokens(shape, visit):
            return super().encode(x, microbatch, visit, out)
        if len(self._memory) < x.numel() or self._memory.device != x.device:
            self._memory = torch.empty(x.numel(), dtype=torch.float32, device=x.device)
        mean, centered = self.mean(shape), self._memory[: x.numel()].view(shape)
        if mean is None:
            centered.copy_(x.detach())
        elif x.dtype == torch.float32:
            torch.sub(x.detach(), mean, out=centered)
        else:
            centered.copy_(x.detach()).sub_(mean)
        is_harmed = np.zeros(rows, np.bool_)
        if mean is not None:
            sample = harm.take_tokens(x, harm.choose_positions(visit.lengths, len(mean)))
            is_harmed = harm.find_harmed_rows(sample, mean.cpu().numpy(), visit.lengths)
        for row in np.flatnonzero(is_harmed).tolist():
            centered[row] = x[row].detach()
        try:
            payload = coder.encode(centered, rows, visit.valid, visit.seeds, out)
        except NonFiniteError:
            raise unfit_value(x, coder, visit.valid, rows) from None
        if self.measuring or self.keeps:
            y = coder.decode(payload, shape, torch.float32, rows, visit.valid)
            y = self.restored(y, is_harmed, microbatch, visit)
            self.sent = y if self.measuring else None
        self.observe(centered, is_harmed, payload, microbatch, visit)
        name = self.get_codec_name(Kind.VALUE)
        sections = [Section(Kind.VALUE, name, x.dtype, shape, payload, predicted=mean is not None)]
        if is_harmed.any():
            writer = PayloadWriter(out)
            writer.advance_past(payload)
            flags = writer.append(harm.to_payload(is_harmed).to(payload.device))
            sections.append(Section(Kind.APART, "", x.dtype, shape, flags, rows=[]))
        return sections


class CenteringReceiver(_CenteringEnd, PredictingReceiver):
    def decode(self, sections: list[Section], microbatch: int, visit: Visit) -> Tensor:
        if not sections or not self.has_tokens(sections[0].shape, visit):
            return super().decode(sections, microbatch, visit)
        rows, coder, head = len(visit.lengths), self.config.first, sections[0]
        sections, is_harmed = harm.read_harmed_rows(sections, rows)
        shape = expect_sections(sections, (Kind.VALUE,), rows, "a centered tensor")
        if len(sections) > 1 or head.codec != self.get_codec_name(Kind.VALUE):
            raise FrameError(f"coded as {head.codec!r}; this end uses {self.config.name}")
        if head.predicted != (self.mean(shape) is not None):
            raise FrameError("only one end of the link has learned the means of the channels")
        try:
            y = coder.decode(head.payload, shape, torch.float32, rows, visit.valid)
        except ValueError as error:
            raise FrameError(f"a VALUE section: {error}") from None
        self.observe(y, is_harmed, head.payload, microbatch, visit)
        if not all_finite(self.restored(y, is_harmed, microbatch, visit)):
            raise FrameError(f"codec {coder}: the payload holds values beyond float32")
        return saturated(y, head.dtype).to(head.dtype)

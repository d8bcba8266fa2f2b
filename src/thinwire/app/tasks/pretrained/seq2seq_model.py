"""Pretrained encoder-decoder models: the inputs of their stages, and text generation."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.app.config.config import Config
from thinwire.app.tasks.pretrained.generation import GenerationSettings, PretrainedGeneration
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.models import Token
from thinwire.models.generate.messages import Sampling
from thinwire.models.kernel_choice import generating


class PretrainedSeq2Seq(Pretrained):
    """A pretrained encoder-decoder; ``widths`` are the maximum lengths of its two inputs."""

    def __init__(self, config: Config, widths: Sequence[int]) -> None:
        self._widths = widths
        super().__init__(config, widths[0], ())

    def all_meta_inputs(self, rows: int) -> tuple[Tensor, ...]:
        return tuple(
            torch.empty(rows, width, dtype=torch.int64, device="meta") for width in self._widths
        )


class Seq2SeqGeneration(PretrainedGeneration):
    """An encoder-decoder with its tokenizer, which generates in one process without stages."""

    continues = False

    def follow_settings(self, hf_model: Any, settings: GenerationSettings) -> None:
        hf_model.generation_config = settings.config  # Its own generate applies them.

    def make_local_generator(self, sampling: Sampling) -> Any:
        options: dict[str, Any] = {"do_sample": sampling.temperature > 0}
        if sampling.temperature:
            options |= {"temperature": sampling.temperature, "top_p": sampling.top_p}
        torch.manual_seed(sampling.seed)
        return _Generator(self.model, options)


class _Generator:
    """Yields tokens as a ``TextGenerator`` does, but generates all of them first."""

    sent_bytes = 0

    def __init__(self, model: Any, sampling: dict[str, Any]) -> None:
        self._model, self._sampling = model.assemble_model().eval(), sampling
        self._stage = model.only_stage

    def tokens(
        self, prompt: Tensor, most: int, end: Collection[int] = (), *, progress: object = None
    ) -> Iterator[Token]:
        """Yield up to ``most`` tokens that answer ``prompt``, stopping after one of ``end``.

        The prompt is one pass, so there is no ``progress`` to report.
        """
        settings = {"max_new_tokens": most, "max_length": None, **self._sampling}
        settings |= {"eos_token_id": sorted(end)} if end else {}
        prompt = prompt.to(next(self._model.parameters()).device)
        # The model's own loop would not notice an overflow, so a pass looks for one first.
        with torch.no_grad():
            if not self._stage(prompt[None], prompt[None, :1]).isfinite().all():
                self._stage.leave_float16()
        times = _TokenTimer()
        with self._stage.autocast(), generating():
            output = self._model.generate(input_ids=prompt[None], streamer=times, **settings)
        for token, seconds in zip(output[0][1:].tolist(), times.seconds, strict=True):
            yield Token(token, seconds, seconds)

    def close(self) -> None:
        """Do nothing, since there are no other ranks to notify."""


class _TokenTimer:
    """A streamer for the transformers library that records the time of each token."""

    def __init__(self) -> None:
        self.seconds: list[float] = []
        self._last = time.perf_counter()
        self._is_first = True

    def put(self, tokens: Any) -> None:
        """Record new tokens. The first call has the decoder's start tokens, and is not timed."""
        now = time.perf_counter()
        if not self._is_first:
            self.seconds.append(now - self._last)
            self._last = now
        self._is_first = False

    def end(self) -> None:
        """Do nothing; transformers calls this after the last token."""

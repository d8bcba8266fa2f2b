"""Pretrained encoder-decoders: what enters their stages, and how they answer after a run."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from thinwire.models import Token
from thinwire.settings.config import Config
from thinwire.tasks.pretrained.generation import PretrainedGeneration
from thinwire.tasks.pretrained.model import Pretrained


class PretrainedOnPairs(Pretrained):
    """A pretrained model that takes a text and what it has written so far; ``widths``: the tokens
    of both at most."""

    def __init__(self, config: Config, widths: Sequence[int]) -> None:
        self._widths = widths
        super().__init__(config, widths[0], ())

    def entering(self, rows: int) -> tuple[Tensor, ...]:
        return tuple(
            torch.empty(rows, width, dtype=torch.int64, device="meta") for width in self._widths
        )


class Answering(PretrainedGeneration):
    """An encoder-decoder with its tokenizer, which answers as a whole, in one process."""

    continues = False

    def _needs_processor(self) -> bool:
        return False  # the model's own generate applies it

    def generator(self, temperature: float, top_p: float, seed: int) -> Any:
        sampling: dict[str, Any] = {"do_sample": temperature > 0}
        sampling |= {"temperature": temperature, "top_p": top_p} if temperature else {}
        torch.manual_seed(seed)
        return _Generator(self.model, sampling)


class _Generator:
    """Gives tokens as a ``TextGenerator`` does, but all at once."""

    sent_bytes = 0

    def __init__(self, model: Any, sampling: dict[str, Any]) -> None:
        self._whole, self._sampling = model.with_weights().eval(), sampling

    def tokens(self, prompt: Tensor, most: int, end: Collection[int] = ()) -> Iterator[Token]:
        """Up to ``most`` tokens that answer ``prompt``, int64 [positions]; none after one of
        ``end``."""
        times = _Times()
        settings = {"max_new_tokens": most, "max_length": None, **self._sampling}
        settings |= {"eos_token_id": sorted(end)} if end else {}
        prompt = prompt.to(next(self._whole.parameters()).device)
        found = self._whole.generate(input_ids=prompt[None], streamer=times, **settings)
        for token, seconds in zip(found[0][1:].tolist(), times.seconds, strict=True):
            yield Token(token, seconds, seconds)

    def close(self) -> None:
        """There is nobody else to be told."""


class _Times:
    """Notes when each token comes; the transformers library calls it a streamer."""

    def __init__(self) -> None:
        self.seconds: list[float] = []
        self._last = time.perf_counter()
        self._begins = True

    def put(self, tokens: Any) -> None:
        """Some tokens are there; the first ones are what the decoder begins from."""
        now = time.perf_counter()
        if not self._begins:
            self.seconds.append(now - self._last)
            self._last = now
        self._begins = False

    def end(self) -> None:
        """All are there."""

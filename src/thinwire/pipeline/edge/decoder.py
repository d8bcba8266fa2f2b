"""The receiving end of a directed link, which turns sections into tensors, also in a thread."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent import futures
from typing import Any, TypeVar

import torch
from torch import Tensor

from thinwire.frame import Section
from thinwire.pipeline.edge.coder import Coder
from thinwire.pipeline.edge.returned import fault_of_tensor
from thinwire.schemes import Scheme, Visit

Result = TypeVar("Result")


class Decoder(Coder):
    """The receiving end of one directed link."""

    role = "receiver"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        #: ``Encoder.observe`` of the other link of the edge. It is to be called for each tensor
        #: that arrives in training and is answered there, in the layout that both links share.
        self.listener: Callable[[int, int, Tensor, Visit], None] = lambda *_: None

    def decode(
        self,
        sections: list[Section],
        index: int,
        microbatch: int,
        visit: Visit,
        evaluation: Scheme | None = None,
        out: Tensor | None = None,
    ) -> Tensor:
        """Decode the tensor ``index`` of a micro-batch, and write it to ``out`` if the scheme can.

        Raises ValueError if it is invalid.
        """
        with self.use_state(index, microbatch, visit, evaluation) as (state, number):
            state.out = out
            y: Tensor = state.decode(sections, number, visit)
            state.out = None
        fault = fault_of_tensor(y, sections[0].shape)
        if fault is not None:
            raise ValueError(f"scheme {evaluation or self.get_scheme(index)}: {fault}")
        return y

    def decode_in_thread(self, decode: Callable[[], Result]) -> futures.Future[Result]:
        """Start a function that waits for a message and decodes it, while the stage computes."""
        result = futures.Future[Result]()
        is_inference = torch.is_inference_mode_enabled()

        def run() -> None:
            try:
                with torch.inference_mode(is_inference), torch.no_grad():
                    result.set_result(decode())
            except Exception as error:  # noqa: BLE001  raised again in the thread that trains
                result.set_exception(error)

        # An executor's thread would keep a process that has failed from ending.
        threading.Thread(target=run, name="thinwire-receiver", daemon=True).start()
        return result

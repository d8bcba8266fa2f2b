"""Turn the tensors of all streams of a rank into frames and back, and report and save them."""

from __future__ import annotations

import collections
import dataclasses
import time
from collections.abc import Collection, Mapping
from typing import Any

from torch import Tensor

from thinwire.counters import Timers
from thinwire.data_parallel.rank_state import name_rank
from thinwire.data_parallel.reducer import check_seed
from thinwire.frame import Direction, Place, Section
from thinwire.pipeline.cache_warning import CacheWarning
from thinwire.pipeline.drop_in.buffers import Buffers
from thinwire.pipeline.drop_in.edges import Edges
from thinwire.pipeline.drop_in.evidence import Origins
from thinwire.pipeline.drop_in.labels import (
    Arrival,
    Flag,
    Label,
    Stream,
    name_carrying_stream,
    read_place,
)
from thinwire.pipeline.drop_in.lessons import Lessons
from thinwire.pipeline.drop_in.plans import Plans, list_forward_schemes
from thinwire.pipeline.drop_in.samples import Identifier, needs_samples
from thinwire.pipeline.drop_in.stream import EXACT, Decoded, Settings, StreamSender, check_size
from thinwire.pipeline.drop_in.warnings import Warnings
from thinwire.pipeline.tensors import compute_on_host, is_compressible, is_mask, to_host
from thinwire.schemes import Value
from thinwire.schemes.base import RAW
from thinwire.utils.internal import Internal, internal

_LACKS_SAMPLES = (
    "%s sends activations in more bits and caches nothing, because it has not seen the model's "
    "input; in a loop of your own, call links.see(inputs) on the first stage for each micro-batch"
)
_LOOKS_LIKE_A_MASK = (
    "a tensor of shape %s is sent uncompressed whenever it has the values of an attention mask or "
    "of positions: very few different ones, very negative ones, or only whole numbers"
)
_READS_PADDING = (
    "a gradient is not zero beyond the lengths that were given to see(), where the activations "
    "have arrived as zeros; if the loss or a decoder reads these positions, leave lengths out"
)
_NAMES = {Direction.FORWARD: "forward", Direction.BACKWARD: "backward", Direction.CONTROL: "exact"}


class LinkCoder:
    """Codes the messages of a rank. Several threads may do so, each for links of its own.

    ``cuts`` describes where the model is cut. ``overhead`` is the number of bytes that the
    transport adds to a message. All edges to the ``spared`` peers are off.
    """

    def __init__(
        self,
        plans: Plans,
        ram: int,
        seed: int,
        cuts: str = "",
        overhead: int = 0,
        spared: Collection[int] = (),
    ) -> None:
        check_seed(seed)
        if type(ram) is not int or ram < 0:
            raise ValueError(f"ram={ram!r} is not a number of bytes, such as 2**30")
        self.buffers: Internal[Buffers] = Buffers()
        settings = Settings(overhead, seed, ram, self.buffers)
        self.edges: Internal[Edges] = Edges(plans, settings, cuts, spared)
        # The first stage finds out what any of the edges needs.
        schemes = [EXACT, *list_forward_schemes(plans.usual)]
        neediest = max(schemes, key=lambda one: (len(one.required_context), one.needs_keys))
        self.identifier: Internal[Identifier] = Identifier(neediest)
        self.is_lossless: Internal[bool] = all(one in (EXACT, Value(RAW)) for one in schemes)
        self.origins: Internal[Origins] = Origins()
        self.lessons: Internal[Lessons] = Lessons()
        self._cache_warning = CacheWarning("ram=0")
        self.warnings: Internal[Warnings] = Warnings()

    @internal
    def encode(self, x: Tensor, peer: int, label: Label) -> bytes:
        """Return the frame of a tensor. One that does not suit its stream is sent exactly."""
        start = time.perf_counter()
        with compute_on_host():
            x = x if Flag.ANNOUNCED in label.flags else to_host(x)
            label = self._complete_label(x, peer, label)
            sender = self.edges.get_sender(peer, name_carrying_stream(label.stream, label.flags))
            if Flag.ANNOUNCED in label.flags:
                return sender.build_announcement(x, label)
            data = sender.build_frame(x, self._check_answer(x, label))
        sender.timers.encode_s += time.perf_counter() - start
        self.edges.check_streams()
        if Flag.TRAINING in label.flags and label.stream.direction == Direction.FORWARD:
            self._check_cache(sender, label.stream.number)
        return data

    def _complete_label(self, x: Tensor, peer: int, label: Label) -> Label:
        """Add what follows from the tensor's values, and from the scheme."""
        is_forward = label.stream.direction == Direction.FORWARD
        is_exact = label.stream.is_exact or not is_compressible(x)
        if is_forward and not is_exact and Flag.ANNOUNCED not in label.flags and is_mask(x):
            self.warnings.log_once(_LOOKS_LIKE_A_MASK, list(x.shape))
            is_exact = True
        if is_exact:  # These leave no trace in the state, as they also cross in evaluation.
            if is_forward and label.stream.number == 0:  # It still begins its micro-batch.
                label = label.add_flags(Flag.FIRST)
            return label._replace(stream=Stream(Direction.CONTROL, label.stream.edge))
        if not label.is_training:
            return label
        label = label.add_flags(Flag.AWAITS_GRADIENT) if is_forward else label
        if Flag.ANNOUNCED in label.flags:
            return label
        scheme = self.edges.get_sender(peer, label.stream).scheme
        if is_forward and label.samples is None and needs_samples(scheme):
            self.warnings.log_once(_LACKS_SAMPLES, scheme)
            return label
        return label.add_flags(Flag.TRAINING)

    def _check_answer(self, x: Tensor, label: Label) -> Label:
        """Return the label of a gradient with an activation whose layout suits it, or none."""
        answers = label.answers
        # With tensor parallelism, a gradient may be sharded otherwise than its activation.
        if answers is None or not answers.fits(x):
            return label._replace(answers=None)
        layout = answers.layout.cover(x)
        if layout is answers.layout:
            return label
        self.warnings.log_once(_READS_PADDING)
        covered = dataclasses.replace(answers, layout=layout)
        return label._replace(answers=covered) if label.is_guessed else label

    def _check_cache(self, sender: StreamSender, number: int) -> None:
        store = sender.states[number].store
        if store is None:
            return
        # If an earlier link's cache is as large, its sender warns for all ranks.
        if all(other.nbytes < store.nbytes for other in self.edges.list_stores(sender.edge)):
            self._cache_warning.check(sender.scheme, [store])

    @internal
    def decode(
        self, place: Place, sections: list[Section], peer: int, into: Tensor | None
    ) -> Decoded:
        """Decode a frame for ``deliver``, ``into`` its receiver's tensor if that is known.

        Raises ValueError if the frame is invalid, or does not fit ``into``.
        """
        start = time.perf_counter()
        receiver = self.edges.get_receiver(peer, name_carrying_stream(*read_place(place)))
        with compute_on_host():
            decoded = receiver.read_frame(place, sections, into)
        receiver.timers.decode_s += time.perf_counter() - start
        self.edges.check_streams()
        return decoded

    @internal
    def deliver(self, decoded: Decoded, peer: int, into: Tensor) -> Arrival:
        """Hand a tensor to the caller, in its thread. Raises ValueError if it does not fit."""
        arrival, values, lesson = decoded
        check_size(arrival, into)
        if values is not None:
            into.data.copy_(values.view(into.shape))  # As in torch, autograd sees no change.
            self.buffers.release(values)
        if lesson is not None:
            self.lessons.add(lesson)
        self.origins.add(into, peer, arrival)
        return arrival

    @internal
    def end_step(self) -> None:
        """Let the senders learn from the gradients that were delivered."""
        self.finish_encoding()
        with compute_on_host():
            self.lessons.teach()

    @internal
    def finish_encoding(self) -> None:
        """Wait until no thread encodes."""

    def report(self) -> dict[str, float]:
        """Return what this rank has sent since the links were created, and what that has cost.

        Evaluation is included. Of a tensor that travels with torch's own operations, only the small
        message that announces it is counted.

        Returns:
            A flat dictionary of numbers. ``sent_bytes`` counts all messages and their headers, and
            ``uncompressed_bytes`` the same tensors as PyTorch would send them. Of the bytes sent,
            ``forward_bytes`` are activations, ``backward_bytes`` their gradients, and
            ``exact_bytes`` all other tensors, which arrive unchanged. ``rows`` is the number of
            rows that were sent in training by a scheme with a cache, and ``revisits`` the number
            of those that were found in it. ``cache_bytes`` is the present size of this rank's
            caches.

            ``coding_seconds`` is the time that encoding and decoding have taken, in any thread.
            ``waiting_seconds`` is the time for which the caller has waited for messages, be it for
            the other rank, the network or a codec. This rank's links also have keys of their own,
            with their direction and edge, such as ``forward_0_coding_seconds`` and
            ``backward_0_waiting_seconds``. A link's sender has ``forward_0_error`` too, which is
            the norm of the error over that of the tensor. It is measured in every 64th message.
        """
        self.finish_encoding()
        totals: collections.Counter[str] = collections.Counter()
        costs: dict[str, float] = collections.defaultdict(float)
        for peer, link in self.edges.iter_links():
            name = "exact" if self.edges.is_off(peer, link.edge) else _NAMES[link.direction]
            is_used = name != "exact" and link.timers != Timers()
            prefixes = ["", f"{name}_{link.edge}_"] if is_used else [""]
            for prefix in prefixes:
                costs[f"{prefix}coding_seconds"] += link.timers.encode_s + link.timers.decode_s
                costs[f"{prefix}waiting_seconds"] += link.timers.wait_s
            if isinstance(link, StreamSender):
                totals.update(link.totals)
                totals[f"{name}_bytes"] += link.totals["sent_bytes"]
                if is_used and link.error is not None:
                    costs[f"{name}_{link.edge}_error"] = link.error
        totals["cache_bytes"] = sum(store.nbytes for store in self.edges.list_stores())
        sizes = [f"{name}_bytes" for name in ("sent", "uncompressed", *_NAMES.values(), "cache")]
        counts = {key: totals[key] for key in (*sizes, "rows", "revisits")}
        return {**counts, "coding_seconds": 0.0, "waiting_seconds": 0.0, **costs}

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of this rank's caches and counts of messages. Call it between two steps.

        Returns:
            A dictionary whose only key names the global rank, so that the states of all ranks can
            be in one checkpoint of ``torch.distributed.checkpoint``. ``torch.save`` accepts it too.
        """
        self.end_step()
        # A checkpoint treats a tuple as one value. Tensors would have to have their sizes already
        # before they are loaded.
        with compute_on_host():
            return {name_rank(): self.edges.save()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore this rank's state. All ranks must load theirs, from the same checkpoint.

        If the state was saved with another forward scheme, a larger ``ram``, or other stages or
        ranks, a warning says so, and all samples begin with a first visit. The default scheme
        keeps its state when its bits change.

        Args:
            state: The result of ``state_dict`` on the same rank.

        Raises:
            ValueError: If ``state`` is not such a result. Nothing has changed.
        """
        self.end_step()
        try:
            with compute_on_host():
                self.edges.load(state[name_rank()])
        except (AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
            raise ValueError(
                f"this is not a state of the links of {name_rank()}: {error!r}"
            ) from error

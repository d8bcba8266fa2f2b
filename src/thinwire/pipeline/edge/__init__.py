"""The two directions of an edge, as one stage sees them. Every compressed pipeline runs on this.

An edge connects two stages by two directed links. Each stage encodes for one and decodes from the
other. The classes here own the schemes and their states, what one direction needs to know of the
other, the coding threads and the counters. They know nothing of frames. Subclasses add those: in
``link/`` for the planned steps of ``Pipeline``, and in ``drop_in/`` for single messages.
"""

from __future__ import annotations

from typing import Generic, TypeVar

from thinwire.frame import Direction
from thinwire.pipeline.edge.coder import Coder
from thinwire.pipeline.edge.decoder import Decoder
from thinwire.pipeline.edge.encoder import Encoder
from thinwire.schemes import Scheme
from thinwire.schemes.mask import MaskEnd

__all__ = ["Coder", "Decoder", "Edge", "Encoder"]

Outgoing = TypeVar("Outgoing", bound=Encoder)
Incoming = TypeVar("Incoming", bound=Decoder)


class Edge(Generic[Outgoing, Incoming]):
    """One stage's end of an edge, which sends on one link and receives on the other."""

    def __init__(self, outgoing: Outgoing, incoming: Incoming) -> None:
        self.outgoing = outgoing
        self.incoming = incoming
        self.links: tuple[Outgoing, Incoming] = outgoing, incoming
        #: The other end, if it is in this process.
        self.peer: Edge[Outgoing, Incoming] | None = None
        incoming.codec_lock = outgoing.codec_lock
        # Activations that arrive decide how their gradients are encoded, and gradients that arrive
        # teach the sender of the activations.
        incoming.listener = outgoing.observe
        self.share_states()

    def share_states(self) -> None:
        """Give the backward link what was sent forward, if both of its ends need that."""
        forward: Coder = self.outgoing
        backward: Coder = self.incoming
        if forward.direction == Direction.BACKWARD:
            forward, backward = backward, forward
        for index, state in backward.states.items():
            if isinstance(state, MaskEnd):
                forward.states[index].supports = state.masks
            is_predicted = backward.scheme.by_activations and forward.scheme.provides_activations
            if is_predicted and state.reads_activations:
                state.activations = forward.states[index]
                forward.states[index].keeps = True

    def set_schemes(self, forward: Scheme, backward: Scheme) -> None:
        """Change the schemes, from the next step on; see ``Coder.set_scheme``."""
        for link in self.links:
            link.set_scheme(forward if link.direction == Direction.FORWARD else backward)
        self.outgoing.counters.codec = str(self.outgoing.scheme)
        self.share_states()

"""The framing of ``Pipeline``: links whose ends know the plan of each step before it begins.

A stage has an ``EdgeEnd`` for each neighbour on another endpoint. All tensors of a micro-batch
travel in one frame, for which a receive of the right size is waiting.
"""

from __future__ import annotations

from thinwire.pipeline.edge import Edge
from thinwire.pipeline.link.link_state import Names
from thinwire.pipeline.link.receiver import LinkReceiver
from thinwire.pipeline.link.sender import LinkSender

__all__ = ["EdgeEnd", "LinkReceiver", "LinkSender", "Names"]

EdgeEnd = Edge[LinkSender, LinkReceiver]

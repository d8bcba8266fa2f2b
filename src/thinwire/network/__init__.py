"""Transports, which carry bytes between endpoints, and the network interfaces that they use."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from thinwire.utils import lazy_imports

if TYPE_CHECKING:
    from thinwire.network.emulate import EmulatedTransport as EmulatedTransport
    from thinwire.network.gloo import GlooTransport as GlooTransport
    from thinwire.network.memory import MemoryTransport as MemoryTransport
    from thinwire.network.transport import Handle as Handle
    from thinwire.network.transport import Message as Message
    from thinwire.network.transport import Transport as Transport
    from thinwire.network.transport import TransportError as TransportError

_HOMES = lazy_imports.read_homes(__file__)


if not TYPE_CHECKING:  # it would make every unknown name pass
    __all__ = sorted(_HOMES)  # noqa: PLE0605

    def __getattr__(name: str) -> Any:
        """Import a name when it is first used: ``interfaces`` does not need torch."""
        if name not in __all__:
            raise AttributeError(f"module 'thinwire.network' has no attribute {name!r}")
        value = globals()[name] = getattr(importlib.import_module(_HOMES[name]), name)
        return value

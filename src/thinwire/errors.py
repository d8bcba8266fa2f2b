"""The exceptions that thinwire raises for a reason its user can act on."""

from __future__ import annotations


class SpecError(ValueError):
    """A codec, scheme or plan string that cannot be read; the text names the nearest match."""


class FrameError(ValueError):
    """Bytes that are no intact frame of this version for this place."""


class NonFiniteError(ValueError):
    """A NaN, an infinity, or a value that the codec's format cannot hold."""


class LinkError(RuntimeError):
    """A message that did not arrive, or arrived wrong; names stage, rank and micro-batch."""


class EngineError(RuntimeError):
    """This torch's pipelining engine is not one that our pipelines are written for."""


class PeerAborted(LinkError):
    """Another stage gave up; the text is that stage's own reason.

    ``kind`` is the class name of the exception that was raised there.
    """

    def __init__(self, message: str, kind: str = "LinkError") -> None:
        super().__init__(message)
        self.kind = kind


class DataError(ValueError):
    """A file that the user can correct, or a choice to be made about it; the text is one line."""


def reason_of(error: BaseException, rank: int) -> tuple[str, str]:
    """Return (kind, text) of an error for the other ranks: ours unchanged, others by their first
    cause."""
    if isinstance(error, PeerAborted):
        return error.kind, str(error)
    if isinstance(error, LinkError | NonFiniteError):
        return type(error).__name__, str(error)
    first = error
    while first.__cause__ is not None:
        first = first.__cause__
    kind = type(first).__name__
    return kind, f"a stage of rank {rank} failed with {kind}: {' '.join(str(first).split())}"

"""The exceptions that thinwire raises for a reason its user can act on."""

from __future__ import annotations


class SpecError(ValueError):
    """Raised when the spec string of a codec, a scheme or a plan is invalid.

    For an unknown name or option, the message suggests the nearest match.
    """


class FrameError(ValueError):
    """Raised when bytes are not an intact frame of this version of the wire format.

    It is also raised for a frame that belongs to another run, step, micro-batch, edge or direction.
    """


class NonFiniteError(ValueError):
    """Raised for a NaN, an infinity, or a value that the codec's format cannot represent."""


class LinkError(RuntimeError):
    """Raised when a message does not arrive, or arrives invalid.

    The error message names the stage, the rank and the micro-batch.
    """


class EngineError(RuntimeError):
    """Raised when the pipelining engine of the installed PyTorch release is not supported."""


class PeerAborted(LinkError):
    """Raised when another stage has failed.

    Args:
        message: The reason that the failed stage gave.
        kind: The class name of the exception that was raised there. It is available as the
            attribute ``kind``.
    """

    def __init__(self, message: str, kind: str = "LinkError") -> None:
        super().__init__(message)
        self.kind = kind


class DataError(ValueError):
    """A file that the user can correct, or a choice to be made about it; the text is one line."""


def is_caused_by(error: BaseException | None, kind: type[BaseException]) -> bool:
    """Return whether ``error`` is of this kind, or was raised while such an error was handled."""
    while error is not None and not isinstance(error, kind):
        error = error.__context__
    return error is not None


def get_reason(error: BaseException, rank: int) -> tuple[str, str]:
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

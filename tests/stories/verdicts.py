"""The ways in which a part of a story ends early."""

_MAX_SHOWN = 600  # characters of each thing that was seen


class BrokenClaimError(Exception):
    """Raised if the product has not kept a promise."""


class RefusedError(Exception):
    """Raised if a command has refused to begin, in one line and with exit code 2."""


def expect(holds, claim, *seen):
    """Raise BrokenClaimError with what was ``seen``, unless the claim holds."""
    if not holds:
        details = "; ".join(str(thing)[:_MAX_SHOWN] for thing in seen)
        raise BrokenClaimError(f"{claim}: {details}")

"""The limits on data. They are above what users bring, and docs/guides/data.md lists them."""

from __future__ import annotations

from thinwire.utils.errors import DataError

MOST_COLUMNS = 20_000
LONGEST_ROW = 1 << 27  # characters of a line of a table, or of a JSON value
MOST_LEVELS = 200  # of lists and objects in a message; near 500, Python's stack runs out
MOST_IN_MEMORY = 10**9  # characters of records that are not stored on disk
MOST_STORED = 500 * 10**9  # bytes of unpacked files
MOST_IMAGE_PIXELS = 120_000_000  # of an image in a chat; a small file may claim any number
MOST_IMAGE_BYTES = 500_000_000


def check_columns(name: str, count: int) -> None:
    """Raise DataError if the table ``name`` has too many columns."""
    if count > MOST_COLUMNS:
        raise DataError(
            f"{name} has more than {MOST_COLUMNS:,} columns; save only those that are trained on"
        )


def too_long(where: str) -> DataError:
    """Return the error for a row that is longer than ``LONGEST_ROW``."""
    return DataError(
        f"{where} has more than {LONGEST_ROW:,} characters; save one record on each line"
    )

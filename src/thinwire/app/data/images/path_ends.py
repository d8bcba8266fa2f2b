"""Checks the images that were found only by the ends of their paths, and tells the user of them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

from thinwire.app.data import places
from thinwire.app.data.images import chat_files
from thinwire.app.data.record import ImageFile, Record
from thinwire.app.data.unusable import Fault
from thinwire.utils.console.words import counted, printable


def find_clashes(records: Sequence[Record], guessed: Collection[ImageFile]) -> dict[int, Fault]:
    """Return a fault, by its index, for each record with a guessed file that another path names.

    The file may then be the image of the other path, which would be trained on unnoticed.
    """
    names = defaultdict[str, dict[tuple[str, ...], str]](dict)  # of each file, by their parts
    for record in records:
        for image in record.images:
            spellings = names[places.make_absolute(image.path)]
            spellings.setdefault(chat_files.split_path(image.name), image.name)
    faults = {}
    for index, record in enumerate(records):
        for image in filter(guessed.__contains__, record.images):
            spellings = names[places.make_absolute(image.path)]
            parts = chat_files.split_path(image.name)
            other = next((name for key, name in spellings.items() if key != parts), None)
            if other is not None:
                reason = printable(
                    f"the image {image.name} is missing, and {image.path} may be the image "
                    f"{other}; write the path from the data's folder"
                )
                faults[index] = Fault.of_row(record.path, record.place, reason, "an unclear path")
    return faults


def describe_guesses(records: Iterable[Record], guessed: Collection[ImageFile]) -> list[str]:
    """Return a note on the guessed files that the records show, if there are any."""
    images = [image for record in records for image in record.images if image in guessed]
    if not images:
        return []
    first = images[0]
    count = counted(len({image.path for image in images}), "image")
    note = (
        f"only the end of the path was found for {count}; {first.name} in {first.where} is read "
        f"from {first.path}"
    )
    return [printable(note)]

"""Read a YAML file, and take its settings out one by one, so that none is lost unnamed."""

from __future__ import annotations

import contextlib
import dataclasses
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

from thinwire.app.config import spelling
from thinwire.app.config.config import ConfigError
from thinwire.app.config.foreign import notes
from thinwire.utils.console.words import one_line

_MOST_BYTES = 1 << 20
_VALUE_BYTES = 50  # Each value counts as so many beside its text, since PyYAML is slow.
_MOST_ITEMS = 1000
_LARGEST = 2**63


def read(path: Path) -> dict[str, Any]:
    """Return the settings in a YAML file. Raises ConfigError."""
    try:
        import yaml
    except ImportError:
        raise ConfigError(f"{path} needs PyYAML; pip install 'thinwire[models]'") from None
    try:
        text = spelling.read_text(path)
        _check_size(text)
        content = yaml.safe_load(text)
    except OSError as error:
        raise ConfigError(f"can't read the config file {path}: {error.strerror}") from None
    except Exception as error:  # noqa: BLE001  PyYAML raises any kind for a value such as !!bool x.
        raise ConfigError(f"{path} is not valid YAML: {one_line(error)[:300]}") from None
    if not isinstance(content, dict):
        raise ConfigError(f"{path} has no settings, as base_model: NAME")
    if content.get("max_length", 0) is None:  # as long as the model takes
        content["max_length"] = 0
    return _drop_empty(content)


def _check_size(text: str) -> None:
    """Raise ValueError for YAML that is too large once each alias is replaced by its value."""
    import yaml

    if len(text) > _MOST_BYTES:
        raise ValueError("it is larger than 1 MB")
    size = 0
    anchor_sizes: dict[str | None, int] = {}
    starts = []  # the anchor of each open list or mapping, and the size before it
    for event in yaml.parse(text, yaml.SafeLoader):
        size += _VALUE_BYTES
        if isinstance(event, yaml.AliasEvent):
            size += anchor_sizes.get(event.anchor, 0)
        elif isinstance(event, yaml.ScalarEvent):
            size += len(event.value)
            anchor_sizes[event.anchor] = len(event.value)
            if re.match(rf"[-+]?\d[\w:]{{{spelling.MAX_DIGITS}}}", event.value):
                raise ValueError("it has too long a number")
        elif isinstance(event, yaml.CollectionStartEvent):
            starts.append((event.anchor, size))
            anchor_sizes[event.anchor] = _MOST_BYTES  # A value that contains itself is endless.
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, start = starts.pop()
            anchor_sizes[anchor] = size - start
        if len(starts) > spelling.MAX_DEPTH:
            raise ValueError("it is nested too deep")
        if size > _MOST_BYTES:
            raise ValueError("it has too many values, counting those of its aliases")


def _drop_empty(mapping: dict[Any, Any]) -> dict[str, Any]:
    return {str(name): value for name, value in mapping.items() if value not in (None, "", [], {})}


@dataclass
class Section:
    """A mapping in the file. All sections of a file share ``values`` and ``left``.

    The methods that return a setting remove it from ``rest``, and raise ConfigError if it has the
    wrong type.
    """

    path: Path
    is_axolotl: bool
    rest: dict[str, Any]  # the settings that have not been taken yet
    prefix: str = ""  # of their names in messages
    values: dict[str, Any] = field(default_factory=dict)  # the converted settings
    left: list[str] = field(default_factory=list)  # a line on each setting that is not followed

    def find_name(self, *names: str) -> str:
        """Return the first name that is set, of several spellings, or else the very first."""
        return next((name for name in names if name in self.rest), names[0])

    def take_text(self, name: str, default: str = "") -> str:
        """Take a text; a whole number counts as one, since a revision may look like it."""
        value = self.rest.pop(name, default)
        is_digits = type(value) is int and abs(value) < 10**40
        if not is_digits and not (isinstance(value, str) and _is_unicode(value)):
            self.refuse(name, value, "is not text")
        return str(value)

    def take_texts(self, name: str) -> list[str]:
        """Take a list of texts, or a single one."""
        if not isinstance(self.rest.get(name, []), list):
            return [self.take_text(name)]
        items = self.rest.pop(name, [])
        if len(items) > _MOST_ITEMS or not all(
            isinstance(item, str) and len(item) < 4096 and _is_unicode(item) for item in items
        ):
            self.refuse(name, items, "is not a list of names")
        return list(items)

    def take_number(self, name: str, default: float = 0.0) -> float:
        """Take a number; YAML reads ``2e-4`` as a text."""
        value = self.rest.pop(name, default)
        with contextlib.suppress(TypeError, ValueError, OverflowError):
            if not isinstance(value, bool) and abs(float(value)) < _LARGEST:
                return value if isinstance(value, int) else float(value)
        return self.refuse(name, value, "is not a number")

    def take_int(self, name: str, default: int = 0) -> int:
        """Take a whole number."""
        if (value := self.take_number(name, default)) % 1:
            self.refuse(name, value, "is not a whole number")
        return int(value)

    def take_flag(self, name: str, default: bool = False) -> bool:
        """Take true or false."""
        value = self.rest.pop(name, default)
        word = value.lower() if isinstance(value, str) else value
        if word not in (True, False, "true", "false"):
            self.refuse(name, value, "is neither true nor false")
        return word in (True, "true")

    def take_section(self, name: str) -> Section:
        """Take a mapping, which the caller closes."""
        return self._make_inner(name, self.rest.pop(name, {}))

    def take_sections(self, name: str) -> list[Section]:
        """Take a list of mappings, which the caller closes."""
        entries = self.rest.pop(name, [])
        if not isinstance(entries, list) or len(entries) > _MOST_ITEMS:
            self.refuse(name, entries, "is not a list of data sets, each entry with a path")
        return [self._make_inner(f"{name}[{place}]", entry) for place, entry in enumerate(entries)]

    def _make_inner(self, name: str, content: Any) -> Section:
        if not isinstance(content, dict) or len(content) > _MOST_ITEMS:
            self.refuse(name, content, "is not a mapping of names to values")
        return dataclasses.replace(self, rest=_drop_empty(content), prefix=f"{self.prefix}{name}.")

    def warn(self, name: str, value: Any, instead: str) -> None:
        """Name a setting that changes the result, and say what happens instead."""
        self.left.append(notes.format_line(self.prefix + name, value) + notes.INSTEAD + instead)

    def note_unused(self, name: str, value: Any) -> None:
        """Name a setting that the file's own tool does not follow either."""
        self.left.append(notes.format_line(self.prefix + name, value) + notes.UNUSED)

    def drop(self, *names: str, instead: str = "") -> None:
        """Take settings, and name those that are on: as changing the result if ``instead`` says
        how, else as unused."""
        for name in names:
            if (value := self.rest.pop(name, False)) is False:
                continue
            if instead:
                self.warn(name, value, instead)
            else:
                self.note_unused(name, value)

    def refuse(self, name: str, value: Any, why: str) -> NoReturn:
        """Raise ConfigError for a setting."""
        raise ConfigError(f"{self.path}: {notes.format_line(self.prefix + name, value)} {why}")

    def close(self) -> None:
        """Name the settings that have not been taken, unless they are off."""
        for name, value in self.rest.items():
            if value is not False:
                self.left.append(notes.format_line(self.prefix + name, value))


def _is_unicode(text: str) -> bool:
    """Return whether a text can be written; YAML's escapes can make lone surrogates."""
    return not any("\ud800" <= letter <= "\udfff" for letter in text)

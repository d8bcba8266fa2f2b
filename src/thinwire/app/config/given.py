"""What the user has written, apart from all that thinwire chooses."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any


@dataclasses.dataclass(frozen=True)
class Given(Mapping[str, Any]):
    """The settings that the user has written, by their dotted names. ``run.json`` stores them.

    No choice of thinwire is ever added. Only a later command of the user adds or withdraws some.

    Attributes:
        settings: Those of the command line and of its file, and of the run's earlier commands.
        typed: The names of those on the present command line.
        arrange: The value of ``--arrange``.
    """

    settings: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    typed: Sequence[str] = ()
    arrange: str = "none"

    def __getitem__(self, name: str) -> Any:
        return self.settings[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.settings)

    def __len__(self) -> int:
        return len(self.settings)

    def add(self, typed: Mapping[str, Any]) -> Given:
        """Return these settings with those of a command line, which replace them."""
        return Given({**self, **typed}, sorted({*self.typed, *typed}), self.arrange)

    def select_typed(self) -> Given:
        """Return only the settings of the present command line."""
        return self.drop({*self} - {*self.typed})

    def drop(self, names: Collection[str]) -> Given:
        """Return these settings without some."""
        settings = {name: value for name, value in self.items() if name not in names}
        return dataclasses.replace(self, settings=settings)

"""The pairs of this machine, each in a file of the user's configuration."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import json
import os
import re
import secrets
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from thinwire.app.config.address import parse
from thinwire.app.launch.pairing import options
from thinwire.network.tls.key import Key
from thinwire.network.tls.tickets import derive
from thinwire.utils.config_folder import find_config_folder
from thinwire.utils.console import wrapping
from thinwire.utils.console.errors import ConfigError, blame
from thinwire.utils.disk import write_atomically

MAX_PAIRS = 64
#: The values of ``Pair.consent``.
UNASKED, YES, NO = "unasked", "yes", "no"
_MAX_NAME = 64
_load_key = functools.lru_cache(MAX_PAIRS)(Key)  # Making a certificate takes milliseconds.


@dataclasses.dataclass(frozen=True)
class Pair:
    """What this machine knows of another one, with which it is paired.

    Attributes:
        id: The name of the pair's file.
        name: The name of the other machine.
        stays: Whether this machine is the one that stays, and works for the other.
        secret: The text of the pair's key.
        address: The address that the staying machine dials, as it is typed.
        time: When the machines were paired, in seconds since 1970.
        first_key: On the staying machine, ``Key.run`` of the key with which it was paired.
        work_folder: On the staying machine, the folder in which jobs run.
        meeting: On the other machine, the ``listen`` and ``address`` at which they have met, or
            the ``via`` and ``token`` of their relay.
        options: On the staying machine, the values of each option that its owner has typed.
        shown: On the other machine, the address that its last command with this pair has shown.
        consent: On the other machine, whether its user lets all runs use the staying one.
    """

    id: str
    name: str
    stays: bool
    secret: str = dataclasses.field(repr=False)
    address: str
    time: float
    first_key: str = ""
    work_folder: str = ""
    meeting: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False)
    options: Mapping[str, Sequence[str]] = dataclasses.field(default_factory=dict)
    shown: str = ""
    consent: str = UNASKED

    @property
    def is_confirmed(self) -> bool:
        return self.consent == YES

    @property
    def path(self) -> Path:
        return get_folder() / f"{self.id}.json"

    @property
    def key(self) -> Key:
        return _load_key(self.secret)


def get_folder() -> Path:
    """Return the folder of this user's pairs."""
    return find_config_folder() / "pairs"


def clean_name(text: object) -> str:
    """Return a name that another machine has sent as one word, which a file may have as well."""
    return re.sub(r"[^\w.-]+", "-", str(text)[:_MAX_NAME]).strip("-.") or "machine"


def choose_name(host: str, others: Iterable[Pair]) -> str:
    """Return the name of a machine, with a number if one of the ``others`` has it already."""
    taken = {pair.name.lower() for pair in others}
    numbered = (f"{host}-{number}" for number in itertools.count(2))
    return next(name for name in itertools.chain([host], numbered) if name.lower() not in taken)


def list_pairs() -> list[Pair]:
    """Return all pairs, the newest first. A damaged one is named, and left out."""
    pairs = []
    with contextlib.suppress(OSError, RuntimeError):  # The latter says that there is no home.
        for path in get_folder().glob("*.json"):
            try:
                pairs.append(_read_pair(path))
            except (OSError, ValueError, TypeError, RecursionError):
                _note_damage(path)
    return _number_pairs(sorted(pairs, key=lambda pair: pair.time))[::-1]


@functools.cache  # A command reads the pairs again and again.
def _note_damage(path: Path) -> None:
    wrapping.to_stderr(f"thinwire: note: {path} can't be read; delete it")


def list_staying() -> list[Pair]:
    """Return the pairs whose other machine stays for this one, the newest first."""
    return [pair for pair in list_pairs() if not pair.stays]


def list_served() -> list[Pair]:
    """Return the pairs for whose other machine this one stays, the newest first."""
    return [pair for pair in list_pairs() if pair.stays]


def reload_pair(pair: Pair) -> Pair | None:
    """Return a pair as its file has it now, or None if it has been revoked."""
    try:
        return dataclasses.replace(_read_pair(pair.path), name=pair.name)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, TypeError, RecursionError):
        return pair


def reload_same_pair(pair: Pair) -> Pair | None:
    """Like ``reload_pair``, but also return None if a new pair has taken its id."""
    stored = reload_pair(pair)
    return stored if stored is not None and stored.secret == pair.secret else None


def _read_pair(path: Path) -> Pair:
    pair = _migrate_consent(msgspec.convert(json.loads(path.read_bytes()), Pair))
    parse(pair.address, may_be_here=True)
    _load_key(pair.secret)
    options.read_limits(pair.options)
    if not 0 <= pair.time < 1 << 33:
        raise ValueError("its time is no date")
    return dataclasses.replace(pair, id=path.stem)


def _migrate_consent(pair: Pair) -> Pair:
    """Count the consent that 3d215059 has stored as ``implied`` as not given."""
    if pair.stays or pair.consent in (YES, NO):
        return pair
    return dataclasses.replace(pair, consent=UNASKED)


def _number_pairs(pairs: Iterable[Pair]) -> list[Pair]:
    """Number equal names, which 2b6fd98b has stored for the machines that this one stays for."""
    named: list[Pair] = []
    for pair in pairs:
        name = choose_name(pair.name, (other for other in named if other.stays == pair.stays))
        named.append(dataclasses.replace(pair, name=name))
    return named


def save_pair(pair: Pair) -> None:
    """Store a pair in place of an earlier one with its id. Raises ConfigError."""
    _write_private(pair.path, json.dumps(dataclasses.asdict(pair), indent=2))


def update_pair(pair: Pair, **changes: Any) -> Pair:
    """Store and return a changed pair. A revoked one stays deleted. Raises ConfigError."""
    stored = reload_pair(pair)
    changed = dataclasses.replace(stored or pair, **changes)
    if stored is not None and changed != stored:
        save_pair(changed)
    return changed


def revoke_pairs(name: str) -> list[Pair]:
    """Delete the pairs with the machine of this name, and return them. Raises ConfigError."""
    pairs = list_pairs()
    revoked = [pair for pair in pairs if pair.name.lower() == name.lower()]
    if not revoked:
        raise ConfigError(format_unknown(name, pairs))
    for pair in revoked:
        with blame(f"can't delete {pair.path}", OSError):
            pair.path.unlink(missing_ok=True)
    return revoked


def format_unknown(name: str, pairs: list[Pair]) -> str:
    """Return the error for a name that is not among these pairs."""
    known = ", ".join(dict.fromkeys(pair.name for pair in pairs)) or "none"
    return f"no machine named '{name}' is paired with this one (paired: {known})"


def find_machine_id() -> str:
    """Return the id by which others know this machine, or "" if it has never stayed for one."""
    with contextlib.suppress(OSError, ValueError, RuntimeError):
        return (get_folder() / "machine-id").read_text("ascii").strip()
    return ""


def load_machine_id() -> str:
    """Return the result of ``find_machine_id``, after making one if needed. Raises ConfigError."""
    machine_id = find_machine_id()
    if not machine_id:
        machine_id = secrets.token_hex(8)
        _write_private(get_folder() / "machine-id", machine_id)
    return machine_id


def make_pair_id(machine_id: str) -> str:
    """Return the id that a staying machine's pair has on the other machine."""
    return f"with-{clean_name(machine_id)}"


def make_badge(pair_id: str, key: Key) -> str:
    """Return the text by which a machine names itself in one run, without revealing its id."""
    return derive(key.secret, pair_id.encode()).hex()


def note_shared_key(pair: Pair, key: Key) -> None:
    """Remember that the machine of a pair knows a run's key. Raises ConfigError."""
    _write_note(get_folder() / "shared-keys" / f"{key.run.hex()}.{pair.id}")


def list_revoked(key: Key) -> list[str]:
    """Return the ids of the revoked pairs whose machines know a run's key."""
    with contextlib.suppress(OSError, RuntimeError):
        folder = get_folder()
        notes = (folder / "shared-keys").glob(f"{key.run.hex()}.*")
        ids = [note.name.partition(".")[2] for note in notes]
        return [pair_id for pair_id in ids if not (folder / f"{pair_id}.json").exists()]
    return []


def is_key_revoked(key: Key) -> bool:
    """Return whether a machine whose pair has been revoked knows a run's key."""
    return bool(list_revoked(key))


def note_shared_run(pair: Pair, run_id: str) -> None:
    """Remember that the machine of a pair has been let into a run. Raises ConfigError."""
    _write_note(_locate_run_note(pair, run_id))


def has_shared_run(pair: Pair, run_id: str) -> bool:
    """Return whether the machine of a pair has been let into a run."""
    return os.path.exists(_locate_run_note(pair, run_id))  # noqa: PTH110  It raises no error.


def _locate_run_note(pair: Pair, run_id: str) -> Path:
    # Any machine can claim a name or an id, but not a pair's key.
    return get_folder() / "shared-runs" / f"{clean_name(run_id)}.{pair.key.run.hex()}"


def _write_note(path: Path) -> None:
    if not os.path.exists(path):  # noqa: PTH110  An idle machine asks twice a second.
        _write_private(path, "")


def _write_private(path: Path, text: str) -> None:
    """Write a file of the pairs' folder, which only this user can enter. Raises ConfigError."""
    with blame(f"can't write {path}", OSError):
        get_folder().mkdir(0o700, parents=True, exist_ok=True)
        path.parent.mkdir(0o700, exist_ok=True)
        write_atomically(path, f"{text}\n", is_private=True)

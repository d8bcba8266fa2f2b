"""Keeps a run's key, and what else its user has given to meet others, outside the run folder.

A run folder may be shared, so it holds no secret. It may also be a stranger's, so it is not trusted
with a key or a host. The file is named by the run's id, which a moved folder keeps.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from thinwire.app.config.address import is_here, parse
from thinwire.app.launch.pairing import pairs
from thinwire.app.runs import migration
from thinwire.app.runs.migration import RUN_FILE
from thinwire.app.runs.run_info import STAND_IN, RunInfo
from thinwire.utils.config_folder import find_config_folder
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.screen import notify
from thinwire.utils.console.words import shell_line
from thinwire.utils.disk import make_private_folder, write_atomically

_DAMAGE = (OSError, ValueError, LookupError, TypeError, RuntimeError)


@dataclasses.dataclass(frozen=True)
class KeptMeeting:
    """What this user keeps for a run.

    Attributes:
        key: The text of its key, or "".
        tokens: The token of each of its relays, by the result of ``normalize_address``.
        addresses: The addresses and relays at which this user has let it meet, in the same form.
    """

    key: str = dataclasses.field(default="", repr=False)
    tokens: Mapping[str, str] = dataclasses.field(default_factory=dict, repr=False)
    addresses: Sequence[str] = ()


def read_kept(folder: Path) -> KeptMeeting:
    """Return what is kept for the run in ``folder``, which is nothing if that is damaged."""
    with contextlib.suppress(*_DAMAGE):
        return msgspec.convert(json.loads(_locate_file(folder).read_bytes()), KeptMeeting)
    return KeptMeeting()


def keep_key(folder: Path, text: str) -> None:
    """Remember the key of the run in ``folder``."""
    _write_kept(folder, dataclasses.replace(read_kept(folder), key=text))


def keep_address(folder: Path, address: str | None, via: str | None, token: str) -> None:
    """Remember that the run in ``folder`` meets at an address, or at a relay with this token."""
    kept = read_kept(folder)
    addresses = {*kept.addresses, *map(normalize_address, filter(None, (address, via)))}
    tokens = {**kept.tokens, normalize_address(via): token} if via else kept.tokens
    _write_kept(folder, KeptMeeting(kept.key, tokens, sorted(addresses)))


def check_address(folder: Path, option: str, address: str) -> None:
    """Raise ConfigError if only a run folder says that the machines meet at another host.

    ``option`` is ``address`` or ``via``.
    """
    point = parse(address, f"{folder / RUN_FILE}: {option}", may_be_here=True)
    if normalize_address(address) in read_kept(folder).addresses:
        return
    paired = filter(None, (pair.meeting.get(option) for pair in pairs.list_staying()))
    if normalize_address(address) in map(normalize_address, paired):
        return
    with contextlib.suppress(ConfigError):  # An unknown name is not this machine's.
        if option == "address" and is_here(point.look_up("--address")):
            return
    raise ConfigError(
        f"{folder} meets the other machines through {point.typed}, and you are not known to have "
        f"chosen that; add {shell_line(f'--{option}', point.typed)} once, or name another"
    )


def remove_secrets(folder: Path) -> None:
    """Take any secret out of a run folder. The token of a relay is kept here instead."""

    def keep_token(relay: str, token: str) -> bool:
        kept = read_kept(folder)
        return _write_kept(folder, dataclasses.replace(kept, tokens={relay: token, **kept.tokens}))

    migration.remove_secrets(folder, keep_token)


def normalize_address(address: str) -> str:
    """Return one spelling of an address, in which the default port is written out."""
    point = parse(address, "--via", may_be_here=True)
    return f"{point.host.lower()}:{point.port}"


def _locate_file(folder: Path) -> Path:
    return (
        find_config_folder() / "runs" / f"{pairs.clean_name(RunInfo.read_if_any(folder).run)}.json"
    )


def _write_kept(folder: Path, kept: KeptMeeting) -> bool:
    """Write the file of a run unless it is up to date, and return whether it is so now."""
    if RunInfo.read_if_any(folder).run in ("", STAND_IN):
        return False
    if kept == read_kept(folder):  # The disk may be full.
        return True
    try:
        path = _locate_file(folder)
        make_private_folder(path.parent)
        write_atomically(path, json.dumps(dataclasses.asdict(kept), indent=2), is_private=True)
    except (OSError, RuntimeError) as error:  # The latter says that there is no home.
        notify(f"note: a later command will not know this run's key or relay ({error})")
        return False
    return True

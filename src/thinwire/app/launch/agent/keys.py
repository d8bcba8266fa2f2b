"""Finds the key of a run: one that is typed, one that is kept for it, or a new one."""

from __future__ import annotations

import getpass
import os
import sys
from pathlib import Path

from thinwire.app.launch.agent import kept_meeting
from thinwire.app.launch.agent.kept_meeting import normalize_address
from thinwire.app.launch.pairing import pairs
from thinwire.network.tls.key import KEY_VARIABLE, Key, is_weak
from thinwire.utils.console.errors import ConfigError
from thinwire.utils.console.screen import notify


def read_typed_key(text: str | None, reason: str = "") -> Key:
    """Return the key of ``--key`` or of the environment, or ask for one.

    Raises:
        ConfigError: That is no key. If there is none at all, the error begins with ``reason``.
    """
    text = text or os.environ.get(KEY_VARIABLE) or _prompt_for_key(reason)
    if reason and not text:
        raise ConfigError(f"{reason}; add the --key that a command there shows")
    return _parse_or_generate_key(text)


def read_optional_key() -> Key | None:
    """Ask for a key that the user may leave out. Raises ConfigError."""
    text = _prompt_for_key("if the machines are paired already, only press Enter")
    return _parse_or_generate_key(text) if text.strip() else None


def load_or_create_key(folder: Path | None) -> Key:
    """Return the key that the environment names, or that of the run in ``folder``, or a new one.

    The run keeps a new one.
    """
    key = None
    if os.environ.get(KEY_VARIABLE):
        key = _parse_or_generate_key(os.environ[KEY_VARIABLE])
        if is_weak(key.text):
            raise ConfigError(f"{KEY_VARIABLE} is easy to guess; leave it out to get a random key")
    elif folder is not None:
        try:
            key = Key(kept_meeting.read_kept(folder).key)
        except (OSError, ValueError):
            notify(f"note: you have no key for {folder} on this machine, so the run gets a new one")
    if key is not None and pairs.is_key_revoked(key):
        notify("note: a revoked machine knows its key, so the run gets a new one")
        key = None
    if key is None:
        key = _parse_or_generate_key(None)
        if folder is not None:
            kept_meeting.keep_key(folder, key.text)
    return key


def load_relay_token(folder: Path | None, via: str) -> str:
    """Return the token that the run in ``folder`` or a pair has kept for a relay, or else ""."""
    relay = normalize_address(via)
    tokens = {} if folder is None else kept_meeting.read_kept(folder).tokens
    meetings = (pair.meeting for pair in pairs.list_staying() if "via" in pair.meeting)
    paired = (m.get("token", "") for m in meetings if normalize_address(m["via"]) == relay)
    return tokens.get(relay) or next(paired, "")


def _prompt_for_key(remark: str) -> str:
    prompt = f"{remark[:1].upper()}{remark[1:]}. Paste the key: " if remark else "Paste the key: "
    try:
        return getpass.getpass(prompt) if sys.stdin.isatty() else input()
    except (EOFError, ValueError):
        return ""


def _parse_or_generate_key(text: str | None) -> Key:
    """Return the key with this text, or else a new one. Raises ConfigError."""
    try:
        return Key(text)
    except ValueError as error:
        raise ConfigError(f"--key: {error}") from None
    except OSError as error:
        raise ConfigError(f"can't write a temporary file: {error}") from None

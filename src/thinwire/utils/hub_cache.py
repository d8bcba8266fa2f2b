"""Gets a model's files from Hugging Face's cache, and asks the hub only for what that lacks.

A commit never changes, so its files, the list of them and the absence of a file hold for good.
Only a branch or a tag needs the hub. This module does not import torch, and raises the errors of
huggingface_hub.
"""

from __future__ import annotations

import contextlib
import functools
import json
import re
import uuid
from pathlib import Path
from typing import Any

from thinwire.utils.console import wrapping
from thinwire.utils.hub_file import HubFile, download_files, model_folder
from thinwire.utils.hub_requests import (
    RATE_LIMITED,
    Retries,
    ask_briefly,
    forget_failures,
    get_status,
    is_cdn_refusal,
    may_pass,
    raise_recent_failure,
    remember_failure,
)

_SHORT_TIMEOUT_S = 5  # of a request whose answer the cache can replace
#: The results of ``resolve_commit``, by the model's folder in the cache and the revision.
_COMMITS: dict[tuple[Path, str], str | None] = {}


def is_commit(revision: str | None) -> bool:
    """Return whether a revision is the whole hash of a commit."""
    return bool(re.fullmatch(r"[0-9a-f]{40}", revision or ""))


def resolve_commit(model: str, revision: str | None, refresh: bool = False) -> str | None:
    """Return the commit that a revision names, or None if neither the hub nor the cache knows it.

    A process asks the hub only once, unless ``refresh`` is set.
    """
    if refresh:
        forget_failures()
    if is_commit(revision):
        return revision
    try:
        key = model_folder(model), revision or "main"
    except (ImportError, ValueError):  # Loading the model says what is wrong.
        return None
    if refresh or key not in _COMMITS:
        _COMMITS[key] = _look_up_commit(model, revision or "main")
    return _COMMITS[key]


def _look_up_commit(model: str, revision: str) -> str | None:
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url

    ref = model_folder(model) / "refs" / revision
    cached = None
    with contextlib.suppress(OSError, ValueError):
        cached = ref.read_text("ascii")
    # Unlike the client's resolve_revision, this has a timeout, and works with a mirror of files.
    try:
        url = hf_hub_url(model, "config.json", revision=revision)
        ask = functools.partial(get_hf_file_metadata, url, timeout=constants.HF_HUB_ETAG_TIMEOUT)
        found = ask(timeout=_SHORT_TIMEOUT_S) if cached else ask_briefly(ask, is_needed=True)
        commit = found.commit_hash
    except Exception as error:  # noqa: BLE001  also what the client's HTTP library raises
        commit = _get_commit(error) if _is_missing(error) else None  # An adapter has no such file.
        if cached and may_pass(error):
            if get_status(error) != RATE_LIMITED:  # A file that is lacking is worth that wait.
                remember_failure(error)
            wrapping.to_stderr(
                f"note: the hub is not available, so the cached commit {cached[:8]} of {model} "
                "is used"
            )
    if commit is None or not is_commit(commit):
        return cached if is_commit(cached) else None
    if commit != cached and ".." not in revision:
        _remember(ref, commit)
    return commit


def is_cached(model: str, name: str, revision: str | None) -> bool:
    """Return whether the cache has a file of a model, without asking the hub."""
    return _find_cached(model, name, revision) is not None


def has_any_part(model: str, name: str, revision: str | None) -> bool:
    """Return whether the cache has a file of a model or ranges of it, without asking the hub."""
    known = _recall_file(model, name, revision)
    return is_cached(model, name, revision) or bool(known and known.ranges.list_pieces())


def _find_cached(model: str, name: str, revision: str | None) -> Path | None:
    from huggingface_hub import try_to_load_from_cache

    path = try_to_load_from_cache(model, name, revision=revision)
    return Path(path) if isinstance(path, str) else None


def find_lacking(
    model: str, name: str, revision: str | None, is_patient: bool = False
) -> HubFile | None:
    """Return a file that the hub offers; None if the cache has it, or the model has no such file.

    ``is_patient`` is for a file that is certainly needed, and so worth minutes of retries.
    """
    from huggingface_hub import try_to_load_from_cache

    known = _recall_file(model, name, revision)
    if try_to_load_from_cache(model, name, revision=revision) is not None:  # or its absence
        if known is not None:  # Another program may have downloaded all of it since.
            known.ranges.clear()
        return None
    if known is not None:
        return known
    names = _read_list(model, revision)
    if names and name not in names:
        return None
    ask = functools.partial(HubFile.ask, model, name, revision)
    try:
        return Retries().call(ask) if is_patient else ask_briefly(ask, is_needed=bool(names))
    except Exception as error:
        if not _is_missing(error):
            raise
        if is_commit(commit := _get_commit(error)):
            _remember(model_folder(model) / ".no_exist" / commit / name, "")
        return None


def remember_header(file: HubFile, header: bytes) -> None:
    """Keep the header, size and ETag of a file, with which its ranges are read without the hub."""
    _remember(_facts_path(file.model, file.name, file.commit), f"{file.size or 0} {file.blob.name}")
    _remember(file.ranges.header, header)


def recall_header(file: HubFile) -> bytes | None:
    """Return the header that ``remember_header`` has kept, if there is one."""
    try:
        header = file.ranges.header.read_bytes()
    except OSError:
        return None
    # It begins with the length of the rest, of which a power cut may have lost a part.
    is_whole = int.from_bytes(header[:8], "little") == len(header) - 8
    return header if is_whole else None


def _recall_file(model: str, name: str, commit: str | None) -> HubFile | None:
    with contextlib.suppress(OSError, ValueError):
        facts = re.fullmatch(r"(\d+) ([\w-]+)", _facts_path(model, name, commit).read_text("utf-8"))
        if facts and commit:
            blob = model_folder(model) / "blobs" / facts[2]
            return HubFile(model, commit, name, int(facts[1]) or None, blob)
    return None


def _facts_path(model: str, name: str, commit: str | None) -> Path:
    return model_folder(model) / "thinwire" / f"{commit}-{name}.txt"


def fetch_file(model: str, name: str, revision: str | None) -> Path | None:
    """Return a file in the cache, after downloading it if needed; None if the model lacks it."""
    file = find_lacking(model, name, revision, is_patient=name.endswith(".safetensors"))
    if file is None:
        return _find_cached(model, name, revision)
    download_files([file])
    return file.snapshot


def list_files(model: str, revision: str | None) -> list[str]:
    """Return the names of a model's files; none if the hub is down or lists none, as a mirror."""
    from huggingface_hub import HfApi

    names = _read_list(model, revision)
    if names is not None:
        return names
    # The list is not worth a retry, and its failure says nothing about the hub's files.
    try:
        raise_recent_failure()
        info = HfApi().model_info(model, revision=revision, timeout=_SHORT_TIMEOUT_S)
        names = [file.rfilename for file in info.siblings or ()]
    except Exception as error:  # noqa: BLE001  as above
        if get_status(error) != 404:
            return []
        names = []
    if is_commit(revision):
        _remember(_list_path(model, revision), json.dumps(names))
    return names


def _list_path(model: str, commit: str | None) -> Path:
    return model_folder(model) / "thinwire" / f"{commit}.json"


def _read_list(model: str, revision: str | None) -> list[str] | None:
    try:
        return [*map(str, json.loads(_list_path(model, revision).read_bytes()))]
    except (OSError, ValueError, TypeError):
        return None


def _is_missing(error: Exception) -> bool:
    """Return whether an error says that a file does not exist, though its model does."""
    from huggingface_hub import errors

    # A mirror does not say which item is missing.
    others = errors.RepositoryNotFoundError | errors.RevisionNotFoundError
    return get_status(error) == 404 and not (isinstance(error, others) or is_cdn_refusal(error))


def _get_commit(error: Any) -> str:
    return str(error.response.headers.get("X-Repo-Commit", ""))


def _remember(path: Path, content: str | bytes) -> None:
    """Write a small file that other processes read meanwhile. The cache may be read-only."""
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_name(f"{path.name}.{uuid.uuid4().hex}.tmp")
        temporary.write_bytes(content.encode() if isinstance(content, str) else content)
        temporary.replace(path)

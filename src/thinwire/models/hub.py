"""Fetches the files of a model from the Hugging Face hub, and explains failures."""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import functools
import re
import shutil
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from safetensors import SafetensorError

from thinwire.models.ranged_file import RangedFile, read_header
from thinwire.utils import hub_cache
from thinwire.utils.console import wrapping
from thinwire.utils.console.errors import NoSpaceError
from thinwire.utils.console.words import is_disk_full
from thinwire.utils.hub_file import Damaged, HubFile, NoRanges, download_files, model_folder
from thinwire.utils.hub_ranges import Span, merge_spans
from thinwire.utils.hub_requests import (
    RATE_LIMITED,
    UnreachableError,
    ask_briefly,
    get_status,
    is_cdn_refusal,
    may_pass,
)
from thinwire.utils.units import bytes_text

#: The stored names of the tensors that are needed of each shard, or None for the whole file.
Wanted = Mapping[str, Collection[str] | None]
_ID = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_LOGIN = "log in with 'hf auth login', or set HF_TOKEN"
_MAKE_ROOM = "make some, or set HF_HOME to a folder on another disk"


class HubError(OSError):
    """A file of a model can't be fetched. The message is one line with the cause and a remedy."""


class _UnreachableHubError(HubError, UnreachableError):
    """A file of a model can't be fetched until the hub answers again."""


def fetch(model: str, name: str, revision: str | None = None) -> Path | None:
    """The file ``name`` of the model with the id ``model``: from the cache, or fetched into it.

    None if the model has no such file. Raises HubError where that can't be found out.
    """
    with explain_errors(model, name, revision):
        return hub_cache.fetch_file(model, name, revision)


def fetch_weights(model: str, wanted: Wanted, revision: str | None, is_export: bool) -> None:
    """Download the weights that the cache lacks, a few shards at once. Raises HubError."""
    files = plan_download(model, wanted, revision)
    if files and is_export:
        size = sum(file.lacking for file in files)
        amount = bytes_text(size) if size else "the weights"  # A mirror may tell no sizes.
        wrapping.to_stderr(
            f"note: the export downloads {amount} of {model} that this machine lacks"
        )
    try:
        with explain_errors(model, files[0].name if len(files) == 1 else "a shard", revision):
            download_files(files)
    except NoRanges as error:
        wrapping.to_stderr(f"note: {error}, so whole files are downloaded")
        whole = {file.name: None for file in files if not _has_spans(file)}
        fetch_weights(model, whole, revision, is_export=False)


def plan_download(
    model: str, wanted: Wanted, revision: str | None, is_patient: bool = True
) -> list[HubFile]:
    """Return the shards of which the cache lacks something; at most their headers are read.

    Raises:
        HubError: The hub refuses one of the files, or the disk can't hold the download.
    """
    files = list_lacking(model, wanted, revision, is_patient)
    _check_space(model, sum(file.lacking for file in files))
    return files


def list_lacking(
    model: str, wanted: Wanted, revision: str | None, is_patient: bool = True
) -> list[HubFile]:
    """Return the same as ``plan_download``, whatever the disk can hold. Raises HubError."""
    files = []
    for name, tensors in sorted(wanted.items()):
        with explain_errors(model, name, revision):
            file = hub_cache.find_lacking(model, name, revision, is_patient)
        if file is None:
            continue
        if tensors is not None and not file.is_cached:
            # Without a usable header, the whole file and its hash show what is wrong.
            with contextlib.suppress(NoRanges, SafetensorError):
                file = dataclasses.replace(file, spans=find_spans(_open_ranged(file), tensors))
        if not _has_spans(file):
            files.append(file)
    return files


def find_spans(shard: RangedFile, names: Collection[str]) -> tuple[Span, ...]:
    """Return the byte ranges of tensors. Raises SafetensorError if the shard lacks one."""
    return merge_spans({(tensor.start, tensor.end) for tensor in map(shard.get_slice, names)})


def _has_spans(file: HubFile) -> bool:
    return file.spans is not None and not file.ranges.find_gaps(file.spans)


@contextlib.contextmanager
def explain_errors(model: str, name: str, revision: str | None) -> Iterator[None]:
    """Turn the errors of the hub's client into a HubError."""
    from huggingface_hub.errors import LocalEntryNotFoundError

    try:
        yield
    except (NoRanges, SafetensorError):
        raise
    except Exception as error:  # noqa: BLE001  also what the client's own HTTP library raises
        cause: BaseException = error
        if isinstance(error, LocalEntryNotFoundError):
            cause = error.__cause__ or error
        kind = _UnreachableHubError if may_pass(cause) else HubError
        raise kind(_describe_error(model, name, revision, cause)) from None


def open_remote(model: str, name: str, revision: str | None = None) -> RangedFile | None:
    """Open a safetensors file on the hub by reading its header; None if it is not to be fetched,
    because the cache has it or the hub does not offer it, or if its header can't be had alone.

    Reading downloads the ranges that the cache lacks. It raises HubError, SafetensorError, or
    NoRanges if the hub sends only whole files.
    """
    with explain_errors(model, name, revision):
        file = hub_cache.find_lacking(model, name, revision)
    try:
        return None if file is None or file.is_cached else _open_ranged(file)
    except NoRanges:
        return None


@functools.lru_cache(maxsize=256)  # A shard is opened again for each of its tensors.
def _open_ranged(file: HubFile) -> RangedFile:
    def read(start: int, size: int) -> memoryview:
        with explain_errors(file.model, file.name, file.commit):
            return file.read(start, size)

    with explain_errors(file.model, file.name, file.commit):
        header = hub_cache.recall_header(file) or read_header(file.peek)
    shard = RangedFile(read, header)  # A damaged header raises before it is kept.
    hub_cache.remember_header(file, header)
    return shard


def check_access(model: str, name: str, revision: str | None = None) -> None:
    """Raise HubError if the hub refuses a file to this machine, or offline mode is set."""
    with explain_errors(model, name, revision):
        try:
            # The cache may know the file from a time when this machine had access.
            ask_briefly(lambda: HubFile.ask(model, name, revision), is_needed=False)
        except Exception as error:
            # The download reports a missing file, and any other failure if it lasts.
            if not may_pass(error) and get_status(error) != 404:
                raise


def _check_space(model: str, size: int) -> None:
    """Raise HubError unless the disk of the cache can hold ``size`` bytes of a model."""
    from huggingface_hub import constants

    cache = Path(constants.HF_HUB_CACHE).absolute()
    existing = next((folder for folder in (cache, *cache.parents) if folder.exists()), None)
    if not size or existing is None:
        return
    free = shutil.disk_usage(existing).free
    if size > free:
        raise HubError(
            f"this machine has to download {bytes_text(size)} of {model}, but {cache} has room "
            f"for {bytes_text(free)}; {_MAKE_ROOM}"
        ) from NoSpaceError(str(cache))


def has(model: str, name: str, revision: str | None = None) -> bool:
    """Return whether the hub says that a model has such a file, which is not fetched."""
    try:
        is_cached = hub_cache.is_cached(model, name, revision)
        return is_cached or hub_cache.find_lacking(model, name, revision) is not None
    except Exception:  # noqa: BLE001  as above
        return False


def _describe_error(model: str, name: str, revision: str | None, error: BaseException) -> str:
    """One line on an error of the hub's client."""
    from huggingface_hub import constants, errors

    hub, cache = constants.ENDPOINT, constants.HF_HUB_CACHE
    if is_cdn_refusal(error):
        return (
            f"{hub} allows the download of {name} of {model}, but its file server keeps refusing "
            f"it (HTTP {get_status(error)}); try again later, or check your proxy"
        )
    if get_status(error) == RATE_LIMITED:
        return f"the rate limit of {hub} does not end; try again later, or {_LOGIN} to raise it"
    if isinstance(error, errors.GatedRepoError):
        return f"{model} is gated: ask for access at {hub}/{model}, then {_LOGIN}"
    absent = errors.HFValidationError | errors.RepositoryNotFoundError
    if isinstance(error, absent) or get_status(error) in (401, 403):
        return describe_missing(model, name)
    if isinstance(error, errors.RevisionNotFoundError):
        if hub_cache.is_commit(revision):  # A run that has pinned it takes no branch instead.
            return f"{model} has no commit {revision}; name the id or a folder of that model"
        return f"{model} has no revision '{revision}'; name a branch, tag or commit that it has"
    if is_disk_full(error):
        return f"the disk is full: there is no room for {name} of {model} in {cache}; {_MAKE_ROOM}"
    if isinstance(error, PermissionError):
        return f"{cache} can't be written to; set HF_HOME to a folder that can"
    if isinstance(error, Damaged):
        return f"{model}: {error}; try again, or download it with 'hf download {model}'"
    lacking = f"there is no folder {model}, and {name} of that id is not in {cache}"
    copied = "copy the model here, and name its folder"
    if isinstance(error, errors.OfflineModeIsEnabled | errors.LocalEntryNotFoundError):
        return f"{lacking}, and HF_HUB_OFFLINE is set; unset it, or {copied}"
    text = " ".join(f"{type(error).__name__}: {error}".split())
    if not may_pass(error):
        return f"{lacking}, and fetching it from {hub} has failed ({text})"
    if model_folder(model).is_dir():  # So no folder was meant.
        return f"the hub {hub} does not answer, and {name} of {model} is still needed ({text})"
    return f"{lacking}, and {hub} can't be reached ({text}); try again with a network, or {copied}"


def describe_missing(model: str, name: str) -> str:
    """One line on a model that is neither here nor on the hub: perhaps a folder was meant."""
    from huggingface_hub import constants

    folder, near = Path(model), []
    if folder.parent.is_dir():
        others = [path.name for path in folder.parent.iterdir() if path.is_dir()]
        near = difflib.get_close_matches(folder.name, others, 1)
    if near:
        return f"there is no folder {model}; did you mean '{folder.parent / near[0]}'?"
    if not _ID.fullmatch(model):
        return f"there is no folder {model}"
    spelled = "" if "/" in model else ", where ids are OWNER/NAME"
    return (
        f"there is no folder {model}, and no {name} for that id on {constants.ENDPOINT}{spelled}; "
        f"for a private model {_LOGIN}"
    )

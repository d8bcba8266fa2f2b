"""Fetches the files of a model from the Hugging Face hub, and explains failures."""

from __future__ import annotations

import contextlib
import difflib
import functools
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

from thinwire.models.ranged_file import RangedFile
from thinwire.utils import hub_cache
from thinwire.utils.console.words import FULL_DISK
from thinwire.utils.hub_file import Damaged, HubFile, NoRanges, download_files
from thinwire.utils.hub_requests import RATE_LIMITED, is_cdn_refusal, may_pass, status_of
from thinwire.utils.units import bytes_text

_ID = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_LOGIN = "log in with 'hf auth login', or set HF_TOKEN"
_MAKE_ROOM = "make some, or set HF_HOME to a folder on another disk"


class HubError(OSError):
    """A file of a model can't be fetched. The message is one line with the cause and a remedy."""


def fetch(model: str, name: str, revision: str | None = None) -> Path | None:
    """The file ``name`` of the model with the id ``model``: from the cache, or fetched into it.

    None if the model has no such file. Raises HubError where that can't be found out.
    """
    with _explaining(model, name, revision):
        return hub_cache.fetch_file(model, name, revision)


def fetch_shards(model: str, names: Iterable[str], revision: str | None = None) -> None:
    """Download those of the files that the cache lacks, a few at once. Raises HubError."""
    files = plan_download(model, names, revision)
    with _explaining(model, files[0].name if len(files) == 1 else "a shard", revision):
        download_files(files)


def plan_download(
    model: str, names: Iterable[str], revision: str | None, is_patient: bool = True
) -> list[HubFile]:
    """Return those of the files that the cache lacks; only HEAD requests are made.

    Raises:
        HubError: The hub refuses one of the files, or the disk can't hold them all.
    """
    files = []
    for name in names:
        with _explaining(model, name, revision):
            if file := hub_cache.find_lacking(model, name, revision, is_patient):
                files.append(file)
    _check_space(model, sum(file.lacking for file in files))
    return files


@contextlib.contextmanager
def _explaining(model: str, name: str, revision: str | None) -> Iterator[None]:
    """Turn the errors of the hub's client into a HubError."""
    from huggingface_hub.errors import LocalEntryNotFoundError

    try:
        yield
    except NoRanges:
        raise
    except LocalEntryNotFoundError as error:
        raise HubError(_why(model, name, revision, error.__cause__ or error)) from None
    except Exception as error:  # noqa: BLE001  also what the client's own HTTP library raises
        raise HubError(_why(model, name, revision, error)) from None


def remote(model: str, name: str, revision: str | None = None) -> RangedFile | None:
    """Open a safetensors file on the hub by reading its header; None if it is not to be fetched,
    because the cache has it or the hub does not offer it.

    Reading raises HubError, SafetensorError, or NoRanges if the hub sends only whole files.
    """
    with _explaining(model, name, revision):
        file = hub_cache.find_lacking(model, name, revision)
    return None if file is None or file.is_cached else _opened(file)


@functools.lru_cache(maxsize=8)  # A command asks many times for the names of a model's tensors.
def _opened(file: HubFile) -> RangedFile:
    def read(start: int, size: int) -> bytearray:
        with _explaining(file.model, file.name, file.commit):
            return file.read(start, size)

    return RangedFile(read)


def check_access(model: str, name: str, revision: str | None = None) -> None:
    """Raise HubError if the hub refuses a file to this machine, or offline mode is set."""
    with _explaining(model, name, revision):
        try:
            hub_cache.find_lacking(model, name, revision)
        except Exception as error:
            if not may_pass(error):  # The download reports any other failure if it lasts.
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
        )


def has(model: str, name: str, revision: str | None = None) -> bool:
    """Whether the hub says that a model has such a file, which is not fetched."""
    try:
        is_cached = hub_cache.is_cached(model, name, revision)
        return is_cached or hub_cache.find_lacking(model, name, revision) is not None
    except Exception:  # noqa: BLE001  as above
        return False


def _why(model: str, name: str, revision: str | None, error: BaseException) -> str:
    """One line on an error of the hub's client."""
    from huggingface_hub import constants, errors

    hub, cache = constants.ENDPOINT, constants.HF_HUB_CACHE
    if is_cdn_refusal(error):
        return (
            f"{hub} allows the download of {name} of {model}, but its file server keeps refusing "
            f"it (HTTP {status_of(error)}); try again later, or check your proxy"
        )
    if status_of(error) == RATE_LIMITED:
        return f"the rate limit of {hub} does not end; try again later, or {_LOGIN} to raise it"
    if isinstance(error, errors.GatedRepoError):
        return f"{model} is gated: ask for access at {hub}/{model}, then {_LOGIN}"
    absent = errors.HFValidationError | errors.RepositoryNotFoundError
    if isinstance(error, absent) or status_of(error) in (401, 403):
        return nowhere(model, name)
    if isinstance(error, errors.RevisionNotFoundError):
        if hub_cache.is_commit(revision):  # A run that has pinned it takes no branch instead.
            return f"{model} has no commit {revision}; name the id or a folder of that model"
        return f"{model} has no revision '{revision}'; name a branch, tag or commit that it has"
    if _is_disk_full(error):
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
    return f"{lacking}, and {hub} can't be reached ({text}); try again with a network, or {copied}"


def nowhere(model: str, name: str) -> str:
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


def _is_disk_full(error: BaseException) -> bool:
    # An error from the hub's native code has no number, but it quotes the system's text.
    return getattr(error, "errno", None) in FULL_DISK or "No space left" in str(error)

"""Fetches the files of a model from the Hugging Face hub, and explains failures."""

from __future__ import annotations

import contextlib
import difflib
import functools
import re
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from thinwire.models.hub_file import Damaged, HubFile, NoRanges, download_bar, status_of
from thinwire.models.ranged_file import RangedFile
from thinwire.utils.console.words import FULL_DISK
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
    from huggingface_hub import constants, hf_hub_download
    from huggingface_hub.errors import EntryNotFoundError, LocalEntryNotFoundError

    try:
        file = _uncached(model, name, revision) if name.endswith(".safetensors") else None
        # The hub serves the very largest files only through the client's own protocol.
        if file is not None and (file.size or 0) <= constants.MAX_HTTP_DOWNLOAD_SIZE:
            file.download()
        return Path(hf_hub_download(model, name, revision=revision, tqdm_class=_shown(name)))
    except LocalEntryNotFoundError as error:  # an EntryNotFoundError too, but of the cache alone
        cause = error.__cause__ or error
        if status_of(cause) == 404:  # from a mirror, which does not say which item is missing
            return None
        raise HubError(_why(model, name, revision, cause)) from None
    except EntryNotFoundError:
        return None
    except Exception as error:  # noqa: BLE001  also what the client's own HTTP library raises
        raise HubError(_why(model, name, revision, error)) from None


def is_cached(model: str, name: str, revision: str | None = None) -> bool:
    """Return whether the cache has a file of a model, without asking the hub."""
    from huggingface_hub import try_to_load_from_cache

    return isinstance(try_to_load_from_cache(model, name, revision=revision), str)


def _uncached(model: str, name: str, revision: str | None) -> HubFile | None:
    """Return a file that the hub offers and the cache lacks, or else None."""
    # After a failure the client asks again, looks into its cache, and raises the fitting error.
    with contextlib.suppress(Exception):
        if not is_cached(model, name, revision):
            file = HubFile.ask(model, name, revision)
            return None if file.is_cached else file
    return None


def remote(model: str, name: str, revision: str | None = None) -> RangedFile | None:
    """Open a safetensors file on the hub by reading its header; None if it is not to be fetched,
    because the cache has it or the hub does not offer it.

    Reading raises HubError, SafetensorError, or NoRanges if the hub sends only whole files.
    """
    file = _uncached(model, name, revision)
    return None if file is None else _opened(model, revision, file)


@functools.lru_cache(maxsize=8)  # A command asks many times for the names of a model's tensors.
def _opened(model: str, revision: str | None, file: HubFile) -> RangedFile:
    def read(start: int, size: int) -> bytearray:
        try:
            return file.read(start, size)
        except NoRanges:
            raise
        except Exception as error:  # noqa: BLE001  as in fetch
            raise HubError(_why(model, file.name, revision, error)) from None

    return RangedFile(read)


def bytes_to_fetch(model: str, names: Iterable[str], revision: str | None = None) -> int:
    """Return the bytes that the cache lacks of these files, as far as HEAD requests tell them.

    Raises:
        HubError: The hub refuses one of the files to this machine, or offline mode is set.
    """
    from huggingface_hub.errors import OfflineModeIsEnabled

    total = 0
    for name in names:
        if is_cached(model, name, revision):
            continue
        try:
            total += HubFile.ask(model, name, revision).lacking
        except Exception as error:  # noqa: BLE001  as in fetch
            if status_of(error) in (401, 403) or isinstance(error, OfflineModeIsEnabled):
                raise HubError(_why(model, name, revision, error)) from None
            # Any other failure may pass, and the download reports it if it does not.
            if status_of(error) is None:
                break  # Each further request would wait for its timeout too.
    return total


def check_room(model: str, size: int) -> None:
    """Raise HubError unless the disk of the cache has room for ``size`` bytes of a model."""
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


def _shown(name: str) -> Any:
    """Return the class with which the client shows a download of its own as a ``Bar``."""
    from huggingface_hub.utils.tqdm import tqdm

    class Shown(tqdm):
        monitor_interval = 0  # tqdm's monitor is a thread, with which a process can't fork.

        def __init__(self, **options: Any) -> None:
            total = (options.get("total") or 0) - options.get("initial", 0)
            self._bar = download_bar(f"fetching {name}", total)
            super().__init__(**options | {"disable": True})  # type: ignore[no-untyped-call]

        def update(self, n: float | None = 1) -> None:
            self._bar.advance(n or 0)

        def close(self) -> None:
            self._bar.__exit__()

    return Shown


def has(model: str, name: str, revision: str | None = None) -> bool:
    """Whether the hub says that a model has such a file, which is not fetched."""
    from huggingface_hub import file_exists

    try:
        return bool(file_exists(model, name, revision=revision))
    except Exception:  # noqa: BLE001  as above
        return False


def _why(model: str, name: str, revision: str | None, error: BaseException) -> str:
    """One line on an error of the hub's client."""
    from huggingface_hub import constants, errors

    hub, cache = constants.ENDPOINT, constants.HF_HUB_CACHE
    if isinstance(error, errors.GatedRepoError):
        return f"{model} is gated: ask for access at {hub}/{model}, then {_LOGIN}"
    absent = errors.HFValidationError | errors.RepositoryNotFoundError
    if isinstance(error, absent) or status_of(error) in (401, 403):
        return nowhere(model, name)
    if isinstance(error, errors.RevisionNotFoundError):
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

"""Fetches data sets from the Hugging Face hub into its cache."""

from __future__ import annotations

import contextlib
import dataclasses
import glob
import re
import tempfile
from pathlib import Path, PurePosixPath
from urllib.parse import unquote

from thinwire.app.data import cards, splits
from thinwire.utils.errors import DataError, iter_causes
from thinwire.utils.hub_requests import UnreachableError, may_pass

#: ``OWNER/NAME``, as pandas writes it or not, perhaps with a revision, and with a configuration, a
#: folder or a pattern of files.
_ID = re.compile(
    r"(hf://datasets/)?(?P<id>\w[\w.-]*/\w[\w.-]*)"
    r"(?:@(?P<revision>refs/\w+/\w+|[^/]+))?(?:/(?P<inside>.+))?"
)
ENDINGS = (
    *(".csv", ".tsv", ".json", ".jsonl", ".ndjson", ".parquet", ".arrow", ".txt", ".xlsx"),
    *(".zip", ".tar", ".tgz", ".gz", ".zst", ".bz2", ".xz"),
)


class _UnreachableDataError(DataError, UnreachableError):
    """A data set can't be fetched until the hub answers again."""


@dataclasses.dataclass(frozen=True)
class Fetched:
    """The files of a data set that are read.

    Attributes:
        name: The id, and the revision and folder if they were named.
        folder: Where that lies in the cache.
        files: Their names below ``folder``.
        config: The configuration that was named.
        splits: All its splits with their files; None where ``places`` is to tell them by name.
        unused: Files that belong to no split.
        lacks_card: Whether the card could not be had, so that the names of files decided.
    """

    name: str
    folder: Path
    files: list[str]
    config: str | None = None
    splits: dict[str, list[str]] | None = None
    unused: tuple[str, ...] = ()
    lacks_card: bool = False


def is_id(path: str) -> bool:
    """Whether a path can only mean a data set: there is no such folder, and it names no file."""
    match = _ID.fullmatch(path)
    if match is None or Path(path.partition("/")[0]).exists():
        return False
    return bool(match[1]) or not match["id"].lower().endswith(ENDINGS)


def fetch(path: str, spec: str | None = None, validating: bool = False) -> Fetched:
    """Fetch the files of the splits that ``cards.pick_splits`` takes for these arguments.

    Raises DataError where they can't be had, or ``path`` names several data sets, as one for each
    language.
    """
    match = _ID.fullmatch(path)
    assert match is not None
    try:
        from huggingface_hub import constants, errors
    except ImportError:
        raise DataError(
            f"there is no {path}; for a data set of the hub: pip install 'thinwire[tables]'"
        ) from None
    name, hub = match["id"], constants.ENDPOINT
    inside, revision = match["inside"], match["revision"]
    if inside and "@" in inside and not revision and not inside.lower().endswith(ENDINGS):
        inside, _, revision = inside.rpartition("@")
    try:
        return _fetch_files(_Repository(name, revision), inside, spec, validating)
    except DataError:
        raise
    except errors.GatedRepoError:
        raise DataError(
            f"{name} is gated: ask for access at {hub}/datasets/{name}, then log in with "
            "'hf auth login', or set HF_TOKEN"
        ) from None
    except errors.RevisionNotFoundError:
        raise DataError(f"{name} has no revision '{revision}' on {hub}") from None
    except (errors.RepositoryNotFoundError, errors.HFValidationError):
        raise DataError(f"there is no {path} here, and no data set of that id on {hub}") from None
    except Exception as error:  # noqa: BLE001  also what the client's own HTTP library raises
        reason = " ".join(f"{type(error).__name__}: {error}".split())
        if not any(map(may_pass, iter_causes(error))):
            line = f"there is no {path} here, and fetching it from {hub} has failed ({reason})"
            raise DataError(line) from None
        line = f"there is no {path} here, and {hub} can't be reached ({reason})"
        if _is_in_cache(name):  # So no folder was meant.
            line = f"the hub {hub} does not answer, and files of {name} are still needed ({reason})"
        raise _UnreachableDataError(line) from None


def _is_in_cache(name: str) -> bool:
    """Return whether the cache has any part of a data set."""
    from huggingface_hub import constants
    from huggingface_hub.file_download import repo_folder_name

    folder = repo_folder_name(repo_id=name, repo_type="dataset")
    return Path(constants.HF_HUB_CACHE, folder).is_dir()


class _Repository:
    """A revision of a data set; ``files`` are listed by the hub, or without it by its cache."""

    def __init__(self, name: str, revision: str | None) -> None:
        from huggingface_hub import HfApi, errors

        self.name = f"{name}@{revision}" if revision else name
        self._id, self._revision, self._is_reached = name, revision and unquote(revision), True
        try:
            listed = HfApi().dataset_info(name, revision=self._revision).siblings or []
            files = [file.rfilename for file in listed]
        except (
            errors.RepositoryNotFoundError,
            errors.RevisionNotFoundError,
            errors.HFValidationError,
        ):
            raise
        except Exception as error:
            self._is_reached = False
            if not (files := self._list_cached()):
                raise error from None
        self.files = sorted(file for file in files if cards.is_inside(file))

    def _list_cached(self) -> list[str]:
        import huggingface_hub as client

        with contextlib.suppress(Exception):  # after a passing fault this caches the list of files
            self.download([cards.CARD])
        with contextlib.suppress(Exception):  # older clients keep no such list
            tree = client.get_cached_repo_tree(
                self._id, repo_type="dataset", revision=self._revision
            )
            return [file.path for file in tree]
        with contextlib.suppress(Exception):
            folder = self.download([cards.CARD], cached=True)
            return [file.relative_to(folder).as_posix() for file in folder.rglob("*.*")]
        return []

    def download(self, files: list[str], cached: bool = False) -> Path:
        """Return the folder in the cache that has these files."""
        from huggingface_hub import snapshot_download

        folder = snapshot_download(
            self._id,
            repo_type="dataset",
            revision=self._revision,
            allow_patterns=[*map(glob.escape, files)],
            local_files_only=cached,
        )
        return Path(folder)

    def read_card(self) -> bytes | None:
        """Return its card, which is empty if it has none; None if the cache lacks it."""
        from huggingface_hub import errors, hf_hub_download

        if cards.CARD not in self.files:
            return b""
        try:
            file = hf_hub_download(
                self._id,
                cards.CARD,
                repo_type="dataset",
                revision=self._revision,
                local_files_only=not self._is_reached,
            )
        except errors.LocalEntryNotFoundError:
            return None
        return Path(file).read_bytes()


def _fetch_files(
    repository: _Repository, inside: str | None, spec: str | None, validating: bool
) -> Fetched:
    name = repository.name
    below = ""
    card = repository.read_card()
    files = [file for file in repository.files if file.lower().endswith(ENDINGS)]
    config, found, unused = None, None, []
    with tempfile.TemporaryDirectory() as temporary:  # datasets needs only the names of the files
        outline = Path(temporary)
        (outline / cards.CARD).write_bytes(card or b"")
        if inside is not None and cards.has_config(outline, inside):
            config, inside = inside, None
        elif inside == cards.DEFAULT and not any(f.startswith(f"{inside}/") for f in files):
            inside = None
        if inside is not None:
            below = f"{inside.rstrip('/')}/"
            files = [f for f in files if f.startswith(below) or _matches(f, inside)]
            if not files:
                raise DataError(f"the data set {name} has no {inside}")
            if not all(file.startswith(below) for file in files):
                return Fetched(name, repository.download(files), files)
        elif not files:
            raise DataError(f"the data set {name} has no files with data")
        for file in (file for file in files if not file.endswith(cards.SAVED)):
            (outline / file).parent.mkdir(parents=True, exist_ok=True)
            (outline / file).touch()
        name, files = f"{name}/{below}".rstrip("/"), [f.removeprefix(below) for f in files]
        found = cards.find_splits(name, outline / below, config)
        if not cards.has_splits(outline / below):
            found = _infer_splits(name, found, spec, validating)
            used = {file for some in (found or {"": files}).values() for file in some}
            unused = [file for file in files if file not in used]
    if found is not None:
        wanted = cards.pick_splits(f"{name}/{config}" if config else name, found, spec, validating)
        files = [file for split in wanted for file in found[split]]
    folder = repository.download([below + file for file in files]) / below
    return Fetched(name, folder, files, config, found, tuple(unused), card is None)


def _matches(file: str, inside: str) -> bool:
    return file == inside or PurePosixPath(file).match(inside)


def _infer_splits(
    name: str, found: dict[str, list[str]], spec: str | None, validating: bool
) -> dict[str, list[str]] | None:
    """Return the splits that datasets infers from the names of files, or None where it finds no
    file that is named for training."""
    if spec is not None or validating:
        return found
    trained = [PurePosixPath(file) for file in found.get("train", ())]
    folders = dict.fromkeys(str(f.parent) for f in trained if splits.find_split(f.name) == "train")
    if len(folders) > 1:
        raise DataError(
            f"{name} has {len(folders)} data sets in it: {', '.join(list(folders)[:5])}"
            f"{', …' if len(folders) > 5 else ''}; name one, as {name}/{next(iter(folders))}"
        )
    is_named = any(splits.find_split(step) == "train" for file in trained for step in file.parts)
    is_sharded = any(
        re.search(r"-\d{5}-of-\d{5}", file) for some in found.values() for file in some
    )
    return found if is_named or is_sharded else None

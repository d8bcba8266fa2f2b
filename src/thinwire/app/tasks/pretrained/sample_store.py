"""Finds the samples that a run or a command has stored, or else makes and stores them once."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import hashlib
import json
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from thinwire.app.config.config import Config, ConfigError
from thinwire.app.runs import kept_samples
from thinwire.app.runs.kept_samples import OWNED, SAMPLES
from thinwire.app.tasks.limits import count_needed_samples
from thinwire.app.tasks.pretrained import sample_file
from thinwire.app.tasks.pretrained.parts import TextSplit
from thinwire.app.tasks.pretrained.texts import Texts
from thinwire.app.tasks.pretrained.token_lists import tokens_from_lists
from thinwire.utils.console import status_line
from thinwire.utils.console.errors import NoSpaceError
from thinwire.utils.console.words import is_disk_full
from thinwire.utils.lock import FolderInUseError, FolderLock

#: These change no token. The date, the dtype and the thinking are filled in after the first read.
_NOT_IN_KEY = ("dtype", "thinking", "is_sampled", "earlier_digests", "is_split", "kept")


def load_samples(config: Config, scratch: Path | None, tokenize: Callable[[], Texts]) -> Texts:
    """Return the samples of a run; ``tokenize`` is called only if no process has stored them."""
    if kept_samples.is_sent(config.data):
        return _read_sent(config)
    with _explain_full_disk(config, scratch):
        if scratch is None:
            return tokenize()
        stored = kept_samples.find_stored_samples(scratch)
        if stored is not None:
            return _fit_examples(config, read_folder(stored, is_verified=True))
        folder = scratch / f"samples-{_compute_key(config)}"
        with _lock(folder):
            if (folder / SAMPLES).exists():
                texts = read_folder(folder, is_verified=True)
                if is_enough(config, texts):
                    return texts
            texts = tokenize()
            nothing = TextSplit(tokens_from_lists([]))
            sample_file.write_file(dataclasses.replace(texts, train=nothing), folder / OWNED)
            sample_file.write_sent_file(texts, folder / SAMPLES)
            return read_folder(folder, is_verified=True)


def read_folder(folder: Path, is_verified: bool = False) -> Texts:
    """Return the samples in a folder, with their private part. Raises DamagedSamplesError."""
    shared = sample_file.read_file(folder / SAMPLES, is_verified)
    owned = sample_file.read_file(folder / OWNED, is_verified)
    if shared.sha256 != owned.sha256:
        raise sample_file.DamagedSamplesError(f"the files of samples in {folder} do not match")
    return dataclasses.replace(owned, train=shared.train, folder=folder)


def is_enough(config: Config, texts: Texts) -> bool:
    """Return whether stored texts have all samples and examples that a run with ``config`` uses."""
    return _has_samples(config, texts) and config.train.examples <= texts.num_examples


def _has_samples(config: Config, texts: Texts) -> bool:
    split = texts.train
    if not split.is_partial or split.order is None:
        return True
    if split.is_sampled:
        return config.data.takes_sample
    needed = count_needed_samples(config)
    return needed is not None and needed <= len(split.order)


def _fit_examples(config: Config, texts: Texts) -> Texts:
    """Return the texts with as many examples as a resumed run asks for."""
    return dataclasses.replace(texts, examples=texts.examples[: config.train.examples])


def _read_sent(config: Config) -> Texts:
    texts = sample_file.read_file(Path(str(config.data.path)))
    if texts.images is not None and texts.images.files:  # Nothing received may name a file here.
        raise ConfigError(f"{config.data.path} is not a file of samples for other machines")
    if not _has_samples(config, texts):
        raise ConfigError(f"{config.data.path} has too few samples for the steps of this run")
    return _fit_examples(config, texts)


def _compute_key(config: Config) -> str:
    """Return a digest of the settings that determine the tokens."""
    settings = dataclasses.asdict(config.model) | {"data": dataclasses.asdict(config.data)}
    for section in (settings, settings["data"]):
        for name in _NOT_IN_KEY:
            section.pop(name, None)
    settings["data"]["date"] = config.data.date or datetime.date.today().isoformat()
    train = config.train
    text = json.dumps([settings, train.examples, train.dpo, train.seed])
    return hashlib.sha256(text.encode()).hexdigest()[:16]


@contextlib.contextmanager
def _lock(folder: Path) -> Iterator[None]:
    """Wait while another process of this machine tokenizes, which takes all cores."""
    folder.mkdir(exist_ok=True)
    lock = None
    while lock is None:
        with contextlib.suppress(FolderInUseError):
            lock = FolderLock(folder)
        status_line.report(status_line.STATE.text)  # The other process answers for the progress.
    try:
        yield
    finally:
        lock.release()


@contextlib.contextmanager
def _explain_full_disk(config: Config, scratch: Path | None) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if not is_disk_full(error):
            raise
        place = tempfile.gettempdir() if scratch is None else scratch.parent
        raise NoSpaceError(
            f"the tokens of {config.data.path} do not fit into {place}: {error.strerror}; make "
            "room, or name another folder with TMPDIR"
        ) from None

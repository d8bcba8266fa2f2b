"""Tokenizes training records that are stored on disk, on all cores and in bounded memory.

The records are taken in a seeded random order, in blocks whose samples are shuffled. The blocks do
not depend on how many samples are needed. A run of few steps can therefore stop after some blocks,
and a run of more steps begins with the same samples.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import hashlib
import itertools
import math
import multiprocessing
import os
import signal
import sys
import threading
import time
import warnings
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil
import torch

from thinwire.app.config import plugins
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.data.record import Record
from thinwire.app.data.records import Records
from thinwire.app.data.stored import StoredRecords, hash_records
from thinwire.app.data.unusable import Fault, Faults, Tried
from thinwire.app.tasks.batches import epoch_order
from thinwire.app.tasks.limits import count_needed_samples
from thinwire.app.tasks.pretrained.documents import find_last_word
from thinwire.app.tasks.pretrained.earlier_runs import hash_trained
from thinwire.app.tasks.pretrained.parts import SplitBuilder, TextSplit, check_truncated_share
from thinwire.app.tasks.pretrained.screening import (
    check_faults,
    count_by_file,
    count_other_rows,
    keep_usable,
)
from thinwire.app.tasks.pretrained.shares import count_targets_by_file
from thinwire.app.tasks.pretrained.tokens import CHUNK, Tokenizer
from thinwire.utils import ram
from thinwire.utils.array_file import Spool
from thinwire.utils.cgroups import count_usable_cores
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console

#: The bytes of the records that a process tokenizes at a time. Packing begins anew in each chunk.
CHUNK_BYTES = 1 << 18
#: The chunks of the first block, and of the largest. Each block has twice those of the last.
_FIRST_BLOCK = 4
_LARGEST_BLOCK = 64
_PROCESS_BYTES = 1 << 30  # of RAM, with torch and transformers if they are not shared
_MIN_PARALLEL_CHUNKS = 8  # Fewer are done before the processes have started.
_LEAD_CHARACTERS = 200  # that have the last token of a text
#: The arrays that a chunk may lack, and the value that stands for that in each of its tokens.
_OPTIONAL = {"loss_mask": np.True_, "branches": np.int32(-1)}


class LargeSplit(NamedTuple):
    """The result of ``tokenize_stored``.

    Attributes:
        split: The samples, which are mapped from their spool.
        digest: The hash of all records and of the first block, whatever the number of blocks.
        hashes: The result of ``hash_trained`` for the records that have been tokenized.
        targets: The number of targets from each file.
        faults: The records among these that can't be used.
        largest_token: The highest id.
        num_taken: The number of records that have been tokenized.
    """

    split: TextSplit
    digest: bytes
    hashes: np.ndarray
    targets: collections.Counter[str]
    faults: Faults
    largest_token: int
    num_taken: int


class _Chunk(NamedTuple):
    """Records, and by the index of each that continues a text, the end of what is before it."""

    records: list[Record]
    leads: dict[int, str]


class _Tokenized(NamedTuple):
    """The arrays of a chunk's split, and what has been counted on the way."""

    arrays: dict[str, np.ndarray]
    counts: dict[str, Any]
    targets: collections.Counter[str]
    faults: tuple[Fault, ...]
    hashes: np.ndarray


def tokenize_stored(builder: SplitBuilder, dataset: Records, scratch: Path | None) -> LargeSplit:
    """Tokenize as many records as the run needs, and add what is counted to ``builder``.

    For a job that trains nothing, a sample of the records stands for all.

    Args:
        builder: The builder of a language model's or a classifier's samples.
        dataset: The records, of which those of the training split are tokenized.
        scratch: The folder for the spool; by default, the system's temporary one.

    Raises:
        DataError: Too many records can't be used.
        OSError: The spool can't be written.
    """
    config = builder.config
    records = dataset.train
    assert isinstance(records, StoredRecords)
    needed = count_needed_samples(config) or math.inf
    chunks, is_sampled = _choose_chunks(config, records)
    writer = _SplitWriter(Spool(scratch), config.train.seed)
    digest = hashlib.sha256(records.sha256.encode())
    faults = Faults()
    targets = collections.Counter[str]()
    rows = count_other_rows(dataset)
    hashes = []
    results = _map_chunks(builder, (_read_chunk(records, x) for x in chunks), len(chunks))
    with contextlib.closing(results), Bar("tokenizing", 1, console(True)) as bar:
        progress = 0.0
        for done, result in enumerate(results, 1):
            writer.add_chunk(result.arrays)
            builder.add_counts(result.counts)
            targets += result.targets
            hashes.append(result.hashes)
            faults.extend(result.faults)
            # A file that is all wrong fails early.
            tried = Tried.ALL if done == len(chunks) and not is_sampled else Tried.SOME
            check_faults(dataset.unusable, faults, rows, tried)
            if done <= _FIRST_BLOCK:
                digest.update(result.arrays["ids"].tobytes() + result.arrays["starts"].tobytes())
            share = min(1.0, max(done / len(chunks), writer.num_samples / needed))
            bar.advance(share - progress)
            progress = share
            if done == len(chunks) or _ends_block(done):
                writer.end_block()
                if writer.num_samples >= needed:
                    break
    taken = np.concatenate(chunks[:done])
    if not builder.classes:
        check_truncated_share(config, builder.num_truncated, len(taken), builder.context)
    if len(taken) < len(records):
        check_faults([], faults, count_by_file(records.select(taken)), Tried.DRAWN)
    if is_sampled:
        writer.repeat_order(_compute_scale(builder, records, np.unique(taken)))
    split = writer.finish(is_partial=len(taken) < len(records))
    # A chunk's pieces of a long text end at other places than the stored ones.
    trained = np.unique(np.concatenate([hash_records(records)[taken], *hashes]))
    return LargeSplit(
        split, digest.digest(), trained, targets, faults, writer.largest_token, len(taken)
    )


def _choose_chunks(config: Config, records: StoredRecords) -> tuple[list[np.ndarray], bool]:
    """Return the records of each chunk, and whether they are only a sample."""
    order = epoch_order(len(records), config.data.seed, -2 - config.train.seed).numpy()
    chunks = _cut_chunks(order, records.sizes)
    if not config.data.takes_sample or len(chunks) <= 2 * _FIRST_BLOCK:
        return chunks, False
    # The first block gives the digest, and the longest record the memory that a step needs.
    return [*chunks[:_FIRST_BLOCK], np.array([records.sizes.argmax()])], True


def _compute_scale(builder: SplitBuilder, records: StoredRecords, taken: np.ndarray) -> float:
    """Return how many times the samples of the ``taken`` records all records would give."""
    if builder.packed or (records.are_texts and not builder.classes):  # Texts are joined or split.
        return float(records.sizes.sum() / records.sizes[taken].sum())
    return len(records) / len(taken)


def _ends_block(num_chunks: int) -> bool:
    if num_chunks >= _LARGEST_BLOCK:
        return num_chunks % _LARGEST_BLOCK == 0
    return num_chunks >= _FIRST_BLOCK and num_chunks.bit_count() == 1


def _cut_chunks(order: np.ndarray, sizes: np.ndarray) -> list[np.ndarray]:
    """Cut an order of records into chunks of about ``CHUNK_BYTES``, or of ``CHUNK`` short ones."""
    weights = np.maximum(sizes[order], -(-CHUNK_BYTES // CHUNK))
    numbers = (weights.cumsum(dtype=np.int64) - weights) // CHUNK_BYTES
    return np.split(order, np.flatnonzero(np.diff(numbers)) + 1)


def _read_chunk(records: StoredRecords, indices: np.ndarray) -> _Chunk:
    """Read records. The pieces in which a long text is stored get the tokens that it has whole."""
    chunk = _Chunk([*records.select(indices)], {})
    for at, index in enumerate(indices.tolist()):
        record = chunk.records[at]
        if record.unfinished and records.is_continued(index):
            record.content = record.content[: _find_piece_end(record.content)]
        if index and records.is_continued(index - 1):
            before = records[index - 1].content
            end = _find_piece_end(before)
            record.content = before[end:] + record.content
            chunk.leads[at] = before[max(0, end - _LEAD_CHARACTERS) : end]
    return chunk


def _find_piece_end(text: str) -> int:
    """Return where a piece ends, if a word that it has only in part goes to the next piece."""
    return len(text) if text.endswith("\n") else find_last_word(text, len(text))


class _SplitWriter:
    """Joins the arrays of chunks on disk, and shuffles the samples of each block."""

    def __init__(self, spool: Spool, seed: int) -> None:
        self._spool = spool
        self._seed = seed
        self._num_tokens = 0
        self._num_shuffled = 0
        self.num_samples = 0
        self.largest_token = 0
        spool.append("starts", np.zeros(1, np.int64))

    def add_chunk(self, arrays: dict[str, np.ndarray]) -> None:
        """Append the result of ``to_arrays`` for a chunk's split."""
        spool = self._spool
        ids = arrays["ids"]
        for name, default in _OPTIONAL.items():
            if name in arrays and name not in spool.arrays:  # No earlier chunk has had any.
                for start in range(0, self._num_tokens, CHUNK_BYTES):
                    spool.append(name, np.full(min(CHUNK_BYTES, self._num_tokens - start), default))
            if name in arrays or name in spool.arrays:
                spool.append(name, arrays.get(name, np.full(len(ids), default)))
        spool.append("ids", ids)
        spool.append("places", arrays["places"])
        if "labels" in arrays:
            spool.append("labels", arrays["labels"])
        spool.append("starts", arrays["starts"][1:] + self._num_tokens)
        if "spans" in arrays:
            spool.append("spans", arrays["spans"] + self._num_tokens)
            self.num_samples += len(arrays["spans"]) // 2
        else:
            self.num_samples += len(arrays["starts"]) - 1
        self._num_tokens += len(ids)
        self.largest_token = max(self.largest_token, int(ids.max(initial=0)))

    def end_block(self) -> None:
        """Shuffle the samples since the last call, so that a batch has those of many texts."""
        first = self._num_shuffled
        order = epoch_order(self.num_samples - first, self._seed, first)
        self._spool.append("order", first + order.numpy())
        self._num_shuffled = self.num_samples

    def repeat_order(self, scale: float) -> None:
        """Let the samples recur, until their order is ``scale`` times as long."""
        count = math.ceil((scale - 1) * self.num_samples)
        self._spool.append("order", np.resize(np.arange(self.num_samples), count))

    def finish(self, is_partial: bool) -> TextSplit:
        """Return the split of all chunks."""
        split = TextSplit.from_arrays({name: x.map() for name, x in self._spool.arrays.items()})
        return dataclasses.replace(split, is_partial=is_partial, spool=self._spool)


class _Settings(NamedTuple):
    """What another process needs to know of a ``SplitBuilder`` and of its tokenizer."""

    config: Config
    classes: Sequence[str]
    context: int
    packed: bool
    pad_id: int | None
    thinking: str | None


class _ChunkTokenizer:
    """Turns chunks into arrays, with the settings of a builder in this process or in another."""

    def __init__(self, settings: _Settings) -> None:
        self._settings = settings
        self._tokenizer = Tokenizer.from_config(settings.config)
        self._tokenizer.thinking_mode = settings.thinking
        self._tokenizer.skip_offsets("A trial, in 2 lines:\n  déjà vu.")

    def __call__(self, chunk: _Chunk) -> _Tokenized:
        faults = Faults()
        try:
            return self._tokenize(chunk, faults)
        except ConfigError:
            usable = keep_usable(self._settings.config, self._tokenizer, chunk.records, faults)
        leads = {id(chunk.records[at]): lead for at, lead in chunk.leads.items()}
        moved = {at: leads[id(record)] for at, record in enumerate(usable) if id(record) in leads}
        return self._tokenize(_Chunk(usable, moved), faults)

    def _tokenize(self, chunk: _Chunk, faults: Faults) -> _Tokenized:
        tokenizer = self._tokenizer
        leads = {}
        if tokenizer.bos_id is None:  # Otherwise a piece's first token is predicted from BOS.
            ends = {at: tokenizer.encode_verbatim(text) for at, text in chunk.leads.items()}
            leads = {at: ids[-1] for at, ids in ends.items() if ids}
        config, classes, context, packed, pad_id, _ = self._settings
        builder = SplitBuilder(config, tokenizer, classes, context, packed, pad_id=pad_id)
        split = builder.pack_split(builder.build_split(chunk.records, leads))
        targets = count_targets_by_file(split)
        hashes = hash_trained(chunk.records)
        return _Tokenized(
            split.to_arrays(), builder.get_counts(), targets, faults.to_tuple(), hashes
        )


def _map_chunks(
    builder: SplitBuilder, chunks: Iterator[_Chunk], count: int
) -> Generator[_Tokenized]:
    """Yield the results of ``count`` chunks in order, from several processes if that pays."""
    config = builder.config.draft()
    # With a context, a long text is truncated and counted, instead of refusing the whole file. A
    # classifier refuses it as in a small file, unless its run has begun and must go on.
    if not builder.classes or config.data.is_split:
        model = dataclasses.replace(config.model, context=builder.context)
        config = dataclasses.replace(config, model=model)
    layout = builder.classes, builder.context, builder.packed, builder.pad_id
    settings = _Settings(config, *layout, builder.tokenizer.thinking_mode)
    workers = _count_workers() if count >= _MIN_PARALLEL_CHUNKS else 1
    if workers == 1:
        yield from map(_ChunkTokenizer(settings), chunks)
        return
    # Templates are rendered in Python, so threads would take turns.
    start = multiprocessing.get_context("fork" if sys.platform == "linux" else "spawn")
    pool = ProcessPoolExecutor(workers, start, _start_worker, (os.getpid(), settings))
    try:
        with warnings.catch_warnings():  # Python 3.12 warns of threads, which no worker needs.
            warnings.simplefilter("ignore", DeprecationWarning)
            first = itertools.islice(chunks, 2 * workers)
            pending = collections.deque(pool.submit(_run_worker, chunk) for chunk in first)
        while pending:
            result = pending.popleft().result()
            pending.extend(pool.submit(_run_worker, chunk) for chunk in itertools.islice(chunks, 1))
            yield result
    except BrokenProcessPool:
        raise ConfigError("a process that tokenizes has ended, as if memory had run out") from None
    finally:
        pool.shutdown(cancel_futures=True)


def _count_workers() -> int:
    if multiprocessing.current_process().daemon:  # Such a process may not start others.
        return 1
    room = (ram.available_memory() or math.inf) / _PROCESS_BYTES
    return max(1, int(min(count_usable_cores(), room)))


_WORKER: list[_ChunkTokenizer] = []  # A pool has no other way to keep the state of a process.


def _start_worker(parent: int, settings: _Settings) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent ends the pool.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    torch.set_num_threads(1)
    threading.Thread(target=_exit_with_parent, args=(parent,), daemon=True).start()
    plugins.load_all(settings.config.plugin, quiet=True)
    _WORKER.append(_ChunkTokenizer(settings))


def _exit_with_parent(parent: int) -> None:
    while os.getppid() == parent and psutil.pid_exists(parent):  # Windows keeps the number.
        time.sleep(0.2)
    os._exit(1)


def _run_worker(chunk: _Chunk) -> _Tokenized:
    return _WORKER[0](chunk)

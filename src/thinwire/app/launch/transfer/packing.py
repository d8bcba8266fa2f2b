"""Plans the files that hold each machine's stages, and writes them one tensor at a time.

A quantized layer is sent as its buffers. Any other tensor is sent as the checkpoint stores it, or
in bfloat16 if it is held so. The receiver reads these like any checkpoint.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import re
import shutil
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import torch
import xxhash
from safetensors.torch import save_file
from torch import Tensor

from thinwire.app.config import by_name, plugins
from thinwire.app.config.config import Config
from thinwire.app.launch.local import processes
from thinwire.app.launch.transfer.receiving import DIGEST
from thinwire.app.planning.threads import default_threads
from thinwire.app.runs.stored_settings import is_kept
from thinwire.app.tasks.base import Data, find_pipeline_rank, list_stages
from thinwire.app.tasks.pretrained.facts import load_facts
from thinwire.app.tasks.pretrained.meta_model import build_meta_model
from thinwire.app.tasks.pretrained.model import Pretrained
from thinwire.app.tasks.pretrained.stage_loader import quantization_args
from thinwire.app.tasks.registry import task_of
from thinwire.models.files import Files, NoWeights, Partial, open_tensors, read, tensor_file
from thinwire.models.holding import Holding
from thinwire.models.stored_weights import StoredWeights, plain_name, untie_as_stored
from thinwire.models.weight_encoding import encode
from thinwire.models.widening import empty_parts
from thinwire.utils.console.words import one_line
from thinwire.utils.disk import patiently
from thinwire.utils.weight_formats import MXFP4

JOB = "job.json"
ERROR = "error.txt"
_AHEAD = 1 << 26  # bytes that may wait on the disk to be sent, before the next tensor is written


class TensorEntry(NamedTuple):
    """The tensor ``name`` in a ``form`` of ``tensor_file``, with the ``size`` of its values."""

    name: str
    form: str
    size: int
    is_transposed: bool = False


def has_untied_head(config: Config, has_data: bool) -> bool:
    """Return whether a run unties the head of its model, which only all shards together tell."""
    if not config.model.may_untie_head or is_kept(config.model.source):
        return False
    # A job with data has the model's facts already. Finding them takes longer than the test below.
    if has_data and not load_facts(config).has_ties:
        return False
    try:
        return untie_as_stored(build_meta_model(config), Files(config.model.source))
    except NoWeights:  # That is reported after the memory verdict.
        return False


def plan_stage_files(
    config: Config,
    folder: str,
    is_untied: bool,
    scratch: Path,
    trained: Path | None = None,
    is_cut: bool = True,
    data: Data | None = None,
) -> dict[str, Any]:
    """Return the ``folder`` of a run's model, its ``Partial``, and each slot's items by file.

    With the folder of a ``trained`` run, the model is built without the data; otherwise they are
    loaded, unless ``data`` has them. Until the model ``is_cut`` by an arrangement, its files are
    only checked, and the slots stay empty.
    """
    files = Files(folder)
    slots: list[dict[str, TensorEntry]] = [{} for _ in range(config.machines or 1)]
    names = []
    if not is_kept(folder):  # All weights of a kept model are in the run's checkpoint.
        with contextlib.suppress(NoWeights):  # That is reported after the memory verdict.
            names = [*files.weights()]
    sizes = _read_tensor_sizes(files) if names else {}
    plan = {"folder": folder, "partial": Partial(names, is_untied), "slots": slots}
    if not (names and is_cut):
        return plan
    task = task_of(config)
    if trained is None:
        model = task.build_model(config, data or task.load_data(config, scratch))
    else:
        model = task.build_generation(config, trained).model
    assert isinstance(model, Pretrained)
    stored = StoredWeights(model.base, files)
    # The ranks of the starting machine read the model's own files.
    for rank in range(config.get_ranks(0).stop, config.processes):
        indices = list_stages(config, find_pipeline_rank(config, rank))
        holding = Holding(
            [model.stages[i] for i in indices], model.base, *quantization_args(config)
        )
        for item in _iter_held_tensors(holding, stored, sizes):
            slots[config.get_machine(rank)][tensor_file(item.name, item.form)] = item
    return plan


def _read_tensor_sizes(files: Files) -> dict[str, tuple[int, int]]:
    """Return the number of values of each stored tensor, and the bits of a value."""
    sizes = {}
    for shard in {*files.weights().values()}:
        with open_tensors(files.need(shard)) as file:
            for name in [*file.keys()]:
                tensor = file.get_slice(name)
                # The name of a dtype has its bits, as "BF16" has. "BOOL" takes a byte.
                digits = re.search(r"\d+", tensor.get_dtype())
                bits = int(digits[0]) if digits else 8
                sizes[name] = (math.prod(tensor.get_shape()), bits)
    absent = files.weights().keys() - sizes.keys()
    if absent:
        raise ValueError(f"{files.source} lacks {min(absent)}, though its index names it")
    return sizes


def _iter_held_tensors(
    holding: Holding, stored: StoredWeights, sizes: Mapping[str, tuple[int, int]]
) -> Iterator[TensorEntry]:
    """Yield an item for each stored tensor that a rank holds."""
    for name in holding.quantized:
        if name not in stored:
            continue
        form = holding.get_form(name)
        size = sum(part.nbytes for part in empty_parts(holding.shape(name), form).values())
        yield TensorEntry(plain_name(name), form, size, holding.quantized[name])
    others = [name for name in holding.tensors if name not in holding.quantized]
    for name, is_narrow in stored.sources(others, holding.narrow).items():
        count, bits = sizes[name]
        if is_narrow and bits > 16:
            yield TensorEntry(name, "bfloat16", 2 * count)
        else:
            yield TensorEntry(name, "", count * bits // 8)


def read_tensors_by_file(
    config: Config, folder: str, items: Mapping[str, TensorEntry]
) -> Iterator[tuple[str, dict[str, Tensor]]]:
    """Yield each file of ``items`` with its tensors, which are read from the model's ``folder``."""
    files = Files(folder)
    weights = files.weights()
    stored = None  # This needs a model to be built, so it waits for the first quantized layer.
    for file, (name, form, _, is_transposed) in items.items():
        if form in ("", "bfloat16"):
            x = read(files, {name: name}, weights, lambda name, tensor: tensor)[name]
            yield file, {name: x.bfloat16() if form else x}
            continue
        if stored is None:
            model = build_meta_model(config)
            stored = StoredWeights(model, files)
        if form == MXFP4 and is_transposed:
            parts = stored.read_mxfp4(name, model.get_parameter(name).mT.shape)
            if parts is not None:
                yield file, parts
                continue
        ((_, x),) = stored.read([name])
        if is_transposed:
            x = x.mT
        if x.dim() == 2:
            yield file, encode(x, form)
        else:
            experts = [encode(matrix, form) for matrix in x]
            yield file, {part: torch.stack([e[part] for e in experts]) for part in experts[0]}


def write_stage_files(folder: str) -> int:
    """Write the files of the job in ``folder``, while a ``StageSender`` takes them away."""
    spool = Path(folder)

    def exit_with_parent() -> None:
        os.read(pipe, 1)  # Nothing is written to the pipe, so this returns when it closes.
        shutil.rmtree(spool, ignore_errors=True)
        os._exit(1)

    pipe = processes.detach_stdin()
    threading.Thread(target=exit_with_parent, daemon=True).start()
    job = json.loads((spool / JOB).read_bytes())
    config = by_name.build(job["settings"])
    items = {file: TensorEntry(*fields) for file, fields in job["items"].items()}
    # The parent has only one thread, so that it can fork. Quantizing should take all cores.
    torch.set_num_threads(default_threads(config, 1))
    waiting: dict[Path, int] = {}  # the sizes of the files that have not been sent yet
    try:
        plugins.load_all(config.plugin, quiet=True)
        for file, tensors in read_tensors_by_file(config, job["folder"], items):
            while sum(waiting.values()) > _AHEAD:
                time.sleep(0.01)
                waiting = {path: size for path, size in waiting.items() if path.exists()}
            temporary = spool / "part"
            save_file(tensors, temporary)
            with temporary.open("rb") as written:
                digest = hashlib.file_digest(written, xxhash.xxh3_128).hexdigest()
            waiting[spool / file] = temporary.stat().st_size
            # The digest is written first, since the sender waits only for the tensor's file.
            (spool / (file + DIGEST)).write_text(digest, encoding="ascii")
            patiently(temporary.replace, spool / file)
    except Exception as error:  # noqa: BLE001  A damaged checkpoint fails in any way.
        (spool / ERROR).write_text(one_line(error), encoding="utf-8")
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(write_stage_files(*sys.argv[1:]))

"""``thinwire export`` and ``--export-to``: write a trained model as other libraries read it."""

from __future__ import annotations

import itertools
import os
import re
import shutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import torch
from rich.console import Console
from torch import Tensor

import thinwire as tw
from thinwire import ranks
from thinwire.app.config import by_name, plugins
from thinwire.app.config.config import (
    CAUSAL,
    KINDS,
    LANGUAGE,
    QUANTIZED,
    VISION,
    Config,
    ConfigError,
)
from thinwire.app.config.plans import OFF, forward_text
from thinwire.app.config.requests import ORIGINAL
from thinwire.app.export import gguf, model_usage, pretrained, publish
from thinwire.app.export.gguf import hf_converter, projector
from thinwire.app.export.gpt import save_as_gpt2
from thinwire.app.runs import inference_settings, migration, out_folder, result
from thinwire.app.runs.checkpoint import checkpoint_part, copied
from thinwire.app.runs.checkpoint.latest import find_checkpoint
from thinwire.app.runs.checkpoint.weights import INITIAL_PREFIX, MODEL_FILE
from thinwire.app.runs.migration.exports import is_early_export
from thinwire.app.runs.new_folder import atomic_folder, list_kept_folders
from thinwire.app.runs.run_exports import read_card_metadata, remember_run
from thinwire.app.runs.run_folder import RunFolder
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.app.tasks.pretrained.base_model import provenance
from thinwire.app.tasks.pretrained.chats.chat_setup import find_system_prompt, load_chat_setup
from thinwire.app.train.checkpoint import base_model, loading
from thinwire.app.train.place import RankPlace
from thinwire.app.train.report import loggers
from thinwire.models.files import Files
from thinwire.models.tensor_files import TensorFiles, check_space, to_layout, write_tensors
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.errors import NoSpaceError, blame
from thinwire.utils.console.screen import console, say, say_detail, waiting
from thinwire.utils.console.words import shell_line
from thinwire.utils.disk import close_folder
from thinwire.utils.signals import clean_up_on_signal

_CHUNK_BYTES = 2**23  # of a file that one rank sends to another
_MERGED = "merged"  # the folder in which llama.cpp's converter finds a model


def export_run(
    config: Config,
    folder: Path,
    form: str,
    out: Path,
    dtype: str | None = None,
    step: int | None = None,
    merge_into: str | None = None,
) -> int:
    """Write the model of the run in ``folder`` into the new folder ``out``; returns the exit code.

    That is the run's result, unless ``step`` names another checkpoint. ``merge_into`` is
    ``original`` or, by default, ``held``. Raises ConfigError if the model can't be exported;
    nothing is written then.
    """
    if dtype is not None:
        _check_dtype(dtype, form)
    if merge_into is not None and form not in ("hf", gguf.MERGED):
        raise ConfigError(f"--to {form} merges nothing; leave --merge-into out")
    as_held = merge_into != ORIGINAL
    if not as_held:
        pretrained.check_has_base(config, folder)
    plugins.load_all(config.plugin)
    if form in gguf.FORMS:
        dtype = gguf.shorten_type(dtype or "f16")
        pretrained.check_gguf_exportable(config, form, folder, dtype)
    shards = result.find_shards(folder, step)
    has_prompt = config.push is not None and KINDS[config.model.kind] == CAUSAL
    check_destinations(config, system=find_system_prompt(config, folder) if has_prompt else None)
    saved_step = shards[0].manifest["step"]
    _write_export(
        config,
        folder,
        lambda _: open_weights(config, shards),
        saved_step,
        form,
        out,
        dtype,
        as_held,
    )
    rounding = _describe_rounding(config, form, dtype)
    if rounding:
        line = f"note: these are not the weights that were validated, since {rounding}"
        say(console(True), f"{line}; the loss and the answers may differ")
    return 0


def _describe_rounding(config: Config, form: str, dtype: str | None) -> str | None:
    """Return how ``dtype`` changes the weights with which the run has computed, if it does."""
    # Rounding to float16 keeps three more bits than to bfloat16, and is not worth a note.
    precise = ["float32", "float16"]
    if not config.lora.rank:  # Only a merge leaves the values that this type can hold.
        precise.append(str(config.model.dtype))
    if dtype is None or gguf.DTYPES.get(dtype, dtype) in precise:
        return None
    rounding = f"the weights are rounded to {dtype}"
    if gguf.DTYPES.get(dtype, dtype) == "bfloat16" and form != gguf.ADAPTER:
        rounding += " (stochastically where a small change would be lost)"
    return rounding


def _check_dtype(dtype: str, form: str) -> None:
    """Raise ConfigError unless an export to ``form`` can have weights of ``dtype``."""
    if form not in ("hf", *gguf.FORMS):
        raise ConfigError(f"--to {form} writes the weights as they were trained; leave --dtype out")
    if form == "hf" and dtype in ("q8_0", *gguf.BELOW_8_BITS):
        raise ConfigError(f"--dtype {dtype} is a type of GGUF; add --to gguf")
    if form == gguf.ADAPTER and dtype in gguf.BELOW_8_BITS:
        raise ConfigError(
            f"--dtype {dtype} is for a whole model; use --to gguf, or leave --dtype out, since an "
            f"adapter in f16 also runs on a base in {dtype}"
        )


def check_destinations(
    config: Config, folder: Path | None = None, system: str | None = None
) -> None:
    """Raise ConfigError if ``--log``, ``--export-to`` or ``--push`` would fail later in a run.

    The run in ``folder`` may replace its own earlier export. ``system`` is the system prompt that
    its chats share, if they have been read.
    """
    loggers.parse_logger_names(config)
    if config.export_to is not None:
        out = Path(config.export_to).absolute()
        is_taken = os.path.lexists(out) and not (folder and _is_export_of_run(out, folder))
        if is_taken or Path(config.out or "runs").absolute().is_relative_to(out):
            raise ConfigError(
                f"--export-to {config.export_to} is taken; name a new folder, or none"
            )
        parent = next(path for path in out.parents if os.path.lexists(path))
        if not parent.is_dir() or not os.access(parent, os.W_OK):
            raise ConfigError(f"--export-to {config.export_to}: can't make a folder in {parent}")
    if config.push is not None:
        recorded = RunInfo.read_if_any(folder).system if folder else None
        publish.check_push_access(config.push, system or recorded or config.data.system or "")


def _is_export_of_run(out: Path, folder: Path) -> bool:
    """Return whether ``out`` is an export of the run in ``folder``."""
    if not out.is_dir():
        return False
    if is_early_export(out):
        return out.resolve().parent == folder.resolve()
    return bool(read_card_metadata(out).get("run") == RunInfo.read(folder).run)


def is_export_current(config: Config, folder: Path) -> bool:
    """Return whether ``export_to`` has the result of the run in ``folder``."""
    out = Path(str(config.export_to))
    if not (_is_export_of_run(out, folder) and any(out.glob("*.safetensors"))):
        return False
    return read_card_metadata(out).get("step") == RunInfo.read(folder).result_step


def gather_and_export(config: Config, place: RankPlace, run_folder: RunFolder) -> None:
    """Gather a complete run's model on rank 0, which writes it to ``export_to`` (collective)."""
    latest, _ = find_checkpoint(run_folder, place.rank, place.world_size)
    assert latest is not None
    if place.rank == 0:
        step = RunInfo.read(run_folder.folder).result_step
        if latest.key.step != step:
            raise ConfigError(f"step {step} of {run_folder.folder}, its result, is damaged")

    # Each shard that rank 0 can't read is sent by the first rank that can.
    local_shards = loading.first_replica_shards(latest)
    files = {writer: shard.folder / MODEL_FILE for writer, shard in local_shards.items()}
    held = ranks.gather_json([[shard, path.stat().st_size] for shard, path in files.items()])
    # Under torchrun, nothing else gives the first machine the shards that chat and export need.
    keeps_copy = bool(config.lora.rank) and not config.machines
    senders: dict[int, tuple[int, int]] = {}
    for rank, shards in enumerate(held):
        for shard, size in shards:
            senders.setdefault(shard, (rank, size))
    remote = {shard: senders[shard] for shard in sorted(senders) if senders[shard][0] != 0}
    for shard, (sender, _) in remote.items():
        if sender == place.rank:
            _send_file(files[shard])
            ranks.send_bytes(files[shard].with_name(checkpoint_part.MANIFEST).read_bytes(), 0)

    def collect_weights(scratch: Path) -> Mapping[str, Tensor]:
        received = sum(size for _, size in remote.values())
        if received:  # These files stay until the export is complete.
            check_space(scratch, received + _estimate_export(config, [*files.values()], received))
        parent = scratch / checkpoint_part.COPY
        paths = _receive_shards(remote, latest.key.step, parent)
        if paths and keeps_copy:
            copy = run_folder.shard_root / checkpoint_part.COPY
            copied.delete_copy(copy)
            shutil.copytree(parent, copy, dirs_exist_ok=True)
        return _open_model_files(config, [*files.values(), *paths])

    if place.rank == 0:
        _write_final_export(config, run_folder.folder, collect_weights, latest.key.step)
    elif run_folder.local_rank == 0:
        _mark_export_done(run_folder.folder)


def _estimate_export(config: Config, local_files: Sequence[Path], remote_bytes: int) -> int:
    """Return the bytes of a run's weights, taking the others' files to be like the local ones."""
    weights = sum(x.nbytes for x in to_layout(_open_model_files(config, local_files)).values())
    local_bytes = sum(path.stat().st_size for path in local_files)
    return weights + remote_bytes * weights // max(1, local_bytes)


def export_local_copy(config: Config, folder: Path, exported_step: int = 0) -> None:
    """Write the model of a complete run to ``export_to``, from the shards on this machine.

    The adapter of ``exported_step`` has been written already, and a program may be reading it. If
    that is the result, only its model card is completed.
    """
    shards = result.find_shards(folder)
    step = shards[0].manifest["step"]
    is_written = step == exported_step and is_export_current(config, folder)
    _write_final_export(config, folder, lambda _: open_weights(config, shards), step, is_written)


def _write_final_export(
    config: Config,
    folder: Path,
    fetch: Callable[[Path], Mapping[str, Tensor]],
    step: int,
    is_written: bool = False,
) -> None:
    full_form = "safetensors" if KINDS[config.model.kind] == VISION else "hf"
    form = "adapter" if config.lora.rank else full_form
    out = Path(str(config.export_to))
    local_config = inference_settings.load_to_evaluate(
        folder, {"push": config.push, "json": config.json, "plugin": config.plugin}
    )
    if os.path.lexists(out) and not _is_export_of_run(out, folder):  # It was made during the run.
        raise ConfigError(f"--export-to {out} is taken; move that folder away")
    try:
        if is_written:
            with blame(f"--export-to {out}", OSError):
                publish.complete_model_card(out, result.read_explanation(folder, step), config.push)
            usage = model_usage.describe_usage(local_config, folder, form, out)
            _announce_export(local_config, folder, to_layout(fetch(out)), usage, step, form, out)
        else:
            _write_export(local_config, folder, fetch, step, form, out)
    except NoSpaceError:
        command = shell_line("thinwire", "export", str(folder), "--to", form, "--out", "FOLDER")
        raise ConfigError(
            f"the disk of {out} has no room for the export; free some space, or write it to "
            f"another disk with: {command}"
        ) from None
    _mark_export_done(folder)


def _mark_export_done(folder: Path) -> None:
    """Note that the export is done: repeating or extending the run must not upload again."""
    # The settings that the run had may have been lowered for lack of memory.
    stored = migration.read_settings(folder)
    out_folder.write_config(folder, by_name.build(stored | {"export_to": None, "push": None}))


def _send_file(path: Path) -> None:
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            ranks.send_bytes(chunk, 0)


def _receive_shards(shards: Mapping[int, tuple[int, int]], step: int, parent: Path) -> list[Path]:
    """Store the weights of other ranks below ``parent`` as they arrive, and return their files.

    ``shards`` has the sender and the size of each, by the rank that has written it.
    """
    name = checkpoint_part.step_folder_name(step)
    paths = []
    with Bar("collecting the weights", sum(size for _, size in shards.values())) as bar:
        for writer, (sender, size) in shards.items():
            folder = checkpoint_part.rank_folder(parent, int(writer)) / name
            checkpoint_part.create_rank_folder(folder.parent)
            folder.mkdir()
            with (folder / MODEL_FILE).open("wb") as file:
                for _ in range(0, size, _CHUNK_BYTES):
                    bar.advance(file.write(ranks.receive_bytes(sender)))
            (folder / checkpoint_part.MANIFEST).write_bytes(ranks.receive_bytes(sender))
            checkpoint_part.trim_to_model(folder)
            paths.append(folder / MODEL_FILE)
    return paths


def _write_export(
    config: Config,
    folder: Path,
    fetch: Callable[[Path], Mapping[str, Tensor]],
    step: int,
    form: str,
    out: Path,
    dtype: str | None = None,
    as_held: bool = True,
) -> None:
    """Write and upload an export; ``fetch`` returns the weights, and gets a scratch folder."""
    is_merged = form in ("hf", gguf.MERGED)
    is_quantized = config.model.dtype in QUANTIZED
    held_type = config.model.dtype if is_merged and as_held and is_quantized else None
    if is_merged or (form == "adapter" and _adapter_exports_base(config, folder)):
        base_model.check_base_unchanged(config, folder)
    if out.resolve().is_relative_to(folder.resolve()):
        close_folder(folder)  # A copy may have left it open.
    _, keep_as = _list_earlier_exports(out, folder)
    with (
        atomic_folder(out, keep_as if _is_export_of_run(out, folder) else None) as temporary,
        clean_up_on_signal(lambda: shutil.rmtree(temporary, ignore_errors=True)),
        waiting(console(config.json), "writing the model …"),
    ):
        scratch = temporary / ".received"
        scratch.mkdir()
        weights = fetch(scratch)
        layout = to_layout(weights)
        _write_files(config, weights, folder, form, scratch, out, dtype, as_held)
        shutil.rmtree(scratch)
        usage = _write_card(config, folder, form, step, temporary, held_type)
    _announce_export(config, folder, layout, usage, step, form, out, held_type)


def _list_earlier_exports(out: Path, folder: Path) -> tuple[list[Path], Path]:
    """Return the exports that this training has replaced in ``out``, and the path for the next."""
    return list_kept_folders(out, f"-before-{RunInfo.read_if_any(folder).steps}-steps")


def _write_card(
    config: Config, folder: Path, form: str, step: int, out: Path, held_type: str | None = None
) -> model_usage.Usage:
    """Write the model card of the export in ``out``, and return how that export is used."""
    run = StoredRun(folder)
    remember_run(folder)
    is_for_quantized = form == "adapter" and config.model.dtype in QUANTIZED
    held_in = config.model.dtype if is_for_quantized else None
    usage = model_usage.describe_usage(config, folder, form, out)
    publish.write_model_card(
        run.read_config(),
        form,
        step,
        out,
        provenance.make_card_metadata(run.info.run, step, run.base_identity, held_type, held_in),
        usage.markdown,
        result.read_explanation(folder, step),
        usage.setup.max_pixels,
    )
    return usage


def _announce_export(
    config: Config,
    folder: Path,
    layout: Mapping[str, Tensor],
    usage: model_usage.Usage,
    step: int,
    form: str,
    out: Path,
    held_type: str | None = None,
) -> None:
    """Say what has been written to ``out``, and upload it if that is asked for."""
    screen = console(config.json)
    values = sum(tensor.numel() for tensor in layout.values())
    merged = ", merged into their base" if form in ("hf", gguf.MERGED) and config.lora.rank else ""
    content = f"{values:,} values in {len(layout)} tensors{merged}"
    kind = "adapter" if form in ("adapter", gguf.ADAPTER) else "model"
    held = f", with the base as held in {held_type}" if held_type else ""
    short = f"{kind} of step {step}{held}: {out}"
    say_detail(screen, f"step {step} of {folder}: {content}{held}, in {out}", short)
    earlier, _ = _list_earlier_exports(out, folder)
    if earlier:
        say(screen, f"the earlier export is kept in {earlier[-1]}")
    _warn_of_lossy_links(config)
    system = usage.setup.system
    if config.push is not None:
        say(screen, f"uploaded to {publish.push_to_hub(out, config.push, system)}")
    if usage.adds_system:
        say(screen, f"it has the system prompt of its training built in: {publish.shorten(system)}")
    elif system:
        say(screen, f"ask it with the system prompt of its training: {publish.shorten(system)}")
    if form == gguf.ADAPTER and config.model.dtype in QUANTIZED:
        command = shell_line("thinwire", "export", str(folder), "--to", gguf.MERGED)
        reason = model_usage.describe_quantized_base(config)
        say(screen, f"{reason}; for the validated model, run: {command}")
    elif form in gguf.FORMS:
        _print_gguf_commands(screen, form, folder, out, usage.setup.max_pixels is not None)
        if usage.setup.ignores_template:
            advice = model_usage.RAW_PROMPT_ADVICE
            say(screen, f"training has not used the chat template, so {advice}")
        if pretrained.needs_projector(config):
            say(console(True), f"note: {projector.describe_projector(out)}")
            say(screen, f"for images, run: {model_usage.format_image_command(form, out, out)}")


def _write_files(
    config: Config,
    weights: Mapping[str, Tensor],
    folder: Path,
    form: str,
    scratch: Path,
    out: Path,
    dtype: str | None,
    as_held: bool,
) -> None:
    """Write a model into the folder above ``scratch``, which will be named ``out``."""
    temporary = scratch.parent
    if form == "safetensors":
        write_tensors(to_layout(weights), weights.items(), temporary / MODEL_FILE)
    elif form in gguf.FORMS:
        assert dtype is not None
        if pretrained.needs_hf_converter(config):
            _merge_and_convert(config, weights, folder, scratch, out, dtype, as_held)
        else:
            pretrained.export_gguf(config, weights, form, folder, temporary, dtype, as_held)
        if pretrained.needs_projector(config):
            _add_projector(config, form, scratch)
    else:
        stored_as = getattr(torch, gguf.DTYPES.get(dtype, dtype)) if dtype else None
        write_for_transformers(config, weights, form, folder, temporary, stored_as, as_held)
        publish.update_base_path(temporary, out)
    if form in ("adapter", "hf") and KINDS[config.model.kind] == CAUSAL:
        load_chat_setup(config, folder).write(temporary)


def write_for_transformers(
    config: Config,
    weights: Mapping[str, Tensor],
    form: str,
    folder: Path,
    out: Path,
    dtype: torch.dtype | None = None,
    as_held: bool = True,
) -> None:
    """Write the run in ``folder`` to ``out`` in the ``form`` ``hf`` or ``adapter``.

    Raises ConfigError if the run's kind of model has no such form.
    """
    task = KINDS[config.model.kind]
    if task == VISION:
        raise ConfigError(
            f"{folder} has trained a {config.model.kind}, which no other library can load; use "
            "--to safetensors"
        )
    if form == "adapter" and config.lora.rank is None:
        raise ConfigError(f"{folder} has trained all weights, no adapter; use --to hf")
    if task == LANGUAGE:
        save_as_gpt2(config.model, weights, out, dtype)
    else:
        pretrained.export_run(config, weights, form, folder, out, dtype, as_held)


def _add_projector(config: Config, form: str, scratch: Path) -> None:
    """Try to add the projector to the export above ``scratch``, and mention it in the Modelfile."""
    export = scratch.parent
    if form == gguf.MERGED:  # An adapter is exported without downloading its base.
        merged = scratch / _MERGED
        weights = str(merged) if merged.exists() else config.model.source
        for note in projector.write_projector(weights, config.model.files, scratch, export):
            say(console(True), f"note: {note}")
    projector.add_modelfile_comment(export, model_usage.format_image_command(form, export, Path()))


def _warn_of_lossy_links(config: Config) -> None:
    """Say if a model may have learned to rely on the compression of its links."""
    plan = config.plan
    if config.num_stages > 1 and (
        plan.merge or (plan.forward != OFF and tw.scheme(plan.forward).sparse)
    ):
        say(
            console(True),
            f"note: it was trained with {forward_text(plan)}, and may do worse without; see "
            "thinwire compensate",
        )


def _merge_and_convert(
    config: Config,
    weights: Mapping[str, Tensor],
    folder: Path,
    scratch: Path,
    out: Path,
    dtype: str,
    as_held: bool,
) -> None:
    """Merge a run in ``scratch``, and let llama.cpp's converter write GGUF into the folder above.

    If the converter fails, the merged model is kept beside ``out``, since a merge can take an hour.
    """
    merged = scratch / _MERGED
    # The converter would round to nearest, which loses small changes in bfloat16.
    stored_as = torch.bfloat16 if dtype == "bf16" else None
    bits = hf_converter.count_written_bits(dtype)
    pretrained.export_run(config, weights, "hf", folder, merged, stored_as, as_held, bits)
    try:
        with waiting(console(config.json), "converting the model with llama.cpp …"):
            pretrained.convert_to_gguf(config, folder, merged, scratch.parent, dtype)
    except ConfigError as error:
        names = (f"{out.name}-merged{number or ''}" for number in itertools.count())
        rescued = next(path for path in map(out.with_name, names) if not os.path.lexists(path))
        merged.rename(rescued)
        raise ConfigError(
            f"{error}; the merged model is kept in {rescued}, so try again with: "
            f"{hf_converter.format_commands(rescued, dtype)}"
        ) from None


def _adapter_exports_base(config: Config, folder: Path) -> bool:
    """Return whether the export of an adapter reads values of the base."""
    if config.lora.tokens is not None and not pretrained.read_backup_rows(folder):
        return True
    # A classifier's folder may hold its base, unless that is gone.
    is_classifier = config.model.kind.endswith("classifier")
    return is_classifier and pretrained.is_base_readable(Files(config.model.source))


def _print_gguf_commands(
    screen: Console, form: str, folder: Path, out: Path, has_images: bool
) -> None:
    """Print how llama.cpp serves a GGUF export, and how Ollama imports it under its run's name."""
    say(screen, f"for llama.cpp, run: {model_usage.format_server_command(form, out, out)}")
    if form == gguf.ADAPTER:
        line = "for Ollama, export with --to gguf, since many of its releases can't apply adapters"
        say(screen, line)
        return
    name = "-".join(re.findall(r"[a-z0-9]+", folder.resolve().name.lower()))[:80] or "tuned"
    command = shell_line("ollama", "create", name, "-f", str(out / gguf.MODELFILE))
    caveat = ", with text only and no images" if has_images else ""
    say(screen, f"for Ollama{caveat}, run: {command}")


def open_weights(config: Config, shards: list[checkpoint_part.Shard]) -> Mapping[str, Tensor]:
    """Return the weights of a checkpoint by name; each is read when it is asked for."""
    return _open_model_files(config, [shard.folder / MODEL_FILE for shard in shards])


def _open_model_files(config: Config, paths: Sequence[Path]) -> Mapping[str, Tensor]:
    weights = TensorFiles(paths, migration.find_renaming(config))
    weights.leave_out(INITIAL_PREFIX)  # Only training needs the values with which it began.
    return weights

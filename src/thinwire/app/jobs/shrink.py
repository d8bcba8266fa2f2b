"""``thinwire shrink``: write a smaller model, and the settings that fine-tune it."""

from __future__ import annotations

import fnmatch
import json
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor

from thinwire.app.config import by_name, spelling
from thinwire.app.config.choices import Arrangement
from thinwire.app.config.config import KINDS, LANGUAGE, VISION, Config, ConfigError
from thinwire.app.config.model_kind import BUILT_IN
from thinwire.app.config.spelling import KEPT
from thinwire.app.data.files import to_absolute
from thinwire.app.export import export
from thinwire.app.planning.resolve.device import select_device
from thinwire.app.planning.resolve.machine import check_machine
from thinwire.app.planning.resolve.resolve import resolve
from thinwire.app.runs import inference_settings, result
from thinwire.app.runs.new_folder import atomic_folder
from thinwire.app.tasks.batches import Batch, epoch_order
from thinwire.app.tasks.registry import task_of
from thinwire.app.train import out_of_memory
from thinwire.models.files import SHRUNK
from thinwire.models.shrinking.compress import Shrunk, check, collaborative_compress
from thinwire.models.shrinking.layers import LAYOUT
from thinwire.utils import devices
from thinwire.utils.console.bar import Bar
from thinwire.utils.console.screen import console, say, small_table, waiting
from thinwire.utils.console.words import one_line, shell_line
from thinwire.utils.disk import write_json

RECIPE = "train.toml"
_ONE_STAGE = Arrangement(nproc=1, stages=1, microbatches=1).settings | {"lora.rank": None}
_INHERITED = ("data.", "model.kind", "model.context", "train.batch", "train.samples", "train.quick")
_HEADS = ("fc", "classifier*", "score")  # which other classes replace


def shrink_model(
    source: str, overrides: Mapping[str, Any], budget: float, method: str, out: Path
) -> int:
    """Shrink the model or run in ``source``, and return the exit code. Raises ConfigError.

    It is calibrated on the data that ``overrides`` name, or else on the run's data.
    """
    with (
        atomic_folder(out) as folder,
        out_of_memory.oom_as_config_error("lower --train.batch, or use --device cpu"),
    ):
        try:
            check(budget, method)
            values, weights = _load_source_model(source, overrides, folder / "whole")
            config = resolve(by_name.build(values | _ONE_STAGE))
            check_machine(config)
            shrunk = _shrink_and_save(config, weights, budget, method, folder)
        except ValueError as error:
            raise ConfigError(one_line(error)) from None
        shutil.rmtree(folder / "whole", ignore_errors=True)
        (folder / RECIPE).write_text(_format_finetune_toml(values, config, out), encoding="utf-8")
    _print_result(shrunk, out, config.json)
    return 0


def _load_source_model(
    source: str, overrides: Mapping[str, Any], scratch: Path
) -> tuple[dict[str, Any], Mapping[str, Tensor]]:
    """Return the model's settings, and its weights if it is a ResNet.

    The pretrained model of a run is written into ``scratch`` with its adapters merged.
    """
    folder = Path(source)
    if not (folder / spelling.CONFIG_FILE).is_file():
        if "data.path" not in overrides:
            raise ConfigError(
                f"{source} is no run folder; for a pretrained model name calibration data "
                "with --data.path"
            )
        return {**overrides, "model.path": source}, {}
    run = inference_settings.load_to_evaluate(folder, {"plugin": overrides.get("plugin", ())})
    if KINDS[run.model.kind] == LANGUAGE:
        raise ConfigError(f"for the built-in GPT, shrink the output of thinwire export {folder}")
    values = {}
    for setting in by_name.iter_settings():
        is_inherited = setting.name.startswith(_INHERITED) and setting.applies_to(run.model.kind)
        if is_inherited and setting.get_value(run) not in (None, ()):
            values[setting.name] = setting.get_value(run)
    values.update(overrides)
    weights = export.open_weights(run, result.find_shards(folder))
    if KINDS[run.model.kind] == VISION:
        return values | {"model.path": run.model.path}, weights
    export.write_for_transformers(run, weights, "hf", folder, scratch)
    return values | {"model.path": str(scratch)}, {}


def _shrink_and_save(
    config: Config, weights: Mapping[str, Tensor], budget: float, method: str, folder: Path
) -> Shrunk:
    """Shrink the model on batches of its training data, and write it into ``folder``."""
    torch.set_num_threads(config.threads or torch.get_num_threads())
    task = task_of(config)
    device = devices.activate(select_device(config.device))
    screen = console(config.json)
    with waiting(screen, "reading the data and the model …"):
        data = task.load_data(config.with_sampled_data())
        if data.images is not None:
            raise ConfigError(f"{data.source} has images, but a language model is shrunk on texts")
        model = task.build_model(config, data)
        samples = task.build_splits(config, data).training
        (module,) = model.build_stages([0])
        criterion = task.build_loss(model)
    try:
        module.load_state_dict(weights, strict=bool(weights))
    except RuntimeError:
        raise ValueError(f"the run has other channels or classes than {data.source}") from None

    def batch_loss(stage: Any, batch: Batch) -> Tensor:
        kwargs = {}
        if getattr(stage, "takes_lengths", False) and batch.lengths is not None:
            kwargs["lengths"] = batch.lengths.to(device)
        criterion.count = criterion.tokens(batch.target)
        return criterion(stage(*batch.model_inputs(device), **kwargs), batch.target.to(device))

    is_vision = KINDS[config.model.kind] == VISION
    rows = config.train.batch if is_vision else (config.train.batch + 7) // 8
    batches = map(samples.get_batch, epoch_order(len(samples), config.train.seed, 0).split(rows))
    heads = [head for head in _HEADS if fnmatch.filter(dict(module.named_modules()), head)]
    with Bar("shrinking", 1, screen) as bar:
        options: dict[str, Any] = {"method": method, "keep": heads, "advance": bar.advance}
        shrunk = collaborative_compress(
            module.to(device), budget, batches, loss=batch_loss, **options
        )
    tensors = model.named_tensors([shrunk.model])  # type: ignore[list-item]
    on_cpu = {name: tensor.detach().cpu().contiguous() for name, tensor in tensors.items()}
    save_file(on_cpu, folder / SHRUNK, {"format": "pt"})
    task.save_base_files(config, data, folder)
    _write_model_config(config, module, shrunk, folder)
    return shrunk


def _write_model_config(config: Config, module: Any, shrunk: Shrunk, folder: Path) -> None:
    """Move the model's files up into ``folder``, and add the new layout to ``config.json``."""
    entries: dict[str, Any] = {BUILT_IN: config.model.kind}
    if (folder / KEPT).is_dir():
        shutil.copytree(folder / KEPT, folder, dirs_exist_ok=True)
        shutil.rmtree(folder / KEPT)
        entries |= json.loads((folder / "config.json").read_text(encoding="utf-8"))
    if KINDS[config.model.kind] != VISION:
        entries["architectures"] = [module.whole_class.__name__]
    entries[LAYOUT] = {**entries.get(LAYOUT, {}), **shrunk.layout}
    write_json(folder / "config.json", entries)


def _format_finetune_toml(values: Mapping[str, Any], config: Config, out: Path) -> str:
    """Return the settings of a short fine-tuning on the same data."""
    defaults: dict[str, Any] = {"train.epochs": 2}
    if KINDS[config.model.kind] == VISION:
        defaults["train.lr"] = 0.02
    paths = {"data.path": config.data.path, "data.validation": config.data.validation_path}
    resolved = {name: to_absolute(path) for name, path in paths.items() if path}
    dotted = {name: value for name, value in values.items() if "." in name}
    return spelling.format_toml(defaults | dotted | resolved | {"model.path": str(out.absolute())})


def _print_result(shrunk: Shrunk, out: Path, as_json: bool) -> None:
    """Print the model's size and loss before and after, and the command that fine-tunes it."""
    screen = console(as_json)
    table = small_table("", "before", "after", "")
    names = ("FLOPs of a batch", "parameters", "gradient bytes a step, raw")
    for name, before, after in zip(names, shrunk.before, shrunk.after, strict=False):
        table.add_row(name, f"{before:,}", f"{after:,}", f"{100 * after / before:.1f} %")
    table.add_row("loss", f"{shrunk.before.loss:.4f}", f"{shrunk.after.loss:.4f}")
    screen.print(table)
    say(screen, f"fine-tune it with: thinwire train {shell_line(str(out / RECIPE))}")
    if as_json:
        figures = {"before": shrunk.before._asdict(), "after": shrunk.after._asdict()}
        print(json.dumps(vars(shrunk) | figures | {"model": str(out)}, indent=2))

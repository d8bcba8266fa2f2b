"""``--log``: send a run's scalars to TensorBoard, W&B and trackio. Their errors never end a run."""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import math
import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

from thinwire.app.config.by_name import to_values
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.runs.run_folder import RunFolder
from thinwire.utils.console.words import one_line
from thinwire.utils.spec import nearest

_STEP_METRICS = ("loss", "grad_norm", "lr", "epoch", "step_ms")


class Logger(NamedTuple):
    """``log`` takes scalars by name and their step; ``close`` ends the logging."""

    log: Callable[[dict[str, float], int], object]
    close: Callable[[], object]


def _open_tensorboard(run_folder: RunFolder, config: Config, done: int) -> Logger:
    from torch.utils.tensorboard import SummaryWriter

    writer = SummaryWriter(run_folder.folder / "tensorboard", purge_step=done + 1, flush_secs=10)

    def log(values: dict[str, float], step: int) -> None:
        for name, value in values.items():
            writer.add_scalar(name, value, step)

    return Logger(log, writer.close)


def _open_wandb(run_folder: RunFolder, config: Config, done: int) -> Logger:
    wandb = importlib.import_module("wandb")
    settings = wandb.Settings(console="off", quiet=True)
    kwargs = _build_init_kwargs("WANDB", run_folder, config)
    run_id = run_folder.run_id + run_folder.branch
    run = wandb.init(id=run_id, dir=run_folder.folder, settings=settings, **kwargs)
    return Logger(lambda values, step: run.log(values, step=step), run.finish)


def _open_trackio(run_folder: RunFolder, config: Config, done: int) -> Logger:
    trackio = importlib.import_module("trackio")
    run = trackio.init(**_build_init_kwargs("TRACKIO", run_folder, config))
    return Logger(lambda values, step: run.log(values, step=step), run.finish)


def _build_init_kwargs(service: str, run_folder: RunFolder, config: Config) -> dict[str, Any]:
    default_name = f"{run_folder.folder.absolute().name}-{run_folder.run_id[:4]}"
    return {
        "project": os.environ.get(f"{service}_PROJECT", "thinwire"),
        "name": os.environ.get(f"{service}_NAME", default_name),
        "config": to_values(config),
        "resume": "allow",
    }


_OPENERS = {"tensorboard": _open_tensorboard, "wandb": _open_wandb, "trackio": _open_trackio}


def parse_logger_names(config: Config) -> list[str]:
    """Return the names in ``--log``; raises ConfigError for one that is not known or installed."""
    names = [*dict.fromkeys((config.log or "").lower().replace(",", " ").split())]
    for name in names:
        if name not in _OPENERS:
            raise ConfigError(f"--log: unknown '{name}'{nearest(name, _OPENERS)}")
        if importlib.util.find_spec(name) is None:
            raise ConfigError(f"--log {name} needs its package; pip install {name}")
    return names


class Loggers:
    """The loggers in ``names``, for a run that has already completed ``done`` steps."""

    def __init__(self, names: list[str], run_folder: RunFolder, config: Config, done: int) -> None:
        self._open: dict[str, Logger] = {}
        for name in names:
            with self._disable_on_error(name):
                self._open[name] = _OPENERS[name](run_folder, config, done)

    def log(self, record: Mapping[str, Any], metrics: Collection[str] = ()) -> None:
        """Pass on the usual scalars of a record of ``metrics.jsonl``, and its ``metrics``."""
        if not self._open:
            return
        values = {
            f"train/{name}": value
            for name, value in record.items()
            if name in _STEP_METRICS or name in metrics or name.endswith("_per_s")
        }
        values |= {
            n.replace("_", "/", 1): x for n, x in record.items() if n.startswith(("val_", "test_"))
        }
        values |= {f"ms/{name}": x for name, x in record.get("timers_ms", {}).items() if x}
        values |= {f"traffic/{n}": x for n, x in record.get("traffic", {}).items() if n != "kinds"}
        values = {name: x for name, x in values.items() if math.isfinite(x)}
        for name, logger in [*self._open.items()]:
            with self._disable_on_error(name):
                logger.log(dict(values), record["step"])

    def close(self) -> None:
        for name in [*self._open]:
            with self._disable_on_error(name):
                self._open.pop(name).close()

    @contextlib.contextmanager
    def _disable_on_error(self, name: str) -> Iterator[None]:
        try:
            with contextlib.redirect_stdout(sys.stderr):  # stdout may be reserved for --json
                yield
        except Exception as error:  # noqa: BLE001  a service's client may raise anything
            self._open.pop(name, None)
            print(f"thinwire: warning: going on without {name}: {one_line(error)}", file=sys.stderr)

"""``thinwire train``: train a model with the settings as they are given, or resume a run."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from thinwire.app.cli.arguments import load_settings, parse_settings
from thinwire.app.cli.resuming import prepare_resume
from thinwire.app.config.choices import compose
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.data import files
from thinwire.app.launch.agent.mistakes import share_config_errors
from thinwire.app.launch.finishing import finish_export
from thinwire.app.launch.local import launcher
from thinwire.app.planning.resolve import resuming
from thinwire.app.runs import stored_settings
from thinwire.utils.console import outcome
from thinwire.utils.console.errors import blame
from thinwire.utils.console.screen import notify
from thinwire.utils.errors import DataError

_EXAMPLES = """examples:
  thinwire train                                    the embedded text on two processes
  thinwire train --quick                            the same on only 256 samples
  thinwire train --compare                          also uncompressed and in bf16
  thinwire train --model.path Qwen/Qwen2.5-0.5B --data.path chats.jsonl --lora.rank 8
  thinwire train run.toml --forward 'delta(int2)' --link.rate 30mbit
  thinwire train --model.kind resnet8 --data.path mnist/ --pipeline.cuts layer1,layer2
  thinwire train --resume runs/one                  go on with a run that was stopped
  torchrun --nproc-per-node 2 -m thinwire train run.toml
"""
_RESUME = (
    "go on with the run in this folder, with its own settings; pipeline, link, plan, processes and "
    "more epochs or steps may be given again"
)


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire train`` with these arguments, and return its exit code."""
    words = ["train", *arguments]
    with share_config_errors(words):
        path, values, resume = _parse_line(arguments)
        resumed = prepare_resume(resume, values)
        if resumed is not None and resume is None:
            values = {}  # torchrun has restarted the ranks, whose settings the run has stored.
        config = _load_config(path, values, resumed)
        outcome.expect(config.json)  # A file of settings may ask for it too.
        is_alone = config.address is None and not launcher.is_torchrun()
        # Missing data is reported before the slow import of torch, unless another machine has it.
        if resumed is None and is_alone and config.data.path is not None:
            with blame("--data.path", DataError):
                files.check(config.data.path)
        is_first = launcher.is_first_rank()
        if resumed and is_first and finish_export(config, resumed, "train", is_alone):
            return 0
        return launcher.launch(config, resumed, None, words)


def read_arguments(arguments: Sequence[str]) -> Config:
    """Parse the arguments of ``thinwire train`` into a configuration; raises ConfigError."""
    return parse_train_args(arguments)[0]


def parse_train_args(arguments: Sequence[str]) -> tuple[Config, Path | None]:
    """Parse the arguments of ``thinwire train``: the configuration, and the run to resume."""
    path, values, resume = _parse_line(arguments)
    folder = None if resume is None else Path(resume)
    return _load_config(path, values, folder), folder


def _parse_line(arguments: Sequence[str]) -> tuple[str | None, dict[str, Any], str | None]:
    """Return the file of settings, the settings on the line, and the value of ``--resume``."""
    summary = (
        "Train a model in pipeline stages whose links are compressed. For a pretrained model, "
        "thinwire finetune has more suitable defaults."
    )
    path, values, options = parse_settings(
        arguments, "train", summary, _EXAMPLES, {"resume": _RESUME}
    )
    resume = options.get("resume")
    if resume is not None and path is not None:
        raise ConfigError(f"--resume {resume} has its own settings; leave {path} out")
    return path, values, resume


def _load_config(path: str | None, values: dict[str, Any], folder: Path | None) -> Config:
    """Return the settings of a new run, or of the one in ``folder``."""
    if folder is None:
        config = compose(load_settings(path, values))
        if config.plan.auto and config.plan.edges:
            raise ConfigError(
                "auto chooses the schemes of every edge; leave --plan.edges out, or auto"
            )
        source = config.model.path
        if source is not None and stored_settings.is_kept(source):
            raise ConfigError(
                f"--model.path {source} holds only a run's model files, without weights; "
                f"write them with thinwire export {Path(source).parent}, and name that folder"
            )
        return config
    log = notify if launcher.is_first_rank() else None
    return resuming.load_to_resume(folder, values, launcher.count_ranks(), log)

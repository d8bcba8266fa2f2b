"""``thinwire train``: train a model with the settings as they are given, or resume a run."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from thinwire.app.cli.arguments import load_settings, parse_settings
from thinwire.app.config.choices import compose
from thinwire.app.config.config import Config, ConfigError
from thinwire.app.config.given import Given
from thinwire.app.data import files
from thinwire.app.launch import launcher
from thinwire.app.launch.agent.mistakes import share_config_errors
from thinwire.app.launch.machines import Machines
from thinwire.app.launch.prepare import RunRequest, prepare
from thinwire.app.runs import stored_settings
from thinwire.utils.console import outcome
from thinwire.utils.console.errors import blame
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
    with share_config_errors(["train", *arguments]):
        request = parse_request(arguments)
        if request.resume is None:
            _check_data(request)
        with prepare(request) as job:
            return launcher.launch(job)


def parse_request(arguments: Sequence[str]) -> RunRequest:
    """Return what the arguments of ``thinwire train`` ask for. Raises ConfigError."""
    summary = (
        "Train a model in pipeline stages whose links are compressed. For a pretrained model, "
        "thinwire finetune has more suitable defaults."
    )
    path, values, options = parse_settings(
        arguments, "train", summary, _EXAMPLES, {"resume": _RESUME}
    )
    resume = Path(options["resume"]) if "resume" in options else None
    if resume is None:
        given = load_settings(path, values)
        _check_settings(compose(given))
    elif path is None:
        given = Given().add(values)
    else:
        raise ConfigError(f"--resume {resume} has its own settings; leave {path} out")
    return RunRequest("train", given, Machines(), resume, words=["train", *arguments])


def _check_settings(config: Config) -> None:
    if config.plan.auto and config.plan.edges:
        raise ConfigError("auto chooses the schemes of every edge; leave --plan.edges out, or auto")
    source = config.model.path
    if source is not None and stored_settings.is_kept(source):
        raise ConfigError(
            f"--model.path {source} holds only a run's model files, without weights; "
            f"write them with thinwire export {Path(source).parent}, and name that folder"
        )


def _check_data(request: RunRequest) -> None:
    """Report missing data before the slow import of torch, unless another machine may have it."""
    config = compose(request.given)
    outcome.expect(config.json)  # A file of settings may ask for it too.
    has_others = config.address or request.machines.peers.world_size
    if config.data.path is not None and not has_others:
        with blame("--data.path", DataError):
            files.check(config.data.path)

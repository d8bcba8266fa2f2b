"""``thinwire doctor``: measure the machines, links and stages of a run."""

from __future__ import annotations

from collections.abc import Sequence

from thinwire.app.cli.arguments import load_settings, parse_settings
from thinwire.app.cli.settings_help import TRAIN_HELP, SettingsHelp
from thinwire.app.config.choices import compose
from thinwire.app.config.config import Config
from thinwire.app.config.requests import DoctorRequest
from thinwire.app.launch import launcher
from thinwire.app.launch.agent.mistakes import share_config_errors
from thinwire.app.launch.job import Job

_EXAMPLES = """examples:
  thinwire doctor                                   two processes on this machine
  thinwire doctor run.toml --json > measured.json   for thinwire plan --links measured.json
  torchrun --nnodes 2 … -m thinwire doctor run.toml
"""
_COMMON = (
    *("model.path", "data.path", "train.batch", "device", "nproc", "address", "machines"),
    *("link.interface", "json"),
)
_HELP = SettingsHelp({"link.rate": "none"}, unused=TRAIN_HELP.unused)


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire doctor`` with these arguments, and return its exit code."""
    words = ["doctor", *arguments]
    with share_config_errors(words):
        config = parse_doctor_args(arguments)
        return launcher.launch(Job("doctor", config, request=DoctorRequest(), words=words))


def parse_doctor_args(arguments: Sequence[str]) -> Config:
    """Parse the arguments of ``thinwire doctor``; links are emulated only on request."""
    summary = "Measure machines, links and stages as a run would use them, and report problems."
    path, values, _ = parse_settings(
        arguments, "doctor", summary, _EXAMPLES, common=_COMMON, settings_help=_HELP
    )
    return compose(load_settings(path, {"link.rate": "none"} | values)).with_sampled_data()

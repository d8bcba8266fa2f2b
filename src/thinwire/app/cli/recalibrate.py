"""``thinwire recalibrate``: estimate a run's batch normalization statistics again."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from thinwire.app.cli.run_options import SAMPLES, build_run_parser, load_run_config, parse_count
from thinwire.app.config.config import Config
from thinwire.app.config.requests import OFF, EvalRequest
from thinwire.app.launch import launcher
from thinwire.app.launch.agent.mistakes import share_config_errors
from thinwire.app.launch.job import Job

_EXAMPLES = """examples:
  thinwire recalibrate runs/one                   for use without a codec
  thinwire recalibrate runs/one --codec int4 --samples 512
"""


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire recalibrate`` with these arguments, and return its exit code."""
    words = ["recalibrate", *arguments]
    with share_config_errors(words):
        config, folder, request = parse_recalibrate_args(arguments)
        return launcher.launch(Job("recalibrate", config, folder, request, words=words))


def parse_recalibrate_args(arguments: Sequence[str]) -> tuple[Config, Path, EvalRequest]:
    """Parse the arguments into the settings, the run's folder, and the request."""
    parser = build_run_parser(
        "recalibrate",
        "Re-estimate a run's batch normalization statistics for a codec that it was not trained "
        "with, and save them in its folder.",
        _EXAMPLES,
        takes_models=False,
    )
    parser.add_argument("--codec", default=OFF, metavar="CODEC", help="default off")
    parser.add_argument("--samples", default=str(SAMPLES), help=f"default {SAMPLES}")
    options = vars(parser.read(arguments))
    samples = parse_count(options.pop("samples"))
    request = EvalRequest((options.pop("codec"),), "val", None, samples, save=True)
    return *load_run_config(options), request

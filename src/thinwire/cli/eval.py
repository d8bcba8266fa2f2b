"""``thinwire eval``: score a trained run, on its own data or others, and beside its base."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from thinwire.cli.finetune_line import join_data_paths
from thinwire.cli.stored_run import SAMPLES, SPLITS, build_run_parser, load_run_config, parse_count
from thinwire.config import resumed_settings, spelling
from thinwire.config.config import CAUSAL, KINDS, PRETRAINED, WHOLE, Config, ConfigError
from thinwire.config.requests import AS_TRAINED, OFF, EvalRequest
from thinwire.launch.agent.mistakes import share_config_errors
from thinwire.launch.local import launcher

_EXAMPLES = """examples:
  thinwire eval runs/one --base                   the tuned model and its base
  thinwire eval runs/one other.jsonl --base       has it forgotten anything?
  thinwire eval runs/one --codec int4 --split test
  thinwire eval runs/one --generate               also exact matches of generated answers
  thinwire eval runs/one --recalibrate            with re-estimated batch norm statistics
  thinwire eval runs/one --nproc 4                across processes, as it was trained
  thinwire eval runs/one --address office         across two machines: type it on both
"""
_PROMPT_COUNT = 200


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire eval`` with these arguments, and return its exit code."""
    words = ["eval", *arguments]
    with share_config_errors(words):
        config, folder, request = parse_eval_args(arguments)
        return launcher.launch(config, folder, request, words)


def parse_eval_args(arguments: Sequence[str]) -> tuple[Config, Path, EvalRequest]:
    """Parse the arguments of ``thinwire eval``: settings, the run's folder, and the request."""
    summary = "Score a trained run on its held-out data or on another file, and beside its base."
    parser = build_run_parser("eval", summary, _EXAMPLES)
    parser.usage = "thinwire eval RUN [DATA ...] [options]"
    other = "other data, all of which are scored (default: the run's held-out data)"
    # With nargs="*", argparse would refuse them after an option.
    parser.add_argument("files", nargs="+", metavar="DATA", help=other).required = False
    parser.add_argument("--base", action="store_true", help="also score the base model")
    parser.add_argument(
        "--codec",
        action="append",
        metavar="CODEC",
        help="off, as-trained, or a spec; may be given several times (default: the first two)",
    )
    parser.add_argument("--split", choices=SPLITS, default="val", help="default val")
    parser.add_argument("--statistics", metavar="FILE", help="a file written by recalibrate")
    parser.add_argument(
        "--recalibrate",
        nargs="?",
        const=str(SAMPLES),
        metavar="SAMPLES",
        help=f"first re-estimate batch norm statistics on this many samples (default {SAMPLES})",
    )
    parser.add_argument(
        "--generate",
        action="store_true",
        help="also answer held-out prompts greedily, with the codec off, and count exact matches",
    )
    parser.add_argument(
        "--prompts", metavar="N", help=f"how many; it implies --generate (default {_PROMPT_COUNT})"
    )
    options = vars(parser.read(arguments))
    if files := options.pop("files", None):
        if "data.path" in options:
            raise ConfigError(f"{files[0]} and --data.path both name the data; give one")
        options["data.path"] = join_data_paths(files)
    codecs = options.pop("codec", None)
    if options.get("statistics") and options.get("recalibrate"):
        raise ConfigError("--statistics and --recalibrate exclude each other; give one")
    prompts = parse_count(options.pop("prompts", None), "prompts", _PROMPT_COUNT)
    if not prompts and options.get("generate"):
        prompts = _PROMPT_COUNT
    request = EvalRequest(
        tuple(dict.fromkeys(codecs or (OFF, AS_TRAINED))),
        options.pop("split"),
        options.pop("statistics", None),
        parse_count(options.pop("recalibrate", None)),
        generate=prompts,
        base=options.pop("base", False),
        names_codecs=bool(codecs),
    )
    config, folder = load_run_config(dict(options))
    if request.base:
        options["model.path"] = _find_base(config, folder)
    if "data.path" in options:
        options["data.validation"] = WHOLE
        if KINDS[config.model.kind] == CAUSAL:  # No token of a long text is left out.
            options["data.long_texts"] = "split"
    config, _ = load_run_config(options)
    if request.generate and config.model.kind != "causal-lm":
        raise ConfigError(
            f"--generate needs a pretrained causal language model, but the run has "
            f"the kind {config.model.kind}"
        )
    return config, folder, request


def _find_base(config: Config, folder: Path) -> str:
    """Return the path or the id of a run's base model. Raises ConfigError if it has none."""
    if KINDS[config.model.kind] not in PRETRAINED:
        raise ConfigError(f"--base: {folder} was trained from scratch, so it has no base to score")
    path = str(config.model.path)
    if not resumed_settings.is_kept(path):
        return path
    # A run that has trained all weights does without its base, unless that is to be scored.
    path = str(spelling.read_toml(folder / spelling.CONFIG_FILE)["model.path"])
    if Path(path).is_absolute() and not Path(path).exists():
        raise ConfigError(f"--base: the base {path} is gone; name its new place with --model.path")
    return path

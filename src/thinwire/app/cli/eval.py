"""``thinwire eval``: score a trained run, on its own data or others, and beside its base."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from thinwire.app.cli import eval_data, eval_runs, several_machines
from thinwire.app.cli.arguments import settings_by_name
from thinwire.app.cli.finetune_line import join_data_paths
from thinwire.app.cli.run_options import (
    SAMPLES,
    SPLITS,
    build_run_parser,
    extract_settings,
    parse_count,
)
from thinwire.app.cli.stand_in import open_as_run
from thinwire.app.config import by_name
from thinwire.app.config.config import KINDS, PRETRAINED, WHOLE, Config, ConfigError, DataConfig
from thinwire.app.config.requests import (
    ANSWER_TOKENS,
    AS_TRAINED,
    BASES,
    HELD,
    OFF,
    EvalRequest,
    OtherRun,
)
from thinwire.app.data import files as data_files
from thinwire.app.export import gguf
from thinwire.app.launch import launcher
from thinwire.app.launch.local import processes
from thinwire.app.launch.local.scratch import scratch_folder
from thinwire.app.runs import inference_settings, kept_data, migration, run_exports, stored_settings
from thinwire.app.runs.kept_samples import KEPT_SAMPLES, OWNED
from thinwire.app.runs.run_info import RunInfo
from thinwire.app.runs.stored_run import StoredRun
from thinwire.utils.console.errors import blame
from thinwire.utils.console.screen import console, notify, waiting
from thinwire.utils.errors import DataError

_EXAMPLES = """examples:
  thinwire eval runs/one --base                   the tuned model and its base
  thinwire eval runs/ other.jsonl --base          which runs have forgotten?
  thinwire eval runs/one --codec int4 --split test
  thinwire eval runs/one --generate               also exact matches of generated answers
  thinwire eval runs/one asked.csv --generate     answers a file of questions
  thinwire eval runs/one --dtype q4_0             also as its GGUF export would round it
  thinwire eval runs/one --recalibrate            with re-estimated batch norm statistics
  thinwire eval runs/one --nproc 4                across processes, as it was trained
  thinwire eval runs/one --nodes 2                shows the line for the other machine
"""
_ALL_PROMPTS = 1 << 40
_PROCESS_OPTIONS = ("nproc", "machines", "address")
#: The settings that say how other data than the run's own are read.
_DATA_OPTIONS = {
    "data.text": "the column of DATA with the texts or the questions, or QUESTION,ANSWER (default: "
    "the run's, or else found by the names)",
    "data.loss": "the tokens of DATA that count: all, assistant or completion (default: as in "
    "finetune)",
    "data.thinking": "on or off (default: as in finetune; --generate asks as the run was trained)",
    "data.system": "the system prompt of the chats in DATA that have none (default: the run's); "
    "none turns it off",
    "data.date": "the date that the chat template writes (default: that of the newest run)",
}


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire eval`` with these arguments, and return its exit code."""
    words = ["eval", *arguments]
    with several_machines.share_errors_unless_joined(words), contextlib.ExitStack() as stack:
        options = _parse_options(arguments)
        operands = [options["run"], *options.get("files", ())]
        sources, options["files"] = eval_runs.split_runs_and_data(operands)
        runs = [stack.enter_context(open_as_run(x, options, scores=True)) for x in sources]
        nodes = max(several_machines.count_nodes(folder, options) for folder in runs)
        eval_runs.check_alike(runs, is_joined=nodes > 1)
        if nodes > 1:
            runs = eval_runs.put_joined_first(runs)
        _check_options(options)
        job = stack.enter_context(several_machines.open_stored_job(words, runs[0], options, nodes))
        with waiting(console(to_stderr=True), "reading the data …"):
            values, folder, request = _build_requests(runs, options, nodes)
        load_config = functools.partial(inference_settings.load_to_evaluate, folder)
        if nodes > 1:
            # This machine does that before the others join, since it decides which files they get.
            request = dataclasses.replace(request, finds_own_data=False)
            load_config = functools.partial(_load_joined_config, folder, request)
        return launcher.launch(several_machines.complete_job(job, request, values, load_config))


def _parse_options(arguments: Sequence[str]) -> dict[str, Any]:
    summary = "Score trained runs on their held-out data or on another file, and beside their base."
    parser = build_run_parser("eval", summary, _EXAMPLES)
    parser.usage = "thinwire eval RUN [RUN ...] [DATA ...] [options]"
    other = "more runs, and data to score whole (default: the held-out data)"
    # With nargs="*", argparse would refuse them after an option.
    parser.add_argument("files", nargs="+", metavar="DATA", help=other).required = False
    parser.add_argument("--base", action="store_true", help="also score the base model")
    parser.add_argument(
        "--generate",
        action="store_true",
        help="also generate each answer that the loss counts, and those that DATA lack; write them "
        "as JSON lines, and count the exact matches",
    )
    parser.add_argument(
        "--prompts", metavar="N", help="answer only the first N prompts; it implies --generate"
    )
    parser.add_argument(
        "--tokens",
        metavar="N",
        help=f"the most tokens of an answer; it implies --generate (default: {ANSWER_TOKENS}, plus "
        "twice those of the expected answer)",
    )
    parser.add_argument(
        "--codec",
        action="append",
        metavar="CODEC",
        help="off, as-trained, or a spec; may be given several times (default: the first two)",
    )
    parser.add_argument(
        "--dtype",
        action="append",
        type=str.lower,
        choices=gguf.TYPE_NAMES,
        metavar="TYPE",
        help="also score the model as export --to gguf would round it: q8_0, q5_0, q4_0, f16, bf16 "
        "or f32; may be given several times",
    )
    parser.add_argument(
        "--merge-into", choices=BASES, help="the base of that export (default held)"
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
    for name, text in _DATA_OPTIONS.items():
        parser.add_argument(f"--{name}", dest=name, metavar="VALUE", help=text)
    several_machines.add_options(parser)
    return vars(parser.read(arguments))


def _check_options(options: dict[str, Any]) -> None:
    """Raise ConfigError for the mistakes that can be found before torch is imported."""
    values, _ = _read_options(dict(options))
    if values.get("data.path"):
        try:
            data_files.check(values["data.path"])
        except DataError as error:
            raise ConfigError(str(error)) from None


def _build_requests(
    runs: Sequence[Path], options: dict[str, Any], nodes: int
) -> tuple[dict[str, Any], Path, EvalRequest]:
    """Return ``_build_request`` for the first run, with the others in its request."""
    first, *others = runs
    if not others:
        return _build_request(options | {"run": first})
    date = eval_data.choose_date(runs)
    if date and (options["files"] or "data.path" in options):
        options = {"data.date": date} | options
    # The processes of the first run also compute the others.
    plugins = [file for run in others for file in StoredRun(run).read_config().plugin]
    plugins = [*dict.fromkeys([*filter(os.path.isfile, plugins), *options.get("plugin", ())])]
    with blame(str(first), ConfigError):
        values, folder, request = _build_request(options | {"run": first, "plugin": plugins})
    prepared = processes.run_in_fork(lambda: [_prepare_other(x, options, nodes) for x in others])
    records = tuple(msgspec.convert(fields, OtherRun) for fields in prepared)
    return values, folder, dataclasses.replace(request, others=records)


def _prepare_other(folder: Path, options: dict[str, Any], nodes: int) -> dict[str, Any]:
    """Return the fields of an ``OtherRun``, whose settings are those for one process."""
    from thinwire.app.evaluate.evaluate import prepare_evaluation
    from thinwire.app.planning.resolve.resolve import resolve

    options = {name: x for name, x in options.items() if name not in _PROCESS_OPTIONS}
    with blame(str(folder), ConfigError):
        values, _, request = _build_request(options | {"run": folder})
        config: Config = resolve(inference_settings.load_to_evaluate(folder, values))
        if nodes > 1:
            with scratch_folder() as scratch:
                config = resolve(_load_joined_config(folder, request, values))
                config = prepare_evaluation(config, folder, scratch)
    other = OtherRun(str(folder), RunInfo.read(folder).run, by_name.to_values(config), request)
    return dataclasses.asdict(other)


def _read_options(options: dict[str, Any]) -> tuple[dict[str, Any], EvalRequest]:
    """Return the settings and the request as far as the options tell them; changes ``options``."""
    if files := options.pop("files", None):
        if "data.path" in options:
            raise ConfigError(f"{files[0]} and --data.path both name the data; give one")
        options["data.path"] = join_data_paths(files)
    codecs = options.pop("codec", None)
    if options.get("statistics") and options.get("recalibrate"):
        raise ConfigError("--statistics and --recalibrate exclude each other; give one")
    prompts = parse_count(options.pop("prompts", None), "prompts", 200)
    tokens = parse_count(options.pop("tokens", None), "tokens", ANSWER_TOKENS)
    if not prompts and (tokens or options.get("generate")):
        prompts = _ALL_PROMPTS
    dtypes, merge_into = _pop_exports(options)
    values = extract_settings(options)
    request = EvalRequest(
        tuple(dict.fromkeys(codecs or (OFF, AS_TRAINED))),
        options.pop("split"),
        options.pop("statistics", None),
        parse_count(options.pop("recalibrate", None)),
        generate=prompts,
        tokens=tokens,
        system=(values["data.system"] or "") if "data.system" in values else None,
        base=options.pop("base", False),
        names_codecs=bool(codecs),
        lists_all_codecs=values["json"],
        dtypes=dtypes,
        merge_into=merge_into,
    )
    if "data.path" not in values and (names := sorted(_DATA_OPTIONS.keys() & values)):
        raise ConfigError(f"--{names[0]} is for other data than the run's own; name a file")
    return values, request


def _build_request(options: dict[str, Any]) -> tuple[dict[str, Any], Path, EvalRequest]:
    """Return the settings that replace those of the run, its folder, and the request."""
    folder = Path(options["run"])
    values, request = _read_options(options)
    config = inference_settings.load_to_evaluate(folder, values)
    migration.note_model_effects(folder)
    trained = StoredRun(folder).read_config()
    # Without links, no codec changes anything.
    has_links = trained.pipeline.stages != 1 or bool(config.plan.merge)
    request = dataclasses.replace(request, shows_codecs=request.names_codecs or has_links)
    request = _name_data(request, config.data, folder, "data.path" in values)
    kept = _select_held_out(folder, trained, request, "data.path" in values)
    is_other = "data.path" in values and not kept
    is_dpo = config.train.dpo
    if is_dpo and is_other and processes.run_in_fork(lambda: eval_data.lacks_pairs(config)):
        is_dpo = False
        defaults = {name: settings_by_name()[name].default for name in by_name.DPO_SETTINGS}
        values |= defaults | {"train.dpo": False}
        notify(f"note: {config.data.path} has no pairs, so it gets the ordinary loss, not DPO's")
    if is_dpo:
        _check_pairs_request(request)
    if request.base:
        values["model.path"] = _find_base(config, folder)
    values |= kept
    if is_other:
        if request.generate and config.model.kind == "causal-lm":
            values["data.unanswered"] = True
        values, thinking = eval_data.select_whole(folder, config, values, is_dpo)
        request = dataclasses.replace(request, thinking=thinking)
    if (request.generate or request.dtypes) and config.model.kind != "causal-lm":
        raise ConfigError(
            f"{'--dtype' if request.dtypes else '--generate'} needs a pretrained causal language "
            f"model, but the run has the kind {config.model.kind}"
        )
    return values, folder, request


def _check_pairs_request(request: EvalRequest) -> None:
    """Raise ConfigError for the options that have no meaning for preference pairs."""
    if request.base:
        raise ConfigError(
            "--base: the scores of pairs are a comparison with the reference already; leave it "
            "out, or name a file of ordinary chats"
        )
    if request.dtypes:
        raise ConfigError("--dtype: an export has no reference for pairs; name a file of chats")


def _select_held_out(
    folder: Path, trained: Config, request: EvalRequest, is_named: bool
) -> dict[str, Any]:
    """Return the settings that read a run's copy of its held-out samples, if that is needed."""
    from thinwire.app.runs import held_out  # numpy would delay the command's first line.

    # A test split and the training samples are not kept.
    may_be_kept = request.is_own_file and request.split == "val" and not request.recalibrate
    # Unless a file is named, the stored held-out samples are scored, whatever the files have.
    if not is_named and (folder / KEPT_SAMPLES / OWNED).exists():
        return {}
    if not (may_be_kept and held_out.replaces_files(trained.data, folder)):
        return {}
    return {
        "data.path": str(folder / held_out.HELD_OUT),
        "data.validation": DataConfig().validation,  # instead of a file that may be gone
        "data.turns": trained.data.turns,
        "train.quick": trained.train.quick,
    }


def _name_data(request: EvalRequest, data: DataConfig, folder: Path, is_named: bool) -> EvalRequest:
    """Return the request with the name and the digest of its data, and who has learned them."""
    from thinwire.app.runs import held_out

    if not is_named:
        trained = StoredRun(folder).read_config().data
        paths = ",".join(kept_data.list_paths(trained)) if trained.path else ""
        name = kept_data.shorten_path(paths) or "its data"
        return dataclasses.replace(request, data_name=name, is_own_file=True)
    path = str(data.path)
    digest = held_out.hash_files(kept_data.stamp_files(dataclasses.replace(data, validation=WHOLE)))

    def has_learned(run: Path) -> bool:
        is_same = data_files.is_same(path, StoredRun(run).read_config().data.path)
        return is_same or digest == held_out.read_digest(run)

    # The others are asked for the hashes of their records, which tell more.
    without_hashes = (
        run
        for run in run_exports.list_continued_runs(folder)
        if not (run / KEPT_SAMPLES / OWNED).exists()
    )
    return dataclasses.replace(
        request,
        data_name=path,
        data_sha256=digest,
        is_own_file=has_learned(folder),
        learned_by=next((run.name for run in without_hashes if has_learned(run)), ""),
    )


def _pop_exports(options: dict[str, Any]) -> tuple[tuple[str, ...], str]:
    """Return the types of the exports that are scored, and their base. Raises ConfigError."""
    dtypes = tuple(dict.fromkeys(map(gguf.shorten_type, options.pop("dtype", None) or ())))
    merge_into = options.pop("merge_into", None)
    if merge_into and not dtypes:
        raise ConfigError("--merge-into is for an export; name its type, as with --dtype q8_0")
    for dtype in dtypes:
        if dtype in gguf.MIXED_TYPES:
            raise ConfigError(
                f"--dtype {dtype} can't be scored, since only llama-quantize rounds to it; take "
                "q8_0, q5_0 or q4_0, or try the exported file in llama.cpp"
            )
    return dtypes, merge_into or HELD


def _load_joined_config(folder: Path, request: EvalRequest, values: dict[str, Any]) -> Config:
    """Return the settings with which several machines score a run. Raises ConfigError."""
    trained = StoredRun(folder).read_config()
    if request.statistics is not None:
        raise ConfigError("--statistics is not sent to other machines; use --recalibrate instead")
    if trained.data.own and "data.path" not in values:
        raise ConfigError(
            f"the data of {folder} stay on each machine, but --nodes sends what it scores; name a "
            "file that the others may see"
        )
    values = values | {"data.own": False}
    config = inference_settings.load_to_evaluate(folder, values, generates=bool(request.generate))
    if 1 < trained.num_stages != config.num_stages:
        notify(
            f"note: the model has {config.num_stages} stages here and had {trained.num_stages} in "
            "training, so a codec acts on other links"
        )
    return config


def _find_base(config: Config, folder: Path) -> str:
    """Return the path or the id of a run's base model. Raises ConfigError if it has none."""
    if KINDS[config.model.kind] not in PRETRAINED:
        raise ConfigError(f"--base: {folder} was trained from scratch, so it has no base to score")
    path = str(config.model.path)
    if not stored_settings.is_kept(path):
        return path
    # A run that has trained all weights does without its base, unless that is to be scored.
    path = stored_settings.name_base(path)
    if stored_settings.is_kept(path):  # The run's copy of the base's files has no weights.
        raise ConfigError(f"--base: {folder} does not know its base; name it with --model.path")
    if Path(path).is_absolute() and not Path(path).exists():
        raise ConfigError(f"--base: the base {path} is gone; name its new place with --model.path")
    return path

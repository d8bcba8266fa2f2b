"""``thinwire export``: write the model of a run in a format that other libraries read."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from thinwire.app.cli.run_options import get_setting_help
from thinwire.app.config.config import PLUGIN_HELP, PUSH_HELP, Config
from thinwire.app.config.model_kind import read_model_json
from thinwire.app.config.requests import BASES
from thinwire.app.export import gguf
from thinwire.app.runs import inference_settings, migration, run_exports
from thinwire.app.runs.new_folder import require_new_path
from thinwire.utils.console.parser import Parser, within
from thinwire.utils.console.screen import show_torch_loading

_EXAMPLES = """examples:
  thinwire export runs/one                        a folder for from_pretrained
  thinwire export runs/one --to adapter --out lora
  thinwire export runs/one --to gguf              for llama.cpp and Ollama
  thinwire export runs/one --to gguf --dtype q8_0
"""
FORMATS = ("hf", "adapter", "safetensors", *gguf.FORMS)


def run(arguments: Sequence[str]) -> int:
    """Run ``thinwire export`` with these arguments, and return its exit code."""
    request = parse_export_args(arguments)
    with show_torch_loading():
        from thinwire.app.export.export import export_run

    return export_run(*request)


def parse_export_args(
    arguments: Sequence[str],
) -> tuple[Config, Path, str, Path, str | None, int | None, str | None]:
    """Parse the arguments into those of ``export_run``."""
    parser = Parser(
        prog="thinwire export",
        description="Write the model of a run in a format that other libraries read.",
        epilog=_EXAMPLES,
    )
    parser.add_argument("run", metavar="RUN", help="the folder of a run")
    parser.add_argument(
        "--to",
        choices=FORMATS,
        default=FORMATS[0],
        help="hf: a folder of the transformers library, adapters merged; adapter: PEFT's alone; "
        "safetensors: the weights by their names here; gguf: a file for llama.cpp and Ollama, "
        "adapters merged; gguf-adapter: the adapter alone as such a file (default hf)",
    )
    parser.add_argument("--out", help="a new folder (default: inside the run's folder)")
    parser.add_argument(
        "--dtype",
        type=str.lower,  # llama.cpp and the hub write Q4_K_M.
        choices=gguf.TYPE_NAMES,
        metavar="TYPE",
        help="the type of the weights: float32 (f32), bfloat16 (bf16), float16 (f16) or, for GGUF, "
        f"q8_0, q5_0, q4_0 and, if llama.cpp is installed, {', '.join(gguf.MIXED_TYPES)} "
        "(default: f16 for GGUF; with --to hf, float32 for a merge, else as trained)",
    )
    parser.add_argument(
        "--merge-into",
        choices=BASES,
        help="held: the base as the run has rounded or quantized it, which gives the validated "
        "model; original: the weights in the base's files (default held)",
    )
    parser.add_argument(
        "--step",
        type=within(1, 10**12),
        help="the step of a checkpoint to export instead of the run's result",
    )
    parser.add_argument("--model.path", dest="model", help=get_setting_help("model.path"))
    parser.add_argument("--push", metavar="REPOSITORY", help=PUSH_HELP)
    parser.add_argument("--plugin", action="append", default=[], metavar="FILE", help=PLUGIN_HELP)
    options = parser.read(arguments)
    named = Path(options.run)
    folder = run_exports.find_run(named)
    if options.step is None and folder != named and not run_exports.is_result(named, folder):
        options.step = run_exports.read_card_metadata(named)["step"]
    out = require_new_path(options.out, _name_export(folder, options.to, options.dtype))
    overrides = {} if options.model is None else {"model.path": options.model}
    overrides |= {"push": options.push, "plugin": options.plugin}
    config = inference_settings.load_to_evaluate(folder, overrides)
    migration.note_model_effects(folder)
    return config, folder, options.to, out, options.dtype, options.step, options.merge_into


def _name_export(folder: Path, form: str, dtype: str | None) -> Path:
    """Return the default folder of an export. Beside one of another type, it names its own."""
    first = folder / f"export-{form}"
    if form in gguf.FORMS:
        dtype = gguf.shorten_type(dtype or "f16")
        is_other = not any(first.glob(f"*-{dtype}.gguf"))
    else:
        dtype = gguf.shorten_type(dtype or "f32")
        stored = read_model_json(str(first)).get("dtype") if first.is_dir() else None
        is_other = stored not in (None, gguf.DTYPES.get(dtype))
    return folder / f"{first.name}-{dtype}" if first.exists() and is_other else first

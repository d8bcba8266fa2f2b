"""Copies the files of a base model, so that tools that read the base also read an export.

The transformers library saves its newest layout, of which other tools miss parts: Ollama reads
neither ``chat_template.jinja`` nor ``rope_parameters``.
"""

from __future__ import annotations

import contextlib
import fnmatch
import json
import shutil
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError

from thinwire.app.runs.base_config import MUTABLE_KEYS
from thinwire.models.dequantizing import KEY, Dequantized
from thinwire.models.files import INDEX, NAMED_WEIGHTS, WHOLE, Files, open_ranged, open_tensors
from thinwire.models.hub import HubError
from thinwire.models.loading import load_config
from thinwire.models.ranged_file import RangedTensor
from thinwire.models.tensor_files import TensorFiles, to_layout, write_tensors
from thinwire.utils import hub_cache
from thinwire.utils.console.errors import blame

_TEMPLATE, _NAMED_TEMPLATES = "chat_template.jinja", "additional_chat_templates"
#: The files of tokenizers, processors and generation. Those without ``*`` are asked for by name
#: where the hub does not list a model's files.
PROCESSOR_FILES = (
    *("generation_config.json", "preprocessor_config.json", "processor_config.json"),
    *("*processor_config.json", _TEMPLATE, "chat_template.json", f"{_NAMED_TEMPLATES}/*.jinja"),
    *("tokenizer*.json", "tokenizer.model*", "special_tokens_map.json", "added_tokens.json"),
    *("tokenizer.json", "tokenizer_config.json", "tokenizer.model", "vocab.json", "vocab.txt"),
    *("spiece.model", "sentencepiece.bpe.model", "spm.model", "source.spm", "target.spm"),
    *("*vocab*.json", "*vocab*.txt"),
    *("merges.txt", "*.model", "*.spm", "*.tiktoken", "*.tokenizer", "tekken.json", "bpe.codes"),
    *("dict.txt", "emoji.json", "byte_maps.json", "normalizer.json", "word_*.json"),
)
_LICENCES = ("LICENSE", "*licen[sc]e*", "notice*", "copying*", "*use_policy*")


def matches_any(name: str, patterns: Iterable[str]) -> bool:
    """Return whether a file's path in a repository matches a pattern, in any letter case."""
    return any(
        name.count("/") == pattern.count("/") and fnmatch.fnmatch(name.lower(), pattern.lower())
        for pattern in patterns
    )


def copy_processor_files(source: str, out: Path) -> None:
    """Copy the tokenizer, processor, generation and licence files of a model to ``out``."""
    _copy_matching(source, out, (*PROCESSOR_FILES, *_LICENCES))


def copy_licences(source: str, out: Path) -> None:
    """Copy the licence files of a model to ``out``."""
    _copy_matching(source, out, _LICENCES)


def _copy_matching(source: str, out: Path, patterns: tuple[str, ...]) -> None:
    files = Files(source)
    with contextlib.suppress(HubError):  # the cache has the files that the run has read
        fetch_matching(files, patterns)
    folder = files.need("config.json").parent
    for path in (*folder.iterdir(), *folder.glob(f"{_NAMED_TEMPLATES}/*")):
        name = path.relative_to(folder).as_posix()
        if path.is_file() and matches_any(name, patterns):
            (out / name).parent.mkdir(exist_ok=True)
            shutil.copyfile(path, out / name)


def count_processor_bytes(source: str) -> int:
    """Return the bytes of those files of ``copy_processor_files`` that this machine has."""
    paths = Files(source).need("config.json").parent.iterdir()
    patterns = ("config.json", *PROCESSOR_FILES, *_LICENCES)
    return sum(x.stat().st_size for x in paths if x.is_file() and matches_any(x.name, patterns))


def read_headers(files: Files, names: Collection[str]) -> list[RangedTensor]:
    """Return stored tensors without their values, which are not downloaded for that."""
    tensors: list[RangedTensor] = []
    for name, wanted in files.group_by_shard(names).items():
        shard = files.open_remote(name)
        is_here = files.commit is None or hub_cache.is_cached(files.source, name, files.commit)
        # A damaged file is reported when it is read. A hub may also withhold a header.
        with contextlib.suppress(SafetensorError):
            if shard is None and is_here:
                shard = open_ranged(files.need(name))
            if shard is not None:
                tensors += map(shard.get_slice, wanted or shard.keys())
    return tensors


def fetch_matching(files: Files, patterns: Sequence[str]) -> None:
    """Download the files of a model on the hub that match a pattern.

    Raises:
        HubError: A file that the hub has listed can't be fetched.
    """
    if Path(files.source).is_dir():
        return
    listed = hub_cache.list_files(files.source, files.commit)
    for name in listed or [name for name in patterns if "*" not in name]:
        if matches_any(name, patterns):
            try:
                files.find(name)
            except HubError:
                if listed:  # Of the names that are guessed, a model has only a few.
                    raise


def copy_config(source: str, trained: Any, out: Path, dtype: torch.dtype | None = None) -> None:
    """Copy a model's ``config.json`` to ``out``, with the entries that differ in ``trained``.

    Args:
        source: The folder or id of the model.
        trained: The configuration of the model as it was trained.
        out: The folder to write to.
        dtype: The type of the weights beside it, unless they are the base's own.
    """
    settings = json.loads(Files(source).need("config.json").read_bytes())
    settings.pop(NAMED_WEIGHTS, None)  # The weights beside the copy have the usual names.
    _apply_config_diff(settings, load_config(source).to_dict(), trained.to_dict(), dtype)
    _write_json(out / "config.json", settings)


def _apply_config_diff(settings: Any, before: Any, after: Any, dtype: torch.dtype | None) -> None:
    """Change the stored ``settings`` where the parsed ones have changed, in nested ones too."""
    for key, value in after.items():
        if key in MUTABLE_KEYS and value != before.get(key):
            settings[key] = value
        elif all(isinstance(level.get(key), dict) for level in (settings, before, after)):
            _apply_config_diff(settings[key], before[key], value, dtype)
    for key in settings.keys() & {"num_labels", "_num_labels"}:
        settings[key] = len(after.get("id2label") or ()) or settings[key]
    if dtype is not None:
        settings.pop(KEY, None)
        keys = settings.keys() & {"dtype", "torch_dtype"}
        settings.update(dict.fromkeys(keys, str(dtype).removeprefix("torch.")))


def write_chat_template(template: str | dict[str, str], folder: Path) -> None:
    """Replace the chat templates in ``folder`` wherever its tokenizer and processor have one."""
    named = template if isinstance(template, dict) else {"default": template}
    entry: Any = template
    if isinstance(template, dict):
        entry = [{"name": name, "template": text} for name, text in template.items()]
    for name in ("tokenizer_config.json", "processor_config.json", "chat_template.json"):
        if (path := folder / name).is_file():
            settings = json.loads(path.read_bytes())
            is_usual = name == "tokenizer_config.json" and not (folder / _TEMPLATE).exists()
            if is_usual or "chat_template" in settings:
                _write_json(path, settings | {"chat_template": entry})
    if isinstance(template, dict) and not (folder / _TEMPLATE).exists():
        return  # Names from a JSON file do not become the names of files.
    shutil.rmtree(folder / _NAMED_TEMPLATES, ignore_errors=True)
    for name, text in named.items():  # transformers reads these files first
        path = folder / (_TEMPLATE if name == "default" else f"{_NAMED_TEMPLATES}/{name}.jinja")
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(text.encode())


def write_pad_token(tokenizer: Any, pad: int | None, folder: Path) -> None:
    """Let the tokenizer in ``folder`` pad with the token by which a classifier finds a text's end.

    An ordinary token is not taken, since texts that contain it would then be split in another way.
    """
    token = tokenizer.added_tokens_decoder.get(pad)
    if token is not None and pad != tokenizer.pad_token_id:
        for path in (folder / "tokenizer_config.json", folder / "special_tokens_map.json"):
            if path.is_file():
                _write_json(path, json.loads(path.read_bytes()) | {"pad_token": token.content})


def add_stop_token(token: int, config: Any, folder: Path) -> None:
    """Let generation with the model in ``folder``, which has ``config``, stop at ``token`` too."""
    from transformers import GenerationConfig

    path = folder / "generation_config.json"
    if not path.is_file():
        GenerationConfig.from_model_config(config).to_json_file(path)
    settings = json.loads(path.read_bytes())
    eos = settings.get("eos_token_id")
    ends = eos if isinstance(eos, list) else [] if eos is None else [eos]
    if token not in ends:
        settings.pop("_from_model_config", None)  # with it, config.json would override the tokens
        _write_json(path, settings | {"eos_token_id": [*ends, token]})


def copy_weights(files: Files, model: Any, out: Path) -> None:
    """Copy a base's weights file by file, without a head that has another shape in ``model``."""
    shapes = {name: [*tensor.shape] for name, tensor in model.state_dict().items()}
    with blame("--model.path", OSError, ValueError):
        weights, quantized = files.weights(), Dequantized(files).parts
        files.fetch_shards(weights.values(), is_export=True)
        paths = [files.need(name) for name in sorted({*weights.values()})]
    for path in paths:
        with open_tensors(path) as file:
            common = (shapes.keys() & file.keys()) - quantized.keys()  # whose shapes are packed
            unfit = {name for name in common if file.get_slice(name).get_shape() != shapes[name]}
        if unfit:
            stored = TensorFiles([path])
            layout = {name: x for name, x in to_layout(stored).items() if name not in unfit}
            write_tensors(layout, ((name, stored[name]) for name in layout), out / path.name)
            weights = {name: shard for name, shard in weights.items() if name not in unfit}
        else:
            shutil.copyfile(path, out / path.name)
    if [path.name for path in paths] != [WHOLE]:
        _write_json(out / INDEX, {"metadata": {}, "weight_map": weights})


def _write_json(path: Path, settings: Any) -> None:
    path.write_bytes(json.dumps(settings, indent=2).encode() + b"\n")

"""Loads the tokenizer of the transformers library, which ``tokens.py`` builds on."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from thinwire.app.config.config import ConfigError
from thinwire.app.runs.stored_settings import name_base
from thinwire.app.tasks.pretrained.base_model.base_files import PROCESSOR_FILES, fetch_matching
from thinwire.models.files import Files
from thinwire.models.hub import HubError
from thinwire.models.loading import load_config
from thinwire.utils.console.errors import blame
from thinwire.utils.console.words import one_line


def load_hf_tokenizer(source: str, model: str | None = None) -> Any:
    """Load the tokenizer of the transformers library. Raises ConfigError.

    If ``source`` is an adapter, ``model`` is its base, whose type may choose the tokenizer's class.
    """
    import transformers

    origin = Files(source)
    fault, files = "", ["tokenizer.json"]  # which is enough, whatever the class names
    with blame("--model.path", HubError):
        place = _fetch_tokenizer_files(origin)
    try:
        options: dict[str, Any] = {"local_files_only": True, "trust_remote_code": False}
        base = name_base(model or source)
        if model or (base != source and not Path(base).is_absolute()):
            # transformers corrects some tokenizers by an id, which a run's copy of them has lost.
            options["config"] = load_config(model or source)
            options["config"].name_or_path = base.partition("@")[0]
        tokenizer = transformers.AutoTokenizer.from_pretrained(
            place, revision=origin.commit, **options
        )
        names = tokenizer.vocab_files_names.values()
        files = list(dict.fromkeys([*files, *names])) if names else []
    except Exception as error:  # noqa: BLE001  whatever is wrong with its files
        fault = one_line(error)
        if "trust_remote_code" in fault:
            fault = "it needs custom code, which is not run"
    try:  # without them it is made all the same, and knows no word
        if files and origin.find_first(*files) is None:
            fault = fault or f"there is no {' or '.join(files)}"
    except HubError as error:
        raise ConfigError(f"--model.path: {error}") from None
    if fault:
        raise ConfigError(f"--model.path: {source} has no tokenizer: {fault}")
    return tokenizer


def _fetch_tokenizer_files(origin: Files) -> str:
    """Return the id or folder from which transformers loads a tokenizer without the hub.

    By itself, it would ask the hub at each load, without a timeout, and show bars of its own.
    """
    if Path(origin.source).is_dir():
        return origin.source
    folder = origin.need("config.json").parent
    fetch_matching(origin, PROCESSOR_FILES)
    # It corrects some tokenizers by their id, but finds other vocabularies only in a folder.
    return origin.source if (folder / "tokenizer.json").is_file() else str(folder)


def choose_pad_token(tokenizer: Any, vocab_size: int | None = None) -> int:
    """Return a padding token that a model with so many tokens has.

    People often add one to the tokenizer, and leave the embedding as it is.
    """
    choices = (tokenizer.pad_token_id, tokenizer.eos_token_id, 0)
    tokens = (token for token in choices if token is not None)
    return int(next(token for token in tokens if vocab_size is None or token < vocab_size))

"""Publish an exported model on the Hugging Face hub: write its model card, and upload it."""

from __future__ import annotations

import contextlib
import json
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from thinwire.app.config.config import KINDS, PRETRAINED, Config, ConfigError
from thinwire.app.config.plans import forward_text
from thinwire.app.export import gguf
from thinwire.app.export.model_usage import PIPELINE_TAGS, format_folder_line
from thinwire.app.runs.run_exports import CARD
from thinwire.app.tasks.pretrained.base_model.base_files import PROCESSOR_FILES, matches_any
from thinwire.app.tasks.registry import task_of
from thinwire.models.files import INDEX, SHRUNK, WHOLE, Files
from thinwire.utils.console.words import one_line, printable

_REPO_ID = r"\w[\w.-]*/\w[\w.-]*"
_ADAPTER = "adapter_config.json"
_BASE = "base_model_name_or_path"
_SHOWN_CHARACTERS = 100  # of a system prompt
#: What Markdown may read as markup or as a link. An underscore inside a word is neither.
_MARKUP = re.compile(r"[\\`*\[\]<>&~$#]|(?<![^\W_])_|_(?![^\W_])|(?<=www)\.|:(?=//)")
#: The files of a repository that would be read as a part of its model.
MODEL_PATTERNS = (
    *("model*.safetensors*", "pytorch_model*.bin*", "adapter_model.*", SHRUNK),
    *(_ADAPTER, "config.json", *PROCESSOR_FILES),
)


def write_model_card(
    config: Config,
    form: str,
    step: int,
    folder: Path,
    metadata: Mapping[str, Any] | None = None,
    usage: str = "",
    validation: str = "",
    max_pixels: int | None = None,
) -> None:
    """Write the model card ``README.md``, with the given parts but no local paths."""
    task = "image-text-to-text" if max_pixels else PIPELINE_TAGS.get(config.model.kind)
    # A local folder has no id, and the hub refuses a path in its place.
    base = _parse_hub_id(config.model.path)[0] if KINDS[config.model.kind] in PRETRAINED else None
    train = config.train
    lora = config.lora
    is_shrunk = (folder / SHRUNK).exists()
    is_adapter = form in ("adapter", gguf.ADAPTER)
    libraries = {"adapter": "peft", "hf": "thinwire" if is_shrunk else "transformers"}
    tags = ["thinwire"]
    if lora.rank:
        tags.append("lora")
    if train.dpo:
        tags.append("dpo")
    if form in gguf.FORMS:
        tags.append("gguf")
    optimizer = _format_code(train.optimizer)
    # Entries of ``head`` and ``facts`` whose value is false are left out.
    head = {
        "base_model": base,
        "base_model_relation": base and ("adapter" if is_adapter else "finetune"),
        "library_name": libraries.get(form),
        "pipeline_tag": task,
        "tags": tags,
        **(metadata or {}),
    }
    facts = {
        "Method": train.dpo and _describe_dpo(config),
        "Validation": _escape(validation),
        "Steps": f"{step} of {train.batch} {task_of(config).sample_noun}s",
        "Images": max_pixels and f"limited to about {max_pixels:,} pixels each",
        "Optimizer": f"{optimizer}, learning rate {train.lr:g}, {train.schedule}",
        "LoRA": lora.rank and f"rank {lora.rank}, alpha {lora.alpha:g}, on {config.model.dtype}",
        "Shrunk": is_shrunk and "`thinwire.load(folder, 0, 1)` reads it",
        "Links": config.num_stages > 1
        and f"{_format_code(forward_text(config.plan))}, {_format_code(config.plan.backward)}",
    }
    title = _escape(base or Path(config.model.path or config.model.kind).name)
    lines = ["---", *(f"{name}: {_format_yaml(value)}" for name, value in head.items() if value)]
    lines += ["---", "", f"# {title}, trained with thinwire", ""]
    lines += [f"* {name}: {value}" for name, value in facts.items() if value]
    if usage:
        lines += ["", usage]
    (folder / CARD).write_bytes("\n".join([*lines, ""]).encode(errors="backslashreplace"))


def complete_model_card(folder: Path, validation: str, repository: str | None) -> None:
    """Add what a card lacks that was written before its run ended, and keep the user's edits."""
    card = (folder / CARD).read_bytes()
    if validation:
        line = f"\n* Validation: {_escape(validation)}".encode()
        card = card.replace(b"\n* Steps: ", line + b"\n* Steps: ", 1)
    card = card.replace(format_folder_line(None).encode(), format_folder_line(repository).encode())
    (folder / CARD).write_bytes(card)


def _escape(text: str) -> str:
    """Return Markdown that shows a text as it is, within one line."""
    return _MARKUP.sub(r"\\\g<0>", printable(text))


def _format_code(text: str) -> str:
    """Return inline code of Markdown, whose delimiter is longer than any inside it."""
    if "`" not in text:
        return f"`{printable(text)}`"
    delimiter = max(re.findall("`+", text)) + "`"
    return f"{delimiter} {printable(text)} {delimiter}"


def _format_yaml(value: Any) -> str:
    """Return a value of the card's header, which some viewers take for Markdown too."""
    if not isinstance(value, str):
        return json.dumps(value)
    return re.sub(r"[<\[`*&]|\b_|_\b", lambda match: f"\\u{ord(match[0]):04x}", json.dumps(value))


def _describe_dpo(config: Config) -> str:
    adapter = config.lora.adapter
    reference = "the base model"
    if adapter is not None:
        path = Path(adapter)
        name = path.name
        is_on_hub = re.fullmatch(_REPO_ID, adapter) and not path.exists()
        if is_on_hub or name == "adapter":  # Every run of finetune has a folder of that name.
            name = "/".join(path.parts[-2:])
        reference = f"the adapter {_format_code(name)}, with which the training began"
    loss = f"the loss `{config.train.loss_type}` and beta {config.train.beta:g}"
    return f"DPO with {loss}; the reference is {reference}"


def _parse_hub_id(source: str | None) -> tuple[str | None, str | None]:
    """Return the id and the revision of a model, also of one in the hub's cache; else None."""
    if source is None:
        return None, None
    if cached := re.search(r"models--([^/]+)/snapshots/([^/]+)", Path(source).as_posix()):
        return cached[1].replace("--", "/"), cached[2]
    if Path(source).is_absolute() or Path(source).exists():
        return None, None
    files = Files(source)
    return files.source, files.revision


def update_base_path(folder: Path, out: Path) -> None:
    """Point an adapter whose folder contains its base to ``out``, the folder's final path."""
    if _has_base_weights(folder):
        settings = json.loads((folder / _ADAPTER).read_bytes())
        (folder / _ADAPTER).write_bytes(_encode_json(settings | {_BASE: str(out.absolute())}))


def _has_base_weights(folder: Path) -> bool:
    return (folder / _ADAPTER).exists() and any((folder / n).exists() for n in (WHOLE, INDEX))


def check_push_access(repository: str, system: str = "") -> None:
    """Create the repository if it is new.

    Raises:
        ConfigError: It can't be written to, or would publish the system prompt ``system``.
    """
    if not re.fullmatch(_REPO_ID, repository):
        raise ConfigError(f"--push {repository}: name a repository as OWNER/NAME")
    try:
        from huggingface_hub import CommitOperationAdd, HfApi, get_token
    except ImportError:
        raise ConfigError("--push needs huggingface_hub; pip install 'thinwire[models]'") from None
    if not get_token():
        raise ConfigError("--push: log in with 'hf auth login', or set HF_TOKEN")
    with _wrap_hub_errors(repository, "it needs the hub, and a token that may write there"):
        api = HfApi()
        api.create_repo(repository, private=True, exist_ok=True)  # passes if one may only read
        # Every upload begins with this request. It needs write access and changes nothing.
        api.preupload_lfs_files(repository, [CommitOperationAdd("README.md", b"thinwire")])
    _check_prompt_stays_private(repository, system)


def _check_prompt_stays_private(repository: str, system: str) -> None:
    """Refuse a public repository for a model that has a system prompt.

    The prompt can't be left out: it is also in the chat template, the Modelfile and GGUF files.
    """
    from huggingface_hub import HfApi

    if not system:
        return
    with _wrap_hub_errors(repository, "nothing is uploaded, since it may be public"):
        is_private = HfApi().repo_info(repository).private
    if not is_private:
        raise ConfigError(
            f'--push {repository} is public, and the export has the system prompt "'
            f'{shorten(system)}"; name a new or private repository, or publish the prompt by '
            "exporting without --push and using hf upload"
        )


def shorten(prompt: str) -> str:
    """Return the beginning of a system prompt, for a line on the screen."""
    line = printable(prompt)
    if len(line) <= _SHOWN_CHARACTERS:
        return line
    return f"{line[:_SHOWN_CHARACTERS]}… (the export's {CARD} has the rest)"


def push_to_hub(folder: Path, repository: str, system: str = "") -> str:
    """Replace the model in a repository by ``folder`` in one commit; returns its address.

    Raises:
        ConfigError: The hub can't be reached or refuses, or the repository would publish the
            system prompt ``system``.
    """
    from huggingface_hub import CommitOperationAdd, CommitOperationDelete, HfApi

    _check_prompt_stays_private(repository, system)  # It may have been opened during the run.
    files = {p.relative_to(folder).as_posix(): p for p in sorted(folder.rglob("*")) if p.is_file()}
    with _wrap_hub_errors(repository, f"the model is in {folder}, for hf upload"):
        api = HfApi()
        address = api.create_repo(repository, private=True, exist_ok=True)
        remote = (name for name in api.list_repo_files(repository) if name not in files)
        # GGUF files stand beside a model.
        replaced = () if gguf.MODELFILE in files else MODEL_PATTERNS
        stale = [name for name in remote if matches_any(name, replaced)]
        operations: list[CommitOperationAdd | CommitOperationDelete] = [
            *(CommitOperationDelete(name) for name in stale),
            *(
                CommitOperationAdd(n, _strip_paths_from_file(path, repository))
                for n, path in files.items()
            ),
        ]
        api.create_commit(repository, operations, commit_message="Trained with thinwire")
    if stale:
        print(f"note: removed from {repository}: {printable(', '.join(stale))}", file=sys.stderr)
    return str(address)


@contextlib.contextmanager
def _wrap_hub_errors(repository: str, advice: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001  also what the client's own HTTP library raises
        raise ConfigError(f"--push {repository}: {one_line(error)[:300]}; {advice}") from None


def _strip_paths_from_file(path: Path, repository: str) -> Path | bytes:
    """Return a file, or its content without the local paths that it has."""
    if not path.name.endswith("config.json"):
        return path
    settings = json.loads(path.read_bytes())
    portable = _strip_local_paths(settings)
    if path.name == _ADAPTER:
        base: str | None = repository
        revision = None
        if not _has_base_weights(path.parent):
            base, revision = _parse_hub_id(settings[_BASE])
        portable |= {_BASE: base, "revision": revision or settings.get("revision")}
        if base is None:
            print(
                "note: the base is a local folder, which the uploaded adapter does not name; load "
                "it with PeftModel.from_pretrained(base, …), or push a merged export",
                file=sys.stderr,
            )
    return path if portable == settings else _encode_json(portable)


def _strip_local_paths(settings: Any) -> Any:
    """Drop the entries in which transformers records where it has read a model or a file."""
    if not isinstance(settings, dict):
        return settings
    return {
        key: _strip_local_paths(value)
        for key, value in settings.items()
        if key not in ("_name_or_path", "name_or_path")
        and not (key.endswith(("_file", "_path", "_dir")) and re.search(r"[/\\]", str(value)))
    }


def _encode_json(settings: Any) -> bytes:
    return json.dumps(settings, indent=2).encode() + b"\n"

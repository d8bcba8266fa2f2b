"""What the Hugging Face hub wants of an exported model: its card, and the upload."""

from __future__ import annotations

import json
import re
from pathlib import Path

from thinwire.console.words import one_line
from thinwire.models.files import SHRUNK
from thinwire.train.settings.config import KINDS, PRETRAINED, Config, ConfigError
from thinwire.train.settings.plans import forward_text

_PIPELINES = {
    "causal-lm": "text-generation",
    "classifier": "text-classification",
    "token-classifier": "token-classification",
    "image-classifier": "image-classification",
}
_ID = r"\w[\w.-]*/\w[\w.-]*"


def write_card(config: Config, form: str, step: int, folder: Path) -> None:
    """Write ``README.md``; it has no path of this machine."""
    base, train, lora = _base_id(config), config.train, config.lora
    is_shrunk = (folder / SHRUNK).exists()
    head = {
        "base_model": base,
        "base_model_relation": base and ("adapter" if form == "adapter" else "finetune"),
        "library_name": {"adapter": "peft", "hf": "thinwire" if is_shrunk else "transformers"}.get(
            form
        ),
        "pipeline_tag": _PIPELINES.get(config.model.kind),
        "tags": ["thinwire", *(["lora"] if lora.rank else [])],
    }
    facts = {
        "Steps": f"{step} of {train.batch} samples",
        "Optimizer": f"`{train.optimizer}`, learning rate {train.lr:g}, {train.schedule}",
        "LoRA": lora.rank and f"rank {lora.rank}, alpha {lora.alpha:g}, on {config.model.dtype}",
        "Shrunk": is_shrunk and "`thinwire.load(folder, 0, 1)` reads it",
        "Links": config.num_stages > 1
        and f"`{forward_text(config.plan)}`, `{config.plan.backward}`",
    }
    title = base or Path(config.model.path or config.model.kind).name
    lines = ["---", *(f"{name}: {json.dumps(value)}" for name, value in head.items() if value)]
    lines += ["---", "", f"# {title}, trained with thinwire", ""]
    lines += [f"* {name}: {value}" for name, value in facts.items() if value]
    (folder / "README.md").write_text("\n".join(lines) + "\n", encoding="utf-8")


def _base_id(config: Config) -> str | None:
    """Return the id of the model that a run began from; None for a folder, which hubs refuse."""
    source = config.model.path if KINDS[config.model.kind] in PRETRAINED else None
    if cached := re.search(r"models--([^/]+)/snapshots/", source or ""):
        return cached[1].replace("--", "/")
    return source if source and not (Path(source).is_absolute() or Path(source).exists()) else None


def check_push(repository: str) -> None:
    """Raise ConfigError if an upload can't work, before there is anything to upload."""
    if not re.fullmatch(_ID, repository):
        raise ConfigError(f"--push {repository}: name a repository as OWNER/NAME")
    try:
        from huggingface_hub import get_token
    except ImportError:
        raise ConfigError("--push needs huggingface_hub; pip install 'thinwire[models]'") from None
    if not get_token():
        raise ConfigError("--push: log in with 'hf auth login', or set HF_TOKEN")


def push(folder: Path, repository: str) -> str:
    """Upload a folder; returns its address. Raises ConfigError."""
    from huggingface_hub import CommitOperationAdd, HfApi

    try:
        api = HfApi()
        address = api.create_repo(repository, private=True, exist_ok=True)
        files = (path for path in sorted(folder.rglob("*")) if path.is_file())
        added = [CommitOperationAdd(path.relative_to(folder).as_posix(), path) for path in files]
        api.create_commit(repository, added, commit_message="Trained with thinwire")
    except Exception as error:  # noqa: BLE001  also what the client's own HTTP library raises
        raise ConfigError(
            f"--push {repository}: {one_line(error)[:300]}; the model is in {folder}, for hf upload"
        ) from None
    return str(address)

"""Edits the small files of a base model, as a user might between two commands."""

import contextlib
import json

_YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 64}
_EPSILON = 0.01  # about the variance of the tiny models' embeddings, so that each loss changes


@contextlib.contextmanager
def edit_base(folder, names):
    """Make these edits in a model's folder, until the context ends."""
    small_files = [path for path in folder.iterdir() if path.suffix != ".safetensors"]
    contents = {path: path.read_bytes() for path in small_files}
    try:
        for name in names:
            EDITS[name](folder)
        yield
    finally:
        for path, content in contents.items():
            path.write_bytes(content)


def _edit_json(path, edit):
    """Replace each object in a file, however deep, by what ``edit`` returns for it."""
    path.write_text(json.dumps(json.loads(path.read_text(), object_hook=edit)))


def _edit_template(folder):
    path = folder / "chat_template.jinja"
    path.write_text("{{ 'stone table' }}" + path.read_text())


def _reverse_vocabulary(folder):
    path = folder / "tokenizer.json"
    tokenizer = json.loads(path.read_text())
    vocabulary = tokenizer["model"]["vocab"]
    added = {token["content"] for token in tokenizer["added_tokens"]}
    tokens = [token for token in vocabulary if token not in added]
    ids = [vocabulary[token] for token in reversed(tokens)]
    vocabulary.update(zip(tokens, ids, strict=True))
    path.write_text(json.dumps(tokenizer))


def _add_yarn(folder):
    def scale_rope(settings):
        return settings | _YARN if settings.get("rope_type") == "default" else settings

    _edit_json(folder / "config.json", scale_rope)


def _raise_epsilon(folder):
    def replace_epsilons(settings):
        return settings | {name: _EPSILON for name in settings if "norm_eps" in name}

    _edit_json(folder / "config.json", replace_epsilons)


def _stop_at_any_token(folder):
    vocabulary = json.loads((folder / "tokenizer.json").read_text())["model"]["vocab"]
    settings = {"eos_token_id": sorted(vocabulary.values())}
    (folder / "generation_config.json").write_text(json.dumps(settings))


def _shift_image_mean(folder):
    def replace_mean(settings):
        if "image_mean" not in settings:
            return settings
        return settings | {"image_mean": [0.9, 0.1, 0.9], "do_normalize": True}

    for path in folder.glob("*processor_config.json"):
        _edit_json(path, replace_mean)


EDITS = {
    "template": _edit_template,
    "tokenizer": _reverse_vocabulary,
    "yarn": _add_yarn,
    "epsilon": _raise_epsilon,
    "generation": _stop_at_any_token,
    "processor": _shift_image_mean,
}

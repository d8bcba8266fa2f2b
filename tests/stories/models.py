"""Tiny models with real chat templates, in whose tokenizers each mark is one token."""

import functools
import hashlib
import importlib.metadata
import json
import re
import string
import tempfile
from contextlib import suppress
from pathlib import Path
from unittest import mock

import torch
import transformers
from transformers.models.qwen2.tokenization_qwen2 import PRETOKENIZE_REGEX

from tests.models import seeing, todays
from tests.stories.choices import TEMPLATES

MARKS = [f" Z{first}{last}" for first in string.ascii_letters for last in string.ascii_lowercase]
_SCHEMA = {"type": "object", "properties": {"key": {"type": "string", "description": "road"}}}
_FUNCTION = {"name": "find", "description": "moon", "parameters": _SCHEMA}
TOOLS = [{"type": "function", "function": _FUNCTION}]
_SIZES = {"hidden_size": 64, "intermediate_size": 64}
_SPECIAL_TOKEN = re.compile(r"<\|[\w\"]+\|?>|<\w+\|>|\[/?[A-Z_]+\]")


def prepare_model(story):
    """Return the folder of a story's model, which is written once for all stories."""
    folder = _find_cache() / (f"seeing-{story.model}" if story.sees else story.model)
    if not folder.exists():
        with tempfile.TemporaryDirectory(dir=folder.parent) as scratch:
            draft = Path(scratch, "model")
            save = _save_seeing_model if story.sees else _save_text_model
            save(story.model, draft)
            with suppress(OSError):  # Another process has been faster.
                draft.rename(folder)
    return folder


@functools.cache
def load_tokenizer(folder):
    return transformers.AutoTokenizer.from_pretrained(folder)


@functools.cache
def map_ids_to_marks(folder):
    ids = load_tokenizer(folder).encode("".join(MARKS), add_special_tokens=False)
    return dict(zip(ids, MARKS, strict=True))


@functools.cache
def _find_cache():
    """Return a folder whose name changes with all that the models are made from."""
    versions = [importlib.metadata.version(name) for name in ("torch", "transformers", "trl")]
    digest = hashlib.sha256(json.dumps([versions, TEMPLATES]).encode())
    sizes = Path(todays.__file__).with_suffix(".toml")
    for source in (__file__, seeing.__file__, todays.__file__, sizes):
        digest.update(Path(source).read_bytes())
    folder = Path(__file__).parents[2] / "build" / "story-models" / digest.hexdigest()[:16]
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def _save_seeing_model(name, folder):
    tokenizer = seeing._build_tokenizer(seeing._FITTING[name])
    tokenizer.add_tokens(MARKS + todays.WORDS)
    with mock.patch.object(seeing, "_build_tokenizer", return_value=tokenizer):
        seeing.save_model(name, folder)


def _save_text_model(name, folder):
    tokenizer = _train_tokenizer(name)
    if name in TEMPLATES:
        tokenizer.add_special_tokens({"eos_token": TEMPLATES[name], "bos_token": "<s>"})
        model = _build_llama(tokenizer)
    else:
        sizes = dict(_SIZES)
        if name.startswith("gemma4"):
            sizes["num_hidden_layers"] = 4
            sizes["layer_types"] = ["sliding_attention", "full_attention"] * 2
            sizes["sliding_window"] = 16
            sizes["num_kv_shared_layers"] = 2 if name == "gemma4-e4b" else 0
        model = todays.build(name, vocab_size=len(tokenizer), **sizes)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def _train_tokenizer(name):
    """Return a tokenizer that knows the marks, and the words of its own template."""
    with mock.patch.object(todays, "_PIECES", PRETOKENIZE_REGEX):  # which GGUF knows
        tokenizer = todays.tokenizer_of("qwen3" if name in TEMPLATES else name)
    template = tokenizer.chat_template
    if name in TEMPLATES:
        file = importlib.metadata.distribution("trl").locate_file(
            f"trl/chat_templates/{name}.jinja"
        )
        template = file.read_text(encoding="utf-8")
    texts = [f"{word} {word}\n\n" for word in todays.WORDS]
    texts += [template, json.dumps(TOOLS), *MARKS]
    tokenizer = tokenizer.train_new_from_iterator(texts, 9999, show_progress=False)
    tokenizer.chat_template = template
    tokenizer.add_tokens(["<think>", "</think>"])
    tokenizer.add_tokens(sorted({*_SPECIAL_TOKEN.findall(template)}), special_tokens=True)
    return tokenizer


def _build_llama(tokenizer):
    config = transformers.LlamaConfig(
        vocab_size=len(tokenizer),
        num_hidden_layers=4,
        num_attention_heads=2,
        initializer_range=0.06,
        tie_word_embeddings=True,
        eos_token_id=tokenizer.eos_token_id,
        **_SIZES,
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return transformers.LlamaForCausalLM(config)

"""Askers with TRL's copies of published chat templates, and tokenizers of bytes."""

import functools
import importlib.metadata
import re
import tempfile
from pathlib import Path

import tokenizers
import transformers

from thinwire.app.runs.chat_setup import ChatSetup
from thinwire.app.tasks.pretrained.chats.asking import Asker
from thinwire.app.tasks.pretrained.tokens import Tokenizer

TEMPLATES = Path(str(importlib.metadata.distribution("trl").locate_file("trl/chat_templates")))
#: How a tokenizer has the tags of its template. Added ones are found after normalizing.
BYTES, SPECIAL, ADDED = "bytes", "special", "added"
#: A template of each family that calls tools, and the tags at which its models stop.
FAMILIES = {
    "qwen3": ["<|im_end|>"],
    "qwen3_8_v2": ["<|im_end|>"],
    "gemma4_v10": ["<turn|>", "<|tool_response>"],
    "gptoss": ["<|return|>", "<|call|>"],
    "glm4moe": ["<|user|>", "<|observation|>"],
    "nemotron_3_nano": ["<|im_end|>"],
}


@functools.lru_cache(maxsize=16)
def build(name, tags=SPECIAL):
    """Return the asker of a template. Replies end with <eos>, or as those of its family do."""
    letters = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    inner = tokenizers.Tokenizer(tokenizers.models.BPE({c: k for k, c in enumerate(letters)}, []))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    inner.decoder = tokenizers.decoders.ByteLevel()
    text = (TEMPLATES / f"{name}.jinja").read_text(encoding="utf-8")
    found = sorted({*re.findall(r"""<\|"\|>|<[^<>\s'"]+>|\[/?[A-Z]+\]""", text)})
    if tags != BYTES:
        (inner.add_special_tokens if tags == SPECIAL else inner.add_tokens)(found)
    with tempfile.TemporaryDirectory() as folder:
        transformers.PreTrainedTokenizerFast(
            tokenizer_object=inner, bos_token="<bos>", eos_token="<eos>", chat_template=text
        ).save_pretrained(folder)
        tokenizer = Tokenizer(folder)
        assert tokenizer.template  # It reads the folder.
    stops = ["<eos>", *(FAMILIES.get(name, ()) if tags != BYTES else ())]
    ids = tuple(tokenizer.hf.convert_tokens_to_ids(stops))
    return Asker(tokenizer, ChatSetup(template=text, stop_tokens=ids))


def render(asker, messages, **options):
    """Return the text that transformers writes for a chat."""
    return asker.tokenizer.hf.apply_chat_template(messages, tokenize=False, **options)


def encode(asker, text):
    return asker.tokenizer.hf.encode(text, add_special_tokens=False)

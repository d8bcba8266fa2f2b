"""Random models with the sizes of published ones, or their proportions at 10 million parameters."""

from __future__ import annotations

import itertools
import tomllib
from pathlib import Path
from typing import Any

SIZES = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
VOCABULARY = 4000

_END = "<|endoftext|>"
_SPACE = "Ġ"  # as a byte-level BPE writes it
#: No text has these tokens alone, so a model may use their ids for images.
_LETTERS = "abcdefghijklmnop"
_TEMPLATE = (
    "{% for m in messages %}{% if m.role == 'assistant' %}{% generation %} {{ m.content }}"
    "{{ eos_token }}{% endgeneration %}{% else %} {{ m.content }}{% endif %}{% endfor %}"
)
#: Each of these is one token behind a space.
WORDS = [
    "".join(letters)
    for length in (1, 2, 3)
    for letters in itertools.product(_LETTERS, repeat=length)
][: VOCABULARY - len(_LETTERS) - 2]


def build_small(family: str) -> Any:
    from tests.models import todays

    return todays.build(family, vocab_size=VOCABULARY, initializer_range=0.02, **SIZES[family])


def build_like(path: str) -> Any:
    """Return a random model with the configuration in this folder, or of this id on the hub."""
    import transformers

    config = transformers.AutoConfig.from_pretrained(path)
    text = config.get_text_config()
    text.vocab_size = max(text.vocab_size, VOCABULARY)
    text.eos_token_id = 0  # as in the tokenizer of save_model
    return transformers.AutoModelForCausalLM.from_config(config)


def save_model(model: Any, folder: Path) -> None:
    """Write a model, and a tokenizer whose template adds only the end of an answer."""
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    model.save_pretrained(folder)
    # transformers reads the tokenizer of some families as a byte-level BPE, whatever it is.
    tokens = [_END, _SPACE, *_LETTERS, *(_SPACE + word for word in WORDS)]
    merges = [(_SPACE + word[:-1], word[-1]) for word in WORDS]
    bpe = Tokenizer(models.BPE({token: index for index, token in enumerate(tokens)}, merges))
    bpe.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=bpe, eos_token=_END, chat_template=_TEMPLATE
    ).save_pretrained(folder)

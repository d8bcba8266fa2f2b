"""Digests of the tokens that a score rests on. Two scores compare only if theirs are equal."""

from __future__ import annotations

import hashlib
import json

from thinwire.app.config.config import Config
from thinwire.app.tasks.base import Data
from thinwire.app.tasks.pretrained.texts import Texts

_LENGTH = 16  # hexadecimal digits


def hash_split(config: Config, data: Data, split: str) -> str:
    """Return the digest of the split ``val`` or ``test``: its tokens, and which of them count.

    Other data than texts, and those that each machine has for itself, are taken as a whole.
    """
    if not isinstance(data, Texts) or config.data.own:
        return data.sha256[:_LENGTH]
    texts = data.validation if split == "val" else data.test
    arrays = {} if texts is None else texts.to_arrays()
    arrays.pop("places", None)  # The file may have any name.
    digests = {name: hashlib.sha256(x.tobytes()).hexdigest() for name, x in arrays.items()}
    # Texts that are not packed have been cut to the context already.
    context = data.context if config.data.pack else None
    return hash_tokens(data, [digests, context])


def hash_tokens(data: Data, values: object) -> str:
    """Return the digest of JSON ``values``, with the images that tokens of ``data`` stand for."""
    images = data.images and [data.images.options, *data.images.numbers]
    text = json.dumps([values, images], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:_LENGTH]

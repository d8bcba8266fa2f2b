"""Compares two versions of a model's ``config.json``. It needs no torch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

#: The entries of a configuration that a run can change; its dropout is no part of the model.
MUTABLE_KEYS = (
    *("architectures", "id2label", "label2id", "problem_type"),
    *("pad_token_id", "tie_word_embeddings"),
)
#: These say how a copy of the model was saved, and not what it computes.
_INCIDENTAL_KEYS = ("_name_or_path", "transformers_version", "transformers_weights", "use_cache")


def find_differing_entry(first: Mapping[str, Any], second: Mapping[str, Any], is_kept: bool) -> str:
    """Return the name of an entry in which two configurations differ, or "" if there is none.

    ``is_kept`` means that one of them is the copy in a run folder, which the run may have changed.
    """
    ignored = {*_INCIDENTAL_KEYS}
    if is_kept:
        ignored |= {*MUTABLE_KEYS, "num_labels", "_num_labels"}
    for name in sorted((first.keys() | second.keys()) - ignored):
        ours = first.get(name)
        theirs = second.get(name)
        if isinstance(ours, dict) and isinstance(theirs, dict):
            inner = find_differing_entry(ours, theirs, is_kept)
            if inner:
                return f"{name}.{inner}"
        elif repr(ours) != repr(theirs) and ours != theirs:  # NaN does not equal itself.
            return name
    return ""

"""The tokens that get the tags of words, with a tokenizer whose offsets are written out by hand."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from thinwire.app.data.record import Record
from thinwire.app.tasks.pretrained.tags import sort_tags, tokenize_tagged

NO = -100  # the target that torch's cross entropy ignores
TAGS = ["O", "B-LOC", "B-PER"]
WORDS = (0, 4, "B-PER"), (5, 7, "O"), (8, 12, "B-LOC"), (12, 13, "O")


def targets(offsets, words=WORDS):
    encoded = {"input_ids": [[7] * len(offsets)], "offset_mapping": [offsets]}
    tokenizer = SimpleNamespace(hf=Mock(is_fast=True, return_value=encoded))
    record = Record("Anna in Rome.", None, "words.conll", tags=words)
    tokens, _ = tokenize_tagged(tokenizer, [record], TAGS, limit=16)
    return tokens.targets.tolist()


@pytest.mark.parametrize(
    "offsets",
    [
        [(0, 0), (0, 2), (2, 4), (5, 7), (8, 9), (9, 12), (12, 13), (0, 0)],
        [(0, 0), (0, 2), (2, 4), (4, 7), (7, 9), (9, 12), (12, 13), (0, 0)],
    ],
    ids=["without blanks", "with the blank before a word"],
)
def test_only_the_first_token_of_a_word_has_its_tag(offsets):
    assert targets(offsets) == [NO, 2, NO, 0, 1, NO, 0, NO]


def test_a_blank_that_is_a_token_does_not_take_the_tag_of_the_next_word():
    assert targets([(0, 4), (4, 5), (5, 7), (7, 8), (8, 12)]) == [2, NO, 0, NO, 1]


def test_text_around_the_tagged_words_has_no_target():
    assert targets([(0, 4), (5, 7), (8, 12), (12, 13)], words=((5, 7, "O"),)) == [NO, 0, NO, NO]


def test_tags_are_ordered_by_their_type_after_the_outside_tag():
    tags = sort_tags(["I-PER", "B-PER", "O", "I-LOC", "B-LOC"])
    assert tags == ["O", "B-LOC", "I-LOC", "B-PER", "I-PER"]

"""A few dry stories, of which each has a mechanism that decides which records reach a step."""

import pytest

from tests.stories import choices
from tests.stories.choices import draw_story
from tests.stories.play import play_story

#: The seed of each mechanism, and choices that it must draw. The seeds share three quick models.
STORIES = {
    "turns and tools": (119, {"turns": 2, "tools": 0.4}),
    "one more than a batch": (313, {"remainder": 1}),
    "cut pairs": (183, {"kind": "pairs", "--model.context": 96}),
    "packed chats": (781, {"second": "chats", "--data.pack": "true"}),
    "uneven document": (147, {"kind": "document", "is_uneven": True}),
    "chats beside a document": (501, {"kind": "chats", "second": "document", "weight": 0}),
    "mix": (327, {"second": "chats", "weight": 1}),
    "mix of pairs": (164, {"kind": "pairs", "weight": 3}),
    "mix with a document": (691, {"second": "document", "weight": 0.25}),
    "packed mix": (216, {"weight": 0.25, "--data.pack": "true"}),
    "large document": (3166, {"kind": "document", "is_uneven": True, "is_large": True}),
    "large packed chats": (795, {"is_large": True, "--data.pack": "true"}),
    "large cut chats": (2369, {"is_large": True, "--model.context": 48}),
    "refused chat in a large file": (481, {"flaws": (choices.REFUSED_CHAT,), "is_large": True}),
    "only a refused chat is held out": (20938, {"rows": 6, "bad_rows": 2, "is_large": True}),
    "long question": (1439, {"flaws": (choices.LONG_QUESTION,), "is_large": True}),
    "broken line": (93, {"flaws": (choices.REFUSED_CHAT, choices.BROKEN_LINE)}),
    "thoughts after a refused chat": (10007, {"flaws": (choices.REFUSED_CHAT,), "reasoning": 1}),
    "five bad rows in 105": (849, {"bad_rows": 5, "rows": 100}),
    "too many bad rows": (63, {"bad_rows": 4, "rows": 12}),
    "missing image": (252, {"flaws": (choices.MISSING_IMAGE,), "bad_rows": 2}),
    "shared images": (220, {"sees": True, "rows_per_image": 2}),
}


def assert_story_holds(mode, seed, folder):
    """Play a story, and fail with its seed and its command lines. Return its report."""
    report = play_story(mode, seed, folder)
    if report.faults:
        pytest.fail(report.describe(), pytrace=False)
    return report


@pytest.mark.long_except(
    "turns and tools",
    "one more than a batch",
    "cut pairs",
    "packed chats",
    "mix",
    "broken line",
    "large document",
    "shared images",
)
@pytest.mark.parametrize("name", STORIES)
def test_each_record_is_trained_held_out_or_counted(name, tmp_path):
    seed, _ = STORIES[name]
    report = assert_story_holds("dry", seed, tmp_path)
    assert report.is_refused == report.story.has_too_many_bad_rows, report.describe()


def test_each_seed_still_draws_its_mechanism():
    for name, (seed, expected) in STORIES.items():
        story = draw_story(seed, is_dry=True)
        assert expected.items() <= (vars(story) | story.options).items(), name


@pytest.mark.long
def test_packing_chooses_a_context_that_holds_the_chats_with_images(tmp_path):
    report = assert_story_holds("dry", 30152, tmp_path)
    assert report.story.sees
    assert not report.is_refused, report.describe()


@pytest.mark.long
@pytest.mark.parametrize("seed", [41127, 41362], ids=["moved tools", "rewritten prompt of a pair"])
def test_a_note_says_that_a_template_changes_the_prompt(seed, tmp_path):
    assert not assert_story_holds("dry", seed, tmp_path).is_refused

"""Decides whether a story's own choices explain why a command has refused to begin."""

import re

from tests.stories.choices import LONG_QUESTION
from tests.stories.verdicts import expect

_PACKED_CONTEXT = 128  # that so few plain texts get
_NEED_VALIDATION = {"--train.load-best-model-at-end", "--train.early-stopping-patience"}
_PLACE = re.compile(r"\.jsonl line \d+")


def check_refusal(inputs, message):
    """Raise BrokenClaimError unless the user could have expected this refusal of ``finetune``."""
    story = inputs.story
    if story.has_too_many_bad_rows and inputs.files.trained[0] in message:
        return
    if _has_file_without_short_rows(inputs) and "context" in message:
        return
    # Very few data are trained whole, so nothing is left to choose a best step by.
    is_best_kept = story.options.keys() & _NEED_VALIDATION
    if is_best_kept and "nothing is held out" in message:
        return
    # With a layout of the user's, finetune does not leave out the layers that PEFT refuses.
    if "--lora.layout" in story.options and message.startswith("--lora.targets: [PEFT"):
        return
    # In a finished chat, this template has no system prompt.
    is_written_whole = story.model == "mistral_nemo" and "--data.turns" in story.options
    if is_written_whole and "it has a system message" in message:
        return
    expect(not _PLACE.search(message), "a few bad rows do not stop a run", message)

    typed = [*story.options, *inputs.layout, *inputs.files.arguments]
    options = [word.partition("=")[0] for word in typed if word.startswith("--")]
    # A message spells a setting as an option, or as in a file of settings.
    spelled = message.replace("_", "-")
    is_named = any(option in spelled or _is_setting_in(option, spelled) for option in options)
    expect(is_named, "a refusal names a setting that the user gave", message)


def _is_setting_in(option, message):
    return "." in option and option.removeprefix("--") in message


def _has_file_without_short_rows(inputs):
    """Return whether the story's settings may cut or drop every row of some file."""
    story = inputs.story
    context = story.options.get("--model.context")
    if context is None and story.options.get("--data.long-texts") in ("drop", "truncate"):
        context = _PACKED_CONTEXT
    if context is None or LONG_QUESTION in story.flaws:
        return False
    files = inputs.files.records.values()
    return any(all(inputs.may_exceed(record, context) for record in file) for file in files)

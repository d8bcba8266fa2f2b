"""Finds the columns of a table that hold the text or the conversation, the label and the split.

Names from the settings come first, then the usual names in any spelling, and then the contents of
the columns. If two columns could be meant, the DataError names them and the option that chooses.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from thinwire.app.data import column_names, conversations, image_chats, labels, splits
from thinwire.app.data.column_names import fold_name, is_usual, strip_number
from thinwire.app.data.columns import (
    NO_ANSWERS,
    Columns,
    MediaError,
    NestedError,
    NoColumnError,
    NoPairsError,
    Rows,
    Wanted,
)
from thinwire.app.data.media_columns import has_media, is_image_column
from thinwire.app.data.message_parts import parse_flag
from thinwire.utils.errors import DataError
from thinwire.utils.spec import nearest

_MOST_SPLITS = 10  # spellings of them in a column
_MOST_CLASSES = 50  # of a column that is taken for the label by what is in it


def detect_columns(names: Sequence[str], rows: Rows, wanted: Wanted, where: str) -> Columns:
    """Find the columns of a table from its first rows; ``where`` names it in a DataError."""
    finder = _Finder(names, rows, wanted, where)
    if wanted.preferences:
        return finder.find_preferences()
    label = finder.find_label()
    try:
        found = finder.find_text_pair(label) or finder.find_content(label)
    except DataError:
        if (first := finder.match_first_row()) is None:
            raise
        found = first
    used = {*found.text, found.answer, label}
    part = finder.find_split(used)
    if wanted.labelled and label is None:
        label = finder.require_label(used | {part})
    elif wanted.labelled is None and wanted.label is None:
        if found.kind not in ("text", "pair"):
            label = None  # of a conversation it is rarely what is to be learned
        elif label is None and not wanted.by_name:
            label = finder.find_sure_label(used | {part})
    found = dataclasses.replace(found, label=label, part=part)
    return finder.complete(found)


def extend_columns(
    earlier: Columns, names: Sequence[str], rows: Rows, wanted: Wanted, where: str
) -> Columns:
    """Return the columns of a table that has the same ones as an ``earlier`` table. They are read
    alike, unless these rows have values for more of them."""
    with contextlib.suppress(DataError):
        own = detect_columns(names, rows, wanted, where)
        if own.kind == earlier.kind and own.label == earlier.label and own.used > earlier.used:
            return dataclasses.replace(own, refused=earlier.refused)
    return earlier


def describe_unlearned_preferences(
    found: Columns, names: Sequence[str], rows: Rows, wanted: Wanted
) -> str | None:
    """Return a note if a language model is trained on a table without heeding its preferences."""
    if wanted.preferences or wanted.labelled or wanted.tagged or wanted.pairs:
        return None
    answers = _Finder(names, rows, wanted, "").find_ranked_answers()
    if answers is None:
        if found.good is None:
            return None
        return (
            f"KTO is not built, so only the answers that '{found.good}' calls good are learned, "
            "and the bad ones are left out"
        )
    chosen, rejected = answers
    if chosen == rejected and chosen == found.answer:
        return (
            f"the two texts in '{chosen}' are learned as one JSON list; if they are a chosen and a "
            "rejected answer, train with --dpo"
        )
    if chosen in found.used and rejected not in found.used:
        return (
            "only the chosen answers are learned; to learn to prefer them to the rejected ones, "
            "train with --dpo"
        )
    return "the chosen and the rejected answers are not compared; for that, train with --dpo"


def match_shape(names: Sequence[str], row: Mapping[str, Any], wanted: Wanted) -> Columns | None:
    """Return the columns of a single row, if they have the usual names of a text or a chat."""
    with contextlib.suppress(DataError):
        by_name = dataclasses.replace(wanted, labelled=False, by_name=True)
        found = detect_columns(names, [row], by_name, "")
        if found.kind != "text" or found.text == ("text",):
            return found
    return None


def find_label(names: Sequence[str], rows: Rows, label: str | None, where: str) -> str | None:
    """Return the column with the class, or None if no column has classes.

    It is ``label`` if that is given, else a column with a usual name, else the only one with few
    distinct values.
    """
    finder = _Finder(names, rows, Wanted(label=label, labelled=True), where)
    return finder.find_label() or finder.guess_label(())


def find_split(names: Sequence[str], rows: Rows) -> str | None:
    """Return the column that names the split of each row, or None."""
    return _Finder(names, rows, Wanted(), "").find_split(())


def _is_sentence(text: str) -> bool:
    """Return whether it has several words; dates and times have fewer letters than other signs."""
    letters = sum(map(str.isalpha, text))
    return len(text.split()) > 2 and 2 * letters > len("".join(text.split()))


def _are_texts(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(text, str) for text in value)


def _count_chars(value: Any) -> int:
    """Return how many characters the texts of several words have, however deep they are nested."""
    count, rest = 0, [value]
    while rest:
        if isinstance(value := rest.pop(), list | dict):
            rest += value.values() if isinstance(value, dict) else value
        elif isinstance(value, str) and " " in value.strip() and any(map(str.isalpha, value)):
            count += len(value)
    return count


@dataclasses.dataclass(frozen=True)
class _Finder:
    names: Sequence[str]
    rows: Rows
    wanted: Wanted
    where: str

    def find_preferences(self) -> Columns:
        """The columns of a prompt, if it has any, and of its chosen and its rejected answer."""
        answers = self.find_ranked_answers()
        prompts = None
        if self.wanted.text:
            names = [self.look_up(name.strip(), "text") for name in self.wanted.text.split(",")]
            if len(names) > 2 or (len(names) == 2 and answers is None):
                answers = names[-2], names[-1]
            prompts = [name for name in names if name not in (answers or ())]
        if answers is None:
            raise self._explain_no_pairs()
        chosen, rejected = answers
        if prompts is None:
            prompts = self._find_pair_prompts() or self._find_histories()[:1]
        found = self._use_column(chosen, None)
        if prompts:
            found = self._add_system(Columns("exchange", tuple(prompts), chosen))
        elif chosen == rejected:
            raise self._explain_no_pairs()
        found = dataclasses.replace(found, rejected=rejected)
        self._check_media(found)
        return dataclasses.replace(found, part=self.find_split(found.used))

    def find_ranked_answers(self) -> tuple[str, str] | None:
        """Return the columns of the chosen and the rejected answers, if they have usual names."""
        for chosen, rejected in column_names.PREFERENCES:
            if (ones := self._select({chosen})) and (others := self._select({rejected})):
                return ones[0], others[0]
        for name in self._select({"output"}):  # LLaMA-Factory used to list both answers there.
            values = self._collect(name)
            if values and all(_are_texts(value) and len(value) == 2 for value in values):
                return name, name
        others = self._select({column_names.REJECTED_RESPONSE, column_names.REJECTED_MESSAGES})
        others = [name for name in others if self._collect(name)]
        if not others:
            return None
        ones = [name for name in self._select(column_names.CHATS) if self._ends_with_answers(name)]
        ones += self._select(column_names.ANSWERS)
        return (ones[0], others[0]) if ones else None

    def _find_pair_prompts(self) -> list[str]:
        """The column of a pair's prompt and those of its context; none if the answers have it."""
        usual = [name for name in self._select(column_names.PROMPTS) if self._collect(name)]
        prompts = [name for name in usual if fold_name(name) == "prompt"]
        # A conversation that ends with an answer is a copy of the chosen one.
        prompts = prompts or [
            name
            for name in self._select(column_names.CHATS)
            if self._is_chat(name) and not self._ends_with_answers(name)
        ]
        prompts = prompts or [n for n in usual if fold_name(n) not in column_names.FURTHER] or usual
        if len(prompts) > 1:
            raise self._explain_tie(prompts, "the prompt", "text")
        if not prompts or fold_name(prompts[0]) == "prompt":  # TRL reads no other column.
            return prompts
        further = [name for name in self._select(column_names.FURTHER) if name not in prompts]
        return prompts + [name for name in further if self._is_further(name, prompts[0])]

    def _explain_no_pairs(self) -> DataError:
        has_answers = self._select(column_names.ANSWERS | column_names.CHATS)
        for name in self._select(column_names.GOOD) if has_answers else ():
            ratings = [parse_flag(value) for value in self._collect(name)]
            if ratings and None not in ratings:
                return DataError(
                    f"{self.where}: '{name}' rates single answers, as for KTO, which is not built; "
                    "--dpo needs the columns 'chosen' and 'rejected', and without it the good "
                    "answers are learned"
                )
        return NoPairsError(
            f"{self.where}: --dpo needs the columns 'chosen' and 'rejected', but there is "
            f"{', '.join(self.names)}; name others with --data.text PROMPT,CHOSEN,REJECTED"
        )

    def find_text_pair(self, label: str | None) -> Columns | None:
        """Return the two texts that a classifier reads together, if there are two."""
        given, labelled = self.wanted.text, self.wanted.labelled
        classifies = labelled or (labelled is None and label)
        if not classifies:
            return None
        if given is None:
            for first, second in column_names.TEXT_PAIRS:
                if (ones := self._select({first})) and (others := self._select({second})):
                    return Columns("pair", (ones[0], others[0]))
            return None
        if given in self.names or given.count(",") != 1:
            return None
        two = tuple(self.look_up(name.strip(), "text") for name in given.split(","))
        return None if fold_name(two[1]) in column_names.ANSWERS else Columns("pair", two)

    def match_first_row(self) -> Columns | None:
        """The columns of the first row, if rows have several shapes and each of these is usual."""
        wanted = self.wanted
        shapes = {(*(n for n in row if row[n] not in (None, "")),): row for row in self.rows}
        if wanted.text or wanted.labelled or len(shapes) < 2:
            return None
        found = [match_shape(names, row, wanted) for names, row in shapes.items()]
        return None if None in found else found[0]

    def complete(self, found: Columns) -> Columns:
        """Add the columns that say more about answers, and refuse data that can't be learned."""
        if found.label is not None and not self.wanted.has_classes:
            if self.wanted.labelled:
                labels.check_classes(self._collect(found.label), f"{self.where}: '{found.label}'")
            elif labels.are_scores(self._collect(found.label)):
                return dataclasses.replace(found, label=None, scores=found.label)
        if found.kind in ("text", "pair") or self.wanted.labelled:
            return found
        others = {n: fold_name(n) for n in self.names if n not in found.used and self._collect(n)}
        if self.wanted.images:
            found = dataclasses.replace(found, images=self._find_images(found))
        self._check_media(found)
        # Rows of another shape may have answers of their own, in another column.
        chats = [row for row in self.rows if row.get(found.text[0])]
        answers = [
            name
            for name, called in others.items()
            if called in column_names.ANSWERS and any(row.get(name) for row in chats)
        ]
        if found.kind == "messages" and len(answers) == 1:
            found = dataclasses.replace(found, answer=answers[0])
        good = [
            n
            for n, called in others.items()
            if called in column_names.GOOD and self._is_flag(n, found)
        ]
        return dataclasses.replace(found, good=good[0]) if good else found

    def _find_images(self, found: Columns) -> tuple[str, ...]:
        """Return the columns that have images beside conversations, whatever their names are."""
        folders = image_chats.list_folders([self.where], self.wanted.copied_from)
        of_question = found.text if found.kind == "exchange" else ()
        return tuple(
            name
            for name in self.names
            if (name not in found.used or name in of_question)
            and is_image_column(
                strip_number(name),
                [(row.get(name), row.get(found.text[0])) for row in self.rows],
                folders,
                name in of_question,
            )
        )

    def _check_media(self, found: Columns) -> None:
        """Refuse conversations with media that are not read, unless the user leaves these out."""
        if self.wanted.text:
            return
        images = () if self.wanted.images or self.wanted.plain else self._find_images(found)
        for name in (name for name in self.names if name not in found.used):
            if name in images and self.wanted.images is False:
                continue
            cells = self._collect(name)
            if name in images or has_media(self._plain[name], cells):
                reason = "it has nothing that can be read as an image"
                if column_names.SOUND_AND_VIDEO_WORDS.search(self._plain[name]):
                    reason = "sound and video can't be trained on"
                elif not self.wanted.images:
                    reason = self.wanted.explain_no_images()
                columns = ",".join([*found.text, *filter(None, [found.answer])])
                advice = f"to leave them out, set --data.text {columns}"
                fault = f"the conversations come with '{name}', but {reason}; {advice}"
                raise MediaError(self.where, name, fault)

    def _is_flag(self, name: str, found: Columns) -> bool:
        """Whether a column is mostly true or false; 0 and 1 count in the columns of TRL's KTO."""
        values = self._collect(name)
        is_kto = found.answer == "completion" or fold_name(name) != "label"
        if is_kto and all(parse_flag(value) is not None for value in values):
            return True
        return 2 * sum(str(x).strip().lower() in ("true", "false") for x in values) > len(values)

    def look_up(self, name: str, option: str) -> str:
        """Return the column that a setting names: exactly, else in another spelling."""
        if name in self.names:
            return name
        same = self._select({fold_name(name)})
        if len(same) != 1:
            raise DataError(
                f"{self.where}: there is no column '{name}'{nearest(name, self.names)}; set "
                f"--data.{option}"
            )
        return same[0]

    def find_label(self) -> str | None:
        """The column of the class by its name; None where there is none, or none is wanted."""
        given = self.wanted.label
        if self.wanted.labelled is False:
            return None
        if given is not None:
            return self.look_up(given, "label")
        for names in ({"label"}, {"labels"}, column_names.GOLD, column_names.LABELS):
            found = [name for name in self._select(names) if name != self.wanted.text]
            if names is column_names.LABELS:
                found = [name for name in found if not self._are_all_sentences(name)]
            exact = [name for name in found if name in names]
            if len(found) == 1 or len(exact) == 1:
                return (exact if len(exact) == 1 else found)[0]
            if found and self.wanted.labelled:
                raise self._explain_tie(found, "the class", "label")
        return None

    def require_label(self, used: Collection[str | None]) -> str:
        """Return the only column with few distinct values; raises DataError if there is none."""
        found = self.guess_label(used)
        if found is None:
            others = ", ".join(name for name in self.names if name not in used)
            raise DataError(
                f"{self.where}: no column has classes"
                + (f"; there is {others}: name one with --data.label" if others else "")
            )
        return found

    def guess_label(self, used: Collection[str | None]) -> str | None:
        """Return the only column with few distinct values, or None."""
        found = [name for name in self.names if name not in used and self._has_classes(name)]
        if len(found) > 1:
            raise self._explain_tie(found, "the class", "label")
        return found[0] if found else None

    def find_sure_label(self, used: Collection[str | None]) -> str | None:
        """The only column with few different values, some of which come again, and no gap."""
        found = [name for name in self.names if name not in used and self._has_classes(name)]
        values = self._collect(found[0]) if len(found) == 1 else []
        return found[0] if len({*values}) < len(values) == len(self.rows) else None

    def find_split(self, used: Collection[str | None]) -> str | None:
        """Return the column with each row's split: it has a usual name, or only names of splits."""
        usual = self._select(column_names.PARTS)
        for name in [*usual, *(name for name in self.names if name not in usual)]:
            values = {str(row.get(name)) for row in self.rows if row.get(name) not in (None, "")}
            if name in used or not values or len(values) > _MOST_SPLITS:
                continue
            parts = set(map(splits.find_split, values))
            if "split" in fold_name(name) and "train" in parts:
                return name  # rows of other splits are left out
            if None not in parts and (name in usual or (len(parts) > 1 and "train" in parts)):
                return name
        return None

    def find_content(self, label: str | None) -> Columns:
        """Return the column of the text, or those of conversations."""
        questions = self._find_unanswered() if self.wanted.unanswered else None
        if questions is not None:
            return questions
        given = self.wanted.text
        if given is not None:
            return self._resolve_text(given, label)
        completion = self._find_completion(label)
        if completion is not None:
            return completion
        texts = self._find_usual_texts(label)
        for name in ("text", "messages"):
            if name in (*texts, *self._select(column_names.CHATS)):
                return self._use_column(name, label)
        texts = [name for name in texts if fold_name(name) == "text"] or texts
        if self.wanted.labelled and len(texts) == 1:
            return self._use_column(texts[0], label)
        return self._choose_candidate(texts, label)

    def _find_unanswered(self) -> Columns | None:
        """Return the columns of the questions, if a table has no chats and no answers."""
        *prompts, answer = (name.strip() for name in (self.wanted.text or "").split(","))
        if prompts and self.wanted.text not in self.names:
            if self._select({fold_name(answer)}):
                return None
            named = tuple(self.look_up(name, "text") for name in prompts)
            return self._add_system(Columns("exchange", named, NO_ANSWERS))
        if self._select(column_names.ANSWERS | column_names.CHATS) or self._find_pair():
            return None
        first = None
        if self.wanted.text:
            first = self.look_up(self.wanted.text, "text")
        elif not self._select(column_names.PROMPTS):
            if self.wanted.by_name or any(map(is_usual, self.names)):
                return None
            first = self._guess_text(None)
            # The first question, or a title, may have been taken for the column's name.
            top = fold_name(str(self._collect(first)[0]))
            if _is_sentence(first) or top in column_names.PROMPTS:
                raise DataError(
                    f"{self.where}: '{first}' is no name of a column; let the first row be 'prompt'"
                )
        if first is not None and self._is_chat(first) and self._ends_with_answers(first):
            return None
        return self._find_exchange(None, first, has_answers=False)

    def _find_completion(self, label: str | None) -> Columns | None:
        """Return the columns of a prompt and its completion, if only completions are learned."""
        # TRL prefers a prompt and a completion to a text too.
        is_paired = {"prompt", "completion"} <= {*self.names} or "text" not in self.names
        return self._find_exchange(label) if self.wanted.completions and is_paired else None

    def _find_usual_texts(self, label: str | None) -> list[str]:
        """Return the columns that are named as texts, or none if conversations go before them."""
        if self.wanted.answers and (self._select(column_names.CHATS) or self._find_exchange(label)):
            return []
        return [name for name in self.names if is_usual(name) and name != label]

    def _choose_candidate(self, texts: Sequence[str], label: str | None) -> Columns:
        """Choose among conversations, questions with answers, and the columns ``texts``.

        Raises DataError if there are several candidates, or none.
        """
        chats = [name for name in self._select(column_names.CHATS) if self._is_chat(name)]
        if len(chats) == 1:
            return self._find_continued(chats[0]) or self._use_column(chats[0], label)
        pairs = self._find_exchange(label) or self._find_preferred()
        if pairs is not None:
            if texts:
                raise self._explain_tie([*texts, pairs.text[0]], "the text", "text")
            return pairs
        for candidates in (texts, chats):
            if len(candidates) > 1:
                raise self._explain_tie(candidates, "the text", "text")
        return self._use_column(texts[0] if texts else self._guess_text(label), label)

    def _resolve_text(self, given: str, label: str | None) -> Columns:
        """Return the column that ``--data.text`` names, or those of a question and its answer."""
        if given not in self.names and "," in given:
            *prompts, answer = (self.look_up(name.strip(), "text") for name in given.split(","))
            return self._add_system(Columns("exchange", tuple(prompts), answer))
        name = self.look_up(given, "text")
        if not self.wanted.labelled and (
            fold_name(name) in column_names.PROMPTS or name in (self._find_pair() or ())
        ):
            pairs = self._find_exchange(label, name)
            if pairs is not None:
                return pairs
        return self._use_column(name, label)

    def _use_column(self, name: str, label: str | None) -> Columns:
        if not self._is_chat(name):
            return Columns("text", (name,), label=label)
        return self._add_system(Columns("messages", (name,), label=label))

    def _add_system(self, found: Columns) -> Columns:
        (system, *_), (history, *_), (tools, *_) = (
            [*self._select(names), None]
            for names in (column_names.SYSTEMS, column_names.HISTORIES, column_names.TOOLS)
        )
        history = None if history in found.text else history
        found = dataclasses.replace(found, system=system, history=history, tools=tools)
        if not (self.wanted.plain or self.wanted.pairs):  # These have no chat template.
            arguments = next(iter(self._select(column_names.TEMPLATE_ARGUMENTS)), None)
            found = dataclasses.replace(found, template_arguments=arguments)
        return found

    def _find_exchange(
        self, label: str | None, first: str | None = None, has_answers: bool = True
    ) -> Columns | None:
        """The columns of questions and answers; ``first``: the question's, if it is known."""
        prompts = (
            [first] if first else [n for n in self._select(column_names.PROMPTS) if n != label]
        )
        answers = [n for n in self._select(column_names.ANSWERS) if n not in (label, first)]
        if not has_answers:
            answers = [NO_ANSWERS]
        if answers and not (first or any(map(self._collect, prompts)) or self._find_pair()):
            prompts = self._find_histories(answers[0]) or prompts
        if len(prompts) > 1:
            prompts = [
                name for name in prompts if fold_name(name) not in column_names.FURTHER
            ] or prompts
        if not prompts or not answers:
            pair = self._find_pair()
            if pair is None or first not in (None, pair[0]):
                return None
            return self._add_system(Columns("exchange", pair[:1], pair[1]))
        if choices := self._select(column_names.CHOICES):
            raise DataError(
                f"{self.where}: '{choices[0]}' would be left out; write them into the question, or "
                "choose a column with --data.text"
            )
        if len(prompts) > 1 or len(answers) > 1:
            if not has_answers:
                raise self._explain_tie(prompts, "the question", "text")
            choices = [f"{prompt},{answer}" for prompt in prompts for answer in answers]
            raise self._explain_tie(choices, "question and answer", "text")
        further = [
            name
            for name in self._select(column_names.FURTHER)
            if name not in (*prompts, label) and self._is_further(name, prompts[0])
        ]
        return self._add_system(Columns("exchange", (*prompts, *further), answers[0]))

    def _find_histories(self, answer: str | None = None) -> list[str]:
        """Return the columns that may take the place of a question."""
        chats = filter(self._is_chat, self._select(column_names.CHATS | {"chosen"}))
        if self.wanted.labelled or any(chats):
            return []
        names = [name for name in self.names if column_names.is_history(name)]
        lists = [name for name in names if any(map(conversations.is_listed, self._collect(name)))]
        known = {*names, answer, *self._select(column_names.SYSTEMS | column_names.REJECTED)}
        others = [n for n in self.names if n not in known and self._has_texts(n)]
        others.sort(key=self._has_sentences, reverse=True)
        if not lists:  # A plain context beside another text may only say something about that.
            is_alone = not (any(map(self._has_sentences, others)) or any(map(is_usual, self.names)))
            return [*filter(self._has_texts, names)] if is_alone else []
        # If all histories end with an answer, the questions may be in a column of an unusual name.
        if answer and others and all(map(conversations.is_answered, self._collect(lists[0]))):
            raise DataError(
                f"{self.where}: '{lists[0]}' ends with an answer, so '{others[0]}' may be the "
                f"question; choose with --data.text {others[0]},{answer} or {lists[0]},{answer}"
            )
        return lists

    def _is_further(self, name: str, prompt: str) -> bool:
        """Return whether a column is written into the question."""
        values = map(conversations.parse_cell, self._collect(prompt))
        decoded = map(conversations.decode_messages, values)
        is_chat = any(map(conversations.are_messages, decoded))
        return bool(self._collect(name)) and not is_chat

    def _find_pair(self) -> tuple[str, str] | None:
        """Columns for question and answer whose names mean that only together."""
        for pair in column_names.PAIRS:
            found = [name for plain_name in pair for name in self._select({plain_name})]
            others = {fold_name(name) for name in self.names} & (
                (column_names.PROMPTS | column_names.ANSWERS | {"b"}) - {*pair}
            )
            if len(found) == 2 and not others and all(map(self._has_texts, found)):
                return found[0], found[1]
        return None

    def _find_continued(self, chat: str) -> Columns | None:
        """Conversations whose last answer is in a column of its own, beside a worse one."""
        chosen = self._select({"chosen"})
        if not chosen or not self._select(column_names.REJECTED) or self._ends_with_answers(chat):
            return None
        return self._add_system(Columns("exchange", (chat,), chosen[0]))

    def _ends_with_answers(self, chat: str) -> bool:
        """Return whether some conversation in a column ends with a message of the assistant."""
        # A malformed conversation is reported with its line when its row is read.
        chats = [x for x in self._collect(chat) if conversations.is_conversation(x)]
        last = [conversations.read(value)[-1]["role"] for value in chats]
        return conversations.ASSISTANT in last

    def _find_preferred(self) -> Columns | None:
        """Return the column with the preferred one of two whole conversations."""
        chosen = self._select({"chosen"})
        is_rated = chosen and self._select(column_names.REJECTED)
        return self._use_column(chosen[0], None) if is_rated else None

    def _guess_text(self, label: str | None) -> str:
        """Return the only column with texts in it, or the only one that could have some."""
        others = [name for name in self.names if name != label and self._has_texts(name)]
        found = [name for name in others if self._has_sentences(name)]
        chats = [name for name in self.names if self._holds_conversations(name)]
        if not chats:
            # Beside nothing but answers, a list of texts may be the turns that lead to them.
            are_answers = {*found} <= {*self._select(column_names.ANSWERS)}
            self._check_nested(found or others, not are_answers)
        for some in (chats, found, others):
            if len(some) == 1:
                return some[0]
            if some:
                raise self._explain_tie(some, "the text", "text")
        raise self._explain_no_text()

    def _check_nested(self, candidates: Sequence[str], are_sentences: bool) -> None:
        """Refuse a table that has more text in lists and objects than in its plain columns."""
        nested = [
            n for n in self.names if any(isinstance(x, list | dict) for x in self._collect(n))
        ]
        if are_sentences:  # Beside them, a list of texts is keywords or the like.
            nested = [n for n in nested if not all(map(_are_texts, self._collect(n)))]
        sizes = {name: _count_chars(self._collect(name)) for name in (*candidates, *nested)}
        if nested and sizes[most := max(sizes, key=sizes.__getitem__)] and most in nested:
            raise NestedError(
                f"{self.where}: the texts are nested in '{most}', in an unknown form; save "
                "one record on each line, or choose a column with --data.text"
            )

    def _select(self, names: Collection[str]) -> list[str]:
        return [name for name, called in self._plain.items() if called in names]

    @functools.cached_property
    def _plain(self) -> dict[str, str]:
        return {name: fold_name(name) for name in self.names}

    def _collect(self, name: str) -> list[Any]:
        """Return the non-empty values of a column."""
        return [row[name] for row in self.rows if row.get(name) not in (None, "")]

    def _has_texts(self, name: str) -> bool:
        values = self._collect(name)
        texts = [value for value in values if isinstance(value, str)]
        worded = sum(any(map(str.isalpha, text)) for text in texts)  # in a .csv numbers are texts
        return len(texts) == len(values) < 2 * worded

    def _has_sentences(self, name: str) -> bool:
        """Return whether most of its texts have several words, and are not always the same."""
        values = self._collect(name)
        long = sum(map(_is_sentence, values))
        return 2 * long > len(values) and 5 * len(set(values)) > len(values)

    def _are_all_sentences(self, name: str) -> bool:
        """Whether there is hardly a value twice, and most have several words: no classes. Of the
        answers in a pair of columns some may have one."""
        values = self._collect(name)
        long = sum(isinstance(value, str) and _is_sentence(value) for value in values)
        least = 0 if name in (self._find_pair() or ()) else len(values) // 2
        return long > least and 4 * len(set(map(str, values))) > 3 * len(values)

    def _has_classes(self, name: str) -> bool:
        values = self._collect(name)
        if not values or not all(isinstance(value, str | int) for value in values):
            return False
        distinct = len(set(values))
        return 1 < distinct <= min(_MOST_CLASSES, max(2, len(values) // 2))

    def _is_chat(self, name: str) -> bool:
        """Return whether a column is meant to hold conversations, even if they are malformed."""
        values = self._collect(name)
        texts = [value for value in values if isinstance(value, str)]
        others = [value for value in values if not isinstance(value, str)]
        is_named = fold_name(name) in column_names.CHATS
        return (
            bool(values)
            and all(isinstance(value, list | dict) for value in others)
            and (
                (is_named and all(map(conversations.is_listed, texts)))
                or all(map(conversations.is_conversation, texts))
                or all(map(conversations.looks_like_chat, texts))
            )
        )

    def _holds_conversations(self, name: str) -> bool:
        values = [value for value in self._collect(name) if value]
        return bool(values) and all(map(conversations.is_conversation, values))

    def _explain_tie(self, names: Iterable[str], what: str, option: str) -> DataError:
        *most, last = (f"'{name}'" for name in names)
        could_compare = not (self.wanted.preferences or self.wanted.labelled)
        hint = ", or train with --dpo" if could_compare and self.find_ranked_answers() else ""
        return DataError(
            f"{self.where}: {', '.join(most)} or {last} could be {what}; choose with "
            f"--data.{option}{hint}"
        )

    def _explain_no_text(self) -> DataError:
        return NoColumnError(
            f"{self.where}: there is neither a column 'text' nor 'messages', with lists of role "
            f"and content; there is {', '.join(self.names)}: name one with --data.text"
        )

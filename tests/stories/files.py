"""Writes the data files of a story, and remembers the record and the role of each mark."""

import dataclasses
import json
import random

from tests.models import seeing, todays
from tests.stories import choices
from tests.stories.models import MARKS, TOOLS

_SHORT_WORDS = todays.WORDS[:8]
_LONG_WORDS = ["island", "needle"]


@dataclasses.dataclass(eq=False)
class Record:
    """A row of a file, or a whole document.

    Attributes:
        line: Its line in the file, from 1.
        flaw: Why it can't be used, or "".
        row: The object in that line.
        image: The file of its image, or "".
    """

    file: str
    line: int
    kind: str
    flaw: str = ""
    row: dict = dataclasses.field(default_factory=dict)
    image: str = ""

    @property
    def is_plain(self):
        return self.kind in ("document", "texts")

    @property
    def messages(self):
        """The messages in all columns of its row."""
        names = ("messages", "prompt", "chosen", "rejected")
        return [message for name in names for message in self.row.get(name, ())]

    def __repr__(self):
        return f"{self.file}:{self.line}"


@dataclasses.dataclass(frozen=True, eq=False)
class Mark:
    """The token that ends a message, or a line of plain text.

    Attributes:
        role: ``answer``, ``thought`` or ``text`` if it is to be learned. Otherwise ``question``,
            ``result`` of a tool, ``masked`` answer, or ``history`` in the prompt of a pair.
        history: The messages before an answer.
        is_earlier: Whether it is in an answer that a later question or a tool's result follows.
    """

    token: str
    record: Record
    role: str
    history: tuple[dict, ...] = ()
    is_earlier: bool = False

    @property
    def is_learned(self):
        return self.role in ("answer", "thought", "text")

    @property
    def is_thought(self):
        """Whether it ends the reasoning of a message, which need not be learned."""
        return any(self.token in x.get("reasoning_content", "") for x in self.record.messages)

    @property
    def is_rejected(self):
        return self.token in str(self.record.row.get("rejected"))

    def __repr__(self):
        return f"{self.role}{self.token} of {self.record}"


def _list_beginnings(row):
    """Return the rows that a log has written of a chat before each of its later questions."""
    chat = row["messages"]
    questions = [at for at, message in enumerate(chat) if message["role"] == "user"]
    return [row | {"messages": chat[:at]} for at in questions[1:]]


class Files:
    """The files of a story in its folder.

    Attributes:
        marks: All marks by their tokens.
        records: The records of each file, by its name.
        trained: The names of the files that ``finetune`` trains on.
        arguments: The words that give it all its data.
    """

    def __init__(self, story, folder):
        self.marks = {}
        self.records = {}
        self._story = story
        self._folder = folder
        self._dice = random.Random()

        flaws = [story.flaws[k % len(story.flaws)] for k in range(story.bad_rows)]
        self.trained = [self.write("first", story.kind, story.rows, flaws)]
        if story.second:
            self.trained.append(self.write("second", story.second, story.second_rows))
        self.arguments = [*self.trained]
        if story.weight:
            first, second = self.trained
            self.arguments = [f"--data.mix={first}:1", f"--data.mix={second}:{story.weight}"]
        held_kind = "chats" if story.kind == "document" else story.kind
        if story.options.get("--data.validation") == "held.jsonl":
            self.write("held", held_kind, 3)
        if story.has_test:
            self.arguments.append(self.write("test", held_kind, 3))
        if story.kind == "pairs":
            self.arguments.append("--dpo")

    def write(self, stem, kind, count, flaws=()):
        """Write a file with so many usable rows, and one more for each flaw. Return its name."""
        self._dice.seed(f"{self._story.seed}:{stem}")
        if kind == "document":
            record = Record(f"{stem}.md", 1, kind)
            lines = self._dice.choice([4, 12]) * count if self._story.is_uneven else 4 * count
            (self._folder / record.file).write_text(self._draw_plain_text(record, min(lines, 240)))
            self.records[record.file] = [record]
            return record.file

        name = f"{stem}.jsonl"
        flaw_of_rows = [*flaws, *[""] * count]
        self._dice.shuffle(flaw_of_rows)
        self.records[name] = []
        lines = []
        for number, flaw in enumerate(flaw_of_rows, 1):
            record = Record(name, number, kind, flaw)
            record.row = self._draw_row(record)
            self.records[name].append(record)
            line = json.dumps(record.row)
            lines.append(line[:-2] if flaw == choices.BROKEN_LINE else line)
            if self._story.is_log and stem == "first":
                lines += map(json.dumps, _list_beginnings(record.row))
        (self._folder / name).write_text("\n".join(lines) + "\n")
        return name

    def _happens(self, chance):
        return self._dice.random() < chance

    def _add_mark(self, record, role, history=(), is_earlier=False):
        token = MARKS[len(self.marks)]
        self.marks[token] = Mark(token, record, role, tuple(history), is_earlier)
        return token

    def _draw_words(self):
        return " ".join(self._dice.choices(_SHORT_WORDS, k=self._dice.choice([1, 2, 4, 12])))

    def _draw_plain_text(self, record, count):
        """Return lines. An uneven text has sections with about one and six bytes for a token."""
        lines = []
        while len(lines) < count:
            is_dense = self._happens(0.5)
            for _ in range(min(self._dice.choice([3, 10, 40]), count - len(lines))):
                if not self._story.is_uneven:
                    words = self._draw_words()
                elif is_dense:
                    words = " ".join(str(self._dice.randrange(1000)) for _ in range(3))
                else:
                    words = " ".join(self._dice.choices(_LONG_WORDS, k=10))
                lines.append(words + self._add_mark(record, "text"))
        return "\n".join(lines) + "\n"

    def _draw_row(self, record):
        if record.kind == "texts":
            # The marks would not suffice for many long texts.
            may_be_long = self._story.is_uneven and record.line <= 12
            lines = self._dice.choice([1, 1, 2, 5, 30]) if may_be_long else 2
            return {"text": self._draw_plain_text(record, lines)}
        if record.kind == "columns":
            question = self._draw_question(record)
            answer = self._draw_answer(record, [question], "answer", thinks=False)
            return {"question": question["content"], "answer": answer["content"]}
        row = {}
        if self._happens(self._story.tools):
            row["tools"] = TOOLS
        if self._story.sees and record.kind == "chats":
            self._choose_image(record)
        if record.image:
            row["images"] = [record.image]
        return row | self._draw_chat(record, has_tools="tools" in row)

    def _choose_image(self, record):
        stem = record.file.partition(".")[0]
        if record.flaw == choices.MISSING_IMAGE:
            record.image = f"{stem}-missing-{record.line}.png"
        elif self._happens(0.8):
            record.image = f"{stem}-{record.line // self._story.rows_per_image}.png"
            if not (self._folder / record.image).exists():
                width = self._dice.choice([16, 24, 40])
                seeing.draw_image(len(self.marks), width, 16).save(self._folder / record.image)

    def _draw_chat(self, record, has_tools):
        """Return the columns of a chat, or of a pair."""
        story = self._story
        chat = []
        if self._happens(story.system):
            chat.append({"role": "system", "content": " ".join(todays.WORDS)})
        thinks = self._happens(story.reasoning)
        role = "history" if record.kind == "pairs" else "answer"
        if record.flaw == choices.REFUSED_CHAT:
            chat.append(self._draw_question(record))
        for turns_left in reversed(range(self._dice.randint(1, story.turns))):
            chat.append(self._draw_question(record))
            if has_tools and story.model not in choices.WITHOUT_CALLS and self._happens(0.6):
                chat += self._draw_tool_call(record, chat, role, thinks)
            if record.kind == "pairs" and not turns_left:
                chosen = self._draw_answer(record, chat, "answer", thinks)
                rejected = self._draw_answer(record, chat, "answer", thinks)
                return {"prompt": chat, "chosen": [chosen], "rejected": [rejected]}
            is_earlier = turns_left > 0
            answer_role = "masked" if is_earlier and self._happens(story.masked) else role
            chat.append(self._draw_answer(record, chat, answer_role, thinks, is_earlier))
        return {"messages": chat}

    def _draw_question(self, record):
        words = self._draw_words()
        if record.flaw == choices.LONG_QUESTION:
            words = " ".join(self._dice.choices(_SHORT_WORDS, k=choices.WIDE_CONTEXT))
        return {"role": "user", "content": words + self._add_mark(record, "question")}

    def _draw_answer(self, record, chat, role, thinks, is_earlier=False):
        content = self._draw_words() + self._add_mark(record, role, chat, is_earlier)
        message = {"role": "assistant", "content": content}
        if thinks:
            mark = self._add_mark(record, "thought" if role == "answer" else role, chat)
            message["reasoning_content"] = self._draw_words() + mark
        if role == "masked":
            message["weight"] = 0
        return message

    def _draw_tool_call(self, record, chat, role, thinks):
        """Return a message that calls the tool, and the tool's result."""
        message = self._draw_answer(record, chat, role, thinks, is_earlier=True)
        function = {"name": "find", "arguments": {"key": message["content"]}}
        message["content"] = ""
        message["tool_calls"] = [{"id": "call12345", "type": "function", "function": function}]
        result = self._draw_words() + self._add_mark(record, "result")
        return [message, {"role": "tool", "tool_call_id": "call12345", "content": result}]

"""The model, the files and the words that a story gives to its commands."""

import datetime
import itertools
import json
import os
import re
import shutil

from tests.stories import models
from tests.stories.choices import RAW
from tests.stories.files import Files

#: The runs are short, so they need a high learning rate to change their weights.
_QUICK = {"--train.epochs": 2, "--train.lr": 0.005, "--train.examples": 0}
_CLOCK = re.compile(r"""strftime_now\(["'](.*?)["']\)""")
_ADDED_TOKENS = 24  # at most, by a system prompt or a mode of thinking that a setting asks for

#: Their templates write an earlier answer without the empty thought that the model generates. A
#: pair gets it back and its prompt does not, so the two depart at the first such answer.
_WITHOUT_EMPTY_THOUGHTS = ("olmo3_think", "gemma4")


class Inputs:
    """Writes the files of a story into its folder, and reads marks and lengths from tokens.

    Attributes:
        base: The folder of the model.
        options: The settings of ``finetune``, apart from its layout.
        layout: The options that spread a run over processes and machines.
        nodes: The part of these that later commands need.
    """

    def __init__(self, story, folder):
        self.story = story
        self.folder = folder
        shared = models.prepare_model(story)
        # Other stories read the shared folder, perhaps at the same time.
        self.base = shutil.copytree(shared, folder / "base") if story.edits else shared
        self.tokenizer = models.load_tokenizer(shared)
        self.files = Files(story, folder)
        self.options = [f"{name}={value}" for name, value in (_QUICK | story.options).items()]
        self.layout = f"{story.layout} {story.codecs}".split() if story.layout else []
        if "--parallel.data" in self.layout and story.codecs == RAW:
            self.layout += ["--gradients=raw", "--parallel.shards=shuffled"]
        self.nodes = ["--nodes", "2"] if "--nodes" in self.layout else []
        self._tokens = models.map_ids_to_marks(shared)

    @property
    def model_and_data(self):
        return [str(self.base), *self.files.arguments]

    @property
    def has_experts(self):
        config = json.loads((self.base / "config.json").read_text())
        text_config = config.get("text_config", config)
        return any(text_config.get(name) for name in ("num_experts_per_tok", "top_k_experts"))

    @property
    def prompt_options(self):
        """The arguments with which ``render_chat`` writes a prompt on the story's day."""
        return {"add_generation_prompt": True, "date": self.story.options.get("--data.date")}

    def find_result(self, run):
        """Return the folder that the run of this name exports."""
        is_full = self.story.options.get("--lora.rank") == "none"
        return self.folder / run / ("export" if is_full else "adapter")

    def find_marks(self, ids):
        """Return the marks among these tokens, in their order."""
        return [self.files.marks[self._tokens[x]] for x in ids if x in self._tokens]

    def find_rewritten_marks(self, pair):
        """Return the marks from where the template writes a pair in another way than its prompt.

        Once an answer follows, gpt-oss drops the reasoning before a call, and Mistral Nemo drops
        the system prompt before the last question.
        """
        row = pair.row
        chat = row["prompt"]
        system = self.story.options.get("--data.system")
        if system and chat[0]["role"] != "system":
            chat = [{"role": "system", "content": system}, *chat]
        asked = chat
        if self.story.model in _WITHOUT_EMPTY_THOUGHTS:
            asked = list(itertools.takewhile(lambda x: x["role"] != "assistant", chat))
        prompt = render_chat(self.tokenizer, asked, row.get("tools"), add_generation_prompt=True)
        sides = [
            render_chat(self.tokenizer, chat + row[side], row.get("tools"))
            for side in ("chosen", "rejected")
        ]
        shared = os.path.commonprefix([prompt, *sides])  # noqa: RUF071  These are no paths.
        return [mark for ids in sides for mark in self.find_marks(ids[len(shared) :])]

    def may_exceed(self, record, context):
        """Return whether a record may have more tokens than the context.

        The bound for a chat is generous: each of its answers may get its own copy of the history.
        """
        if record.kind == "document" or record.image:
            return True
        row = record.row
        if record.kind == "texts":
            return len(self.tokenizer.encode(row["text"])) + 2 > context
        if record.kind == "columns":
            question = {"role": "user", "content": row["question"]}
            chats = [[question, {"role": "assistant", "content": row["answer"]}]]
        elif record.kind == "pairs":
            chats = [row["prompt"] + row["chosen"], row["prompt"] + row["rejected"]]
        else:
            messages = row["messages"]
            ends = [k for k, message in enumerate(messages, 1) if message["role"] == "assistant"]
            chats = [messages[:end] for end in ends]
        lengths = [len(render_chat(self.tokenizer, chat, row.get("tools"))) for chat in chats]
        return sum(lengths) + _ADDED_TOKENS * len(chats) > context


def render_chat(tokenizer, messages, tools, date=None, **options):
    """Return the tokens of a chat, with its reasoning under both names that templates read."""
    chat = []
    for message in messages:
        if "reasoning_content" in message:
            message = message | {"thinking": message["reasoning_content"]}
        chat.append(message)
    probe = [{"role": "user", "content": "apple"}]
    if "apple" not in tokenizer.apply_chat_template(probe, tokenize=False):
        # SmolVLM's template writes only lists of parts.
        for at, message in enumerate(chat):
            if isinstance(message["content"], str):
                chat[at] = message | {"content": [{"type": "text", "text": message["content"]}]}
    if tools and "<|tool|>" in tokenizer.chat_template and chat[0]["role"] == "system":
        chat[0] = chat[0] | {"tools": json.dumps(tools)}  # Phi-4-mini's card has them there.
    if date:  # transformers lets nobody replace its clock.
        day = datetime.date.fromisoformat(date)
        pinned = _CLOCK.sub(lambda call: repr(day.strftime(call[1])), tokenizer.chat_template)
        options["chat_template"] = pinned
    return tokenizer.apply_chat_template(chat, tools=tools, **options)["input_ids"]

"""Draws the choices of a story from its seed.

Each choice has a random stream of its own, so a new choice leaves the others of a seed alone.
"""

import dataclasses
import random

from tests.models import todays

#: Chat templates that are tried on a Llama, with the token that ends their answers.
TEMPLATES = {
    "llama3_2": "<|eot_id|>",
    "smollm3": "<|im_end|>",
    "qwen2_5": "<|im_end|>",
    "phi4_mini": "<|end|>",
    "mistral_nemo": "</s>",
    "olmo3_think": "<|endoftext|>",
}
#: The models whose templates leave out tool calls, so that a file with calls is refused.
WITHOUT_CALLS = ("phi4_mini", "olmo3_think", "smollm3", "gemma3", "smolvlm")
#: The flaws of rows. A story has rows with one or several of them.
REFUSED_CHAT = "refused chat"
BROKEN_LINE = "broken line"
LONG_QUESTION = "long question"
MISSING_IMAGE = "missing image"
#: The context of a story with long questions, which the prompts of its other rows fit into.
WIDE_CONTEXT = 384
RAW = "--forward raw --backward raw"
_MANY_ROWS = 100  # of which 5 % are more than three


@dataclasses.dataclass(frozen=True)
class Story:
    """What a user has and types. Without any choice, Qwen3 learns ten short chats.

    Attributes:
        sees: Whether the model takes images, which most of the chats then have.
        kind: The rows of the first file: chats, pairs, columns, texts, or the lines of a document.
        rows: The number of its usable rows.
        remainder: If set, the training rows are so many more than a multiple of the batch.
        turns: The most questions in a chat.
        system: The share of the chats that have a system prompt. The next three are shares too.
        masked: The share of the earlier answers that have the weight 0.
        is_log: Whether the first file also has a row for each beginning of its chats.
        is_uneven: Whether plain texts are long and short, and differ in their bytes per token.
        rows_per_image: The number of chats that show the same image.
        flaws: The flaws that the bad rows of the first file have in turn.
        bad_rows: The number of these rows, which come on top of ``rows``.
        second: The kind of a second file, or ``same``.
        weight: The weight of the second file in a mix, beside a weight of 1.
        is_large: Whether the files take the way of large ones.
        card: The name and the compute capability of each machine's simulated GPU.
        options: The settings of ``finetune``, apart from the layout and the codecs.
        sequels: The names of the later commands.
        edits: The edits of the base's small files. This and the next three belong to one sequel.
        uses: The commands beside ``eval`` that are typed before and after these edits.
        outside: The options that name a place outside the folder of the run that is copied.
        copies_stopped_run: Whether that run is copied before it is complete.
    """

    seed: int
    model: str = "qwen3"
    sees: bool = False
    kind: str = "chats"
    rows: int = 10
    remainder: int | None = None
    turns: int = 1
    system: float = 0
    reasoning: float = 0
    tools: float = 0
    masked: float = 0
    is_log: bool = False
    is_uneven: bool = False
    rows_per_image: int = 1
    flaws: tuple[str, ...] = ()
    bad_rows: int = 0
    second: str = ""
    second_rows: int = 5
    weight: float = 0
    has_test: bool = False
    is_large: bool = False
    card: str = ""
    layout: str = ""
    codecs: str = ""
    options: dict[str, object] = dataclasses.field(default_factory=dict)
    sequels: tuple[str, ...] = ()
    edits: tuple[str, ...] = ()
    uses: tuple[str, ...] = ()
    outside: tuple[str, ...] = ()
    copies_stopped_run: bool = False

    @property
    def has_too_many_bad_rows(self):
        return self.bad_rows > max(3, 0.05 * (self.rows + self.bad_rows))

    def describe(self):
        """Return the choices that differ from the defaults."""
        plain = vars(Story(self.seed))
        chosen = {name: value for name, value in vars(self).items() if value != plain[name]}
        chosen.pop("options", None)  # The command lines show them.
        return ", ".join(f"{name}={value!r}" for name, value in chosen.items())


# Each entry is the chance that a story has the choice, and its equally likely values.
_MODELS = 0.8, [*todays.FAMILIES[1:], "qwen3.5", *TEMPLATES]
_SEEING_MODELS = 0.14, ["qwen3_5", "gemma4", "qwen3_vl", "gemma3", "gemma4_small", "smolvlm"]
_DATA = {
    "kind": (0.4, ["pairs", "pairs", "columns", "document", "document", "texts"]),
    "rows": (0.85, [*range(6, 16), *range(6, 16), 24, 33, 40]),
    "remainder": (0.2, [-1, 0, 1, 1, 1]),
    "turns": (0.55, [2, 3]),
    "system": (0.45, [1, 1, 0.6]),
    "reasoning": (0.3, [1, 1, 0.5]),
    "tools": (0.15, [1, 0.4]),
    "masked": (0.05, [1]),
    "is_log": (0.2, [True]),
    "is_uneven": (0.7, [True]),
    "rows_per_image": (0.4, [2, 3]),
    "second": (0.4, ["same", "same", "same", "document", "texts", "columns"]),
    "second_rows": (1, [*range(4, 12), 16, 30]),
    "weight": (0.6, [1, 1, 2, 3, 0.5, 0.25]),
    "has_test": (0.05, [True]),
    "is_large": (0.3, [True]),
}
_FLAWS = (
    0.25,
    [
        [REFUSED_CHAT],
        [BROKEN_LINE],
        [LONG_QUESTION],
        [MISSING_IMAGE],
        [REFUSED_CHAT, BROKEN_LINE, MISSING_IMAGE, LONG_QUESTION],
    ],
)
#: The numbers of bad rows, with the usable ones that they need: few, within 5 %, or too many.
_BAD_ROWS = 1, [*[(1, None), (2, None), (3, None)] * 2, (5, _MANY_ROWS), (4, 12), (6, _MANY_ROWS)]
_MACHINES = {
    "card": (0.25, ["Tesla T4:7.5", "NVIDIA GeForce RTX 3090:8.6", "NVIDIA GeForce GTX 1080:6.1"]),
    "layout": (
        0.75,
        [
            *["--nproc 2", "--nodes 2 --parallel.pipeline 2"] * 3,
            *["--nproc 2 --parallel.data 2", "--nodes 2 --parallel.data 2"] * 2,
            "--nproc 3",
            "--nodes 2 --arrange all",
            "--nproc 2 --pipeline.schedule V1F1B",
            "--nproc 2 --parallel.data 2 --parallel.sync-every 2",
        ],
    ),
    "codecs": (0.5, [*[RAW] * 6, "--forward int8 --backward int8", "--forward off --backward off"]),
}
_DATA_OPTIONS = {
    "--model.context": (0.2, [48, 96, 160]),
    "--data.pack": (0.12, ["true"]),
    "--data.loss": (0.08, ["all", "completion"]),
    "--data.validation": (0.3, [0, 0.1, 0.25, "held.jsonl", "held.jsonl"]),
    "--data.long-texts": (0.1, ["split", "drop", "truncate"]),
    "--data.turns": (0.05, ["whole"]),
    "--data.system": (0.08, ["lemon"]),
    "--data.thinking": (0.06, ["on", "off"]),
    "--train.batch": (0.4, [2, 3, 8, 16]),
}
_TRAINING_OPTIONS = {
    "--model.dtype": (0.45, ["nf4", "nf4", "int8", "int6", "int5", "bfloat16"]),
    "--lora.rank": (0.3, [4, 8, 8, 32, "none"]),
    "--lora.dropout": (0.1, [0.05]),
    "--lora.modules-to-save": (0.06, ["embed_tokens,lm_head"]),
    "--lora.targets": (0.12, ["q_proj,v_proj", "all-linear", "all-linear,lm_head"]),
    "--lora.tokens": (0.08, ["1,2"]),
    "--lora.layout": (0.04, ['{"use_rslora":true}']),
    "--train.epochs": (0.4, [1, 1, 3]),
    "--train.accumulate": (0.15, [2, 4]),
    "--train.examples": (0.15, [3]),
    "--train.recompute": (0.15, ["true"]),
    "--train.recompute-above": (0.1, [40]),
    "--train.offload": (0.05, ["true"]),
    "--train.offload-embeddings": (0.05, ["true"]),
    "--train.frozen": (0.06, [1, 2]),
    "--train.neftune-noise-alpha": (0.05, [5]),
    "--train.schedule": (0.1, ["linear", "constant"]),
    "--train.eval-steps": (0.12, [2, 3]),
    "--train.load-best-model-at-end": (0.25, ["true"]),
    "--train.lr": (0.2, [0.03]),
    "--train.early-stopping-patience": (0.05, [1]),
    "--checkpoint.every": (0.15, [2, 3]),
    "--pipeline.microbatches": (0.05, [2, 4]),
    "--pipeline.microbatch-tokens": (0.1, [64, 2048]),
}
#: The chance of each sequel, in the order in which they are played. The last one changes the run.
_SEQUELS = {
    "stop": 0.12,
    "kill": 0.1,
    "delete data": 0.15,
    "one process": 0.25,
    "eval": 0.25,
    "eval another file": 0.2,
    "generate": 0.2,
    "merge": 0.15,
    "gguf": 0.08,
    "plan": 0.15,
    "continue adapter": 0.12,
    "continue on same data": 0.3,
    "score export": 0.1,
    "edit and copy": 0.5,
    "train longer": 0.15,
}
#: The chances within the sequel "edit and copy". Edits cost no time, so most stories have several.
_EDITS = {
    "template": 0.5,
    "tokenizer": 0.4,
    "yarn": 0.4,
    "epsilon": 0.5,
    "generation": 0.4,
    "processor": 0.7,
}
_USES = {"generate": 0.3, "export": 0.5}
_OUTSIDE = {"--export-to": 0.6, "--checkpoint.dir": 0.6}
_COPYING = {"copies_stopped_run": (0.5, [True])}
#: The choices of a story that only asks its model. They decide the prompts.
_ASKING_DATA = {
    "kind": (0.2, ["pairs"]),
    "system": (0.6, [1, 1, 0.7]),
    "reasoning": (0.5, [1, 1, 0.6]),
}
_ASKING_OPTIONS = {
    "--data.system": (0.2, ["lemon"]),
    "--data.thinking": (0.1, ["off"]),
    "--data.date": (0.5, ["2025-03-04"]),
    "--data.max-pixels": (0.7, [1000, 3000, 9000]),
    "--lora.rank": (0.15, ["none"]),
}


def draw_story(seed, is_dry):
    """Return the story of a seed. A dry one has only the choices that decide its batches."""
    story = Story(seed, **_draw(seed, _DATA), options=_draw(seed, _DATA_OPTIONS))
    for adjust in (_choose_model, _choose_flaws, _suit_files, _suit_batch):
        story = adjust(story)
    if is_dry:
        return story

    options = story.options | _draw(seed, _TRAINING_OPTIONS)
    needs_adapters = story.kind == "pairs" or story.sees or "--model.dtype" in options
    if needs_adapters and options.get("--lora.rank") == "none":
        del options["--lora.rank"]
    sequels = _draw_names(seed, _SEQUELS)
    if story.sees and "delete data" in sequels:  # A run keeps no copy of its images.
        sequels.remove("delete data")
    if "--model.dtype" in options and "score export" not in sequels:
        sequels.insert(0, "score export")
    if "edit and copy" in sequels:
        story = _choose_edits_and_copy(story)
    machines = _draw(seed, _MACHINES)
    return dataclasses.replace(story, **machines, options=options, sequels=tuple(sequels))


def draw_asking_story(seed):
    """Return the story of a seed in which an unquantized run learns all of a few short chats."""
    story = _choose_model(Story(seed, rows=5, **_draw(seed, _ASKING_DATA)))
    options = _draw(seed, _ASKING_OPTIONS) | {"--data.validation": 0, "--nproc": 1}
    if story.sees or story.kind == "pairs":
        options.pop("--lora.rank", None)
    if not story.sees or story.kind == "pairs":  # Only a run with images has a pixel limit.
        options.pop("--data.max-pixels", None)
    return dataclasses.replace(story, options=options, sequels=("ask alike",))


def _draw(seed, choices):
    """Return the value of each of these choices that the seed makes."""
    drawn = {}
    for name, (chance, values) in choices.items():
        dice = random.Random(f"{seed}:{name}")
        if dice.random() < chance:
            drawn[name] = dice.choice(values)
    return drawn


def _draw_names(stream, chances):
    """Return the names that come up, each with its own chance."""
    return [*_draw(stream, {name: (chance, [True]) for name, chance in chances.items()})]


def _choose_edits_and_copy(story):
    stream = f"{story.seed}:edit and copy"  # A sequel is named "generate" too.
    edits = [name for name in _draw_names(stream, _EDITS) if story.sees or name != "processor"]
    return dataclasses.replace(
        story,
        edits=tuple(edits or ["template"]),
        uses=tuple(_draw_names(stream, _USES)),
        outside=tuple(_draw_names(stream, _OUTSIDE)),
        **_draw(stream, _COPYING),
    )


def _choose_model(story):
    drawn = _draw(story.seed, {"model": _MODELS, "seeing model": _SEEING_MODELS})
    if "seeing model" in drawn:
        return dataclasses.replace(story, model=drawn["seeing model"], sees=True)
    return dataclasses.replace(story, model=drawn.get("model", story.model))


def _choose_flaws(story):
    """Add bad rows, with a model and settings for which these rows alone are bad."""
    drawn = _draw(story.seed, {"flaws": _FLAWS, "bad rows": _BAD_ROWS})
    if "flaws" not in drawn or story.kind == "document":
        return story
    bad_rows, rows = drawn["bad rows"]
    story = dataclasses.replace(story, bad_rows=bad_rows, rows=rows or story.rows, tools=0)
    if story.rows == _MANY_ROWS:
        story = dataclasses.replace(story, turns=1)

    flaws = [*drawn["flaws"]]
    random.Random(f"{story.seed}:order of flaws").shuffle(flaws)
    if story.has_too_many_bad_rows:
        # A file that earlier releases accepted stays accepted, however many of its rows are long.
        flaws = [flaw for flaw in flaws if flaw != LONG_QUESTION]
    if story.kind != "chats":
        flaws = [flaw for flaw in flaws if flaw == BROKEN_LINE]
    flaws = flaws[:bad_rows] or [BROKEN_LINE]

    if MISSING_IMAGE in flaws and not story.sees:
        story = dataclasses.replace(story, model="qwen3_vl", sees=True)
    if REFUSED_CHAT in flaws:  # These templates insist that the roles alternate.
        story = dataclasses.replace(story, model="gemma3" if story.sees else "mistral_nemo")
    options = {name: x for name, x in story.options.items() if name != "--model.context"}
    if story.sees or "--data.long-texts" in options:
        options.pop("--data.pack", None)  # Its short context would cut off further answers.
    if LONG_QUESTION in flaws:
        # With any of these, a long question is trained, split or dropped as the user asks.
        for name in ("--data.pack", "--data.loss", "--data.long-texts"):
            options.pop(name, None)
        options["--model.context"] = WIDE_CONTEXT
    return dataclasses.replace(story, flaws=tuple(flaws), options=options)


def _suit_files(story):
    """Take back the choices that the story's other choices leave without a meaning."""
    if story.tools and "--model.context" in story.options:
        context = story.options["--model.context"] + 200
        story = dataclasses.replace(story, options=story.options | {"--model.context": context})
    if story.second == "same" or (story.second and story.kind == "pairs"):
        story = dataclasses.replace(story, second=story.kind)
    if not story.second:
        story = dataclasses.replace(story, weight=0, second_rows=Story.second_rows)
    if story.weight:
        story = dataclasses.replace(story, has_test=False)
    if not {story.kind, story.second} & {"document", "texts"}:
        story = dataclasses.replace(story, is_uneven=False)
    if story.kind != "chats" or story.turns == 1 or story.bad_rows:
        story = dataclasses.replace(story, is_log=False)
    if not story.sees or story.kind != "chats":
        return dataclasses.replace(story, rows_per_image=1)
    if story.rows_per_image > 1 and not story.bad_rows:  # for more than ten distinct images
        return dataclasses.replace(story, rows=16 * story.rows_per_image, turns=1)
    return story


def _suit_batch(story):
    """Give the training split a size next to a multiple of the batch, if that was drawn."""
    is_counted = story.kind in ("chats", "pairs", "columns") and "--data.pack" not in story.options
    if story.remainder is None or not is_counted or story.second or story.bad_rows > 3:
        return dataclasses.replace(story, remainder=None)
    batch = story.options.get("--train.batch", 4)
    rows = max(1, story.rows // batch) * batch + story.remainder
    options = story.options | {"--train.batch": batch}
    if options.get("--data.validation") != 0:
        options["--data.validation"] = "held.jsonl"
    return dataclasses.replace(story, rows=rows, options=options)

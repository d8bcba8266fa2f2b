"""The commands of a whole story: its run of ``finetune``, and those that a user types later."""

import json
import math
import re
import shutil
import signal
import statistics
import tomllib

import transformers

from tests.models import todays
from tests.released.store import read_step_losses
from tests.stories import references
from tests.stories.asking import ask_alike
from tests.stories.choices import RAW
from tests.stories.independence import edit_base_and_copy_run
from tests.stories.inputs import render_chat
from tests.stories.ledger import Ledger
from tests.stories.log import list_texts
from tests.stories.verdicts import RefusedError, expect

#: The beginnings of the options that must not change what is learned.
_NEUTRAL = ("--pipeline.", "--train.recompute", "--train.offload", "--checkpoint.")
_NOISY = {"--lora.dropout", "--train.neftune-noise-alpha"}
#: At these learning rates, a difference in rounding doubles with about every step.
_FIRST_STEPS = 3
_FEW_STEPS = 12
_FEW_TOKENS = 256  # of validation
_WORD = re.compile("|".join([*todays.WORDS, r"Z\w\w"]))


class Run:
    """The first run of a story, in the folder ``run``. Creating it trains it."""

    def __init__(self, inputs, terminal):
        self.inputs = inputs
        self.terminal = terminal
        self.story = inputs.story
        dtype = self.story.options.get("--model.dtype")
        self.is_quantized = dtype not in (None, "bfloat16")
        self.is_half = dtype == "bfloat16" or bool(self.story.card)
        self.tolerance = 0.02 if self.is_half else 3e-4
        if self.is_half and inputs.has_experts:
            # Rounding to 16 bits may send one of the few held-out tokens to another expert.
            self.tolerance = 0.06
        if self.is_quantized and self.story.sees:  # The rows of images are stored in bfloat16.
            self.tolerance = max(self.tolerance, 0.01)
        # Replicas can train this model, but all its blocks share keys, so it can't be cut.
        self.inference_nodes = [] if self.story.model == "gemma4-e4b" else inputs.nodes
        output = self.train("run")
        self.summary = output.document
        if self.summary.get("validation", {}).get("links") == "compressed":
            self.tolerance = max(self.tolerance, 0.002)  # The last validation had links of 6 bits.
        self.log = output.log

    def train(self, out, *options, **stopping):
        inputs = self.inputs
        words = [*inputs.model_and_data, *inputs.options, *inputs.layout, "--json", f"--out={out}"]
        return self.terminal.type("finetune", *words, *options, **stopping)

    def export(self, *options):
        self.terminal.type("export", "run", *options)

    def load_model(self, merged=False):
        folder = self.inputs.find_result("run")
        if merged or self.is_quantized:
            folder = self.inputs.folder / "merged"
            if not folder.exists():
                self.export("--out=merged")
        return references.load_model(self.inputs.base, folder)

    def check_loss(self, scores, log, merged=False):
        if list_texts(log, "val"):
            model = self.load_model(merged)
            references.check_loss(self.inputs, model, scores, log, self.tolerance)


def _interrupt(run, name, stop_signal):
    """Train again until a signal. Return whether the run was stopped before its export."""
    step = 1 + run.story.seed % run.summary["steps"]
    run.train(name, stop_signal=stop_signal, stop_step=step)
    return not run.inputs.find_result(name).exists()


def _read_exchange(run, name):
    settings = tomllib.loads((run.inputs.folder / name / "config.toml").read_text())
    return settings["plan"].get("gradients")


def _resume(run, name):
    # Each run of replicas times its own link, which on loopback may or may not be worth 16 bits.
    began_alike = _read_exchange(run, name) == _read_exchange(run, "run")
    run.terminal.type("finetune", "--resume", name, *run.inputs.nodes)
    # Another measurement may also choose another layout.
    if began_alike and "--arrange" not in run.inputs.layout:
        distance = references.measure_distance(run.inputs, name)
        expect(distance == 0, "a resumed run has the same weights to the bit", distance)


def stop_and_resume(run):
    if _interrupt(run, "stopped", signal.SIGINT):
        _resume(run, "stopped")


def kill_and_resume(run):
    if _interrupt(run, "killed", signal.SIGKILL):
        _resume(run, "killed")


def resume_without_data(run):
    if not _interrupt(run, "orphaned", signal.SIGINT):
        return
    paths = [run.inputs.folder / name for name in run.inputs.files.records]
    contents = {path: path.read_bytes() for path in paths}
    for path in paths:
        path.unlink()
    try:
        _resume(run, "orphaned")
    finally:
        for path, content in contents.items():
            path.write_bytes(content)


def train_in_one_process(run):
    """One process that shares and recomputes nothing learns the same, or nearly with codecs."""
    inputs = run.inputs
    story = run.story
    options = [option for option in inputs.options if not option.startswith(_NEUTRAL)]
    options += ["--pipeline.share-prefix=false", "--nproc=1", "--json", "--out=alone"]
    alone = run.terminal.type("finetune", *inputs.model_and_data, *options).document
    if "--parallel.sync-every" in inputs.layout:
        return
    is_noisy = run.is_half or story.options.keys() & _NOISY or "train_aux_loss" in alone
    is_raw = not story.layout or story.codecs == RAW
    if is_raw and not is_noisy:
        claim = "a raw layout learns what one process learns"
        losses = [
            read_step_losses(inputs.folder / name)[:_FIRST_STEPS] for name in ("run", "alone")
        ]
        expect(math.dist(*losses) < 1e-3, claim, losses)
        if alone["steps"] <= _FEW_STEPS:
            distance = references.measure_distance(inputs, "alone")
            expect(distance < 0.01, claim, distance)
    elif "val_loss" in alone and story.kind != "pairs" and "--train.lr" not in story.options:
        # The loss of a few random pairs, or at a high learning rate, is mostly noise.
        losses = alone["val_loss"], run.summary["val_loss"]
        if story.kind == "document" and alone["data"]["validation_tokens"] < _FEW_TOKENS:
            # A step may move the loss of one or two pieces by 1, so the training losses count.
            steps = (read_step_losses(inputs.folder / name) for name in ("alone", "run"))
            losses = [statistics.mean(x[len(x) // 2 :]) for x in steps]
        expect(abs(losses[0] - losses[1]) < 0.3, "a lossy layout learns nearly the same", losses)


def evaluate_run(run):
    if "val_loss" in run.summary:
        document = run.terminal.type("eval", "run", "--json", *run.inference_nodes).document
        losses = document["scores"][0]["loss"], run.summary["val_loss"]
        expect(abs(losses[0] - losses[1]) < run.tolerance, "eval has the run's loss", losses)


def evaluate_another_file(run):
    files = run.inputs.files
    name = files.write("other", "chats", 4)
    output = run.terminal.type("eval", "run", name, "--json")
    targets = [target for text in list_texts(output.log, "val") for target in text.targets]
    answers = [x for x in files.marks.values() if x.record.file == name and x.role == "answer"]
    scored = run.inputs.find_marks(targets)
    missed = [mark for mark in answers if mark not in scored and not mark.is_earlier]
    expect(not missed, "eval scores each answer of a file", missed)
    run.check_loss(output.document["scores"][0], output.log)


def generate_answer(run):
    words = ["apple bread", "--system=moon", "--tokens=6", "--codec=raw", "--json"]
    answer = run.terminal.type("generate", "run", *words, *run.inference_nodes).document
    if run.is_half:  # Rounding may choose another token.
        return
    chat = [{"role": "system", "content": "moon"}, {"role": "user", "content": "apple bread"}]
    tokenizer = transformers.AutoTokenizer.from_pretrained(run.inputs.find_result("run"))
    prompt = render_chat(tokenizer, chat, None, add_generation_prompt=True, return_tensors="pt")
    model = run.load_model()
    ids = model.generate(input_ids=prompt, max_new_tokens=answer["tokens"], do_sample=False)
    expected = tokenizer.decode(ids[0, prompt.shape[1] :])
    text = f"{answer['thought']} {answer['text']}"
    is_same = _WORD.findall(text) == _WORD.findall(expected)
    expect(is_same, "generate writes what transformers writes", text, expected)


def merge_adapter(run):
    run.check_loss(run.summary, run.log, merged=True)


def score_export(run):
    """The export without options is the run's model, whatever type its base had."""
    name = run.inputs.files.write("scored", "chats", 12)
    run.export("--out=default")
    outputs = [run.terminal.type("eval", model, name, "--json") for model in ("run", "default")]
    scores = [output.document["scores"][0] for output in outputs]
    losses = [score["loss"] for score in scores]
    tolerance = 0.002
    if run.is_half and run.inputs.has_experts:
        # With equal weights, arithmetic in 16 bits chooses other experts than in float32. So the
        # bound is for the run's weights in float32, as far as PEFT can load them.
        dtype = run.summary["config"]["model"]["dtype"]
        if dtype in ("bfloat16", "float16"):
            model = references.load_model(run.inputs.base, run.inputs.find_result("run"), dtype)
            references.check_loss(run.inputs, model, scores[1], outputs[1].log, tolerance)
        tolerance = run.tolerance
    expect(abs(losses[0] - losses[1]) < tolerance, "the default export scores as its run", losses)


def export_gguf(run):
    run.export("--to=gguf", "--dtype=q8_0")


def plan_run(run):
    inputs = run.inputs
    words = [*inputs.model_and_data, *inputs.options, "--json"]
    plan = run.terminal.type("plan", *words, "--cards=3060").document
    preview = run.terminal.type("data", *words).document
    if run.story.is_large:  # Both may look at only a sample of a large file.
        return
    steps = run.summary.get("planned_steps", run.summary["steps"])
    expect(plan["steps"] == steps, "plan has the run's steps", plan["steps"], steps)
    records = [record for name in inputs.files.trained for record in inputs.files.records[name]]
    usable = sum(not record.flaw for record in records)
    rows = sum(part["rows"] for part in preview.get("mix", [preview]))
    expect(rows >= usable, "data counts each row", rows, usable)


def continue_adapter(run):
    """Train the result further on another file, too slowly to change it."""
    inputs = run.inputs
    words = ["--train.epochs=1", "--train.lr=1e-12", "--train.examples=0", "--json", "--out=more"]
    if run.story.seed % 2:
        name = inputs.files.write("more", "pairs", 6)
        words.append("--dpo")
    else:
        name = inputs.files.write("more", "chats", 6)
    output = run.terminal.type("finetune", "run", name, *words, *inputs.layout)
    Ledger(inputs, output.document, output.log, [name]).check()
    if inputs.find_result("run").name == "adapter":
        distance = references.measure_distance(inputs, "more")
        expect(distance < 1e-6, "a continued adapter begins as the first one", distance)


def continue_on_same_data(run):
    """Train the result further on the first file: split by another seed, or as the DPO guide."""
    inputs = run.inputs
    story = run.story
    words = [inputs.files.trained[0], "--data.seed=1", *(["--dpo"] * (story.kind == "pairs"))]
    if story.kind == "chats" and story.seed % 2 and not (story.sees or story.is_log):
        words = [_write_pairs(inputs), "--dpo"]
    words += ["--steps=1", "--train.examples=0", "--nproc=1", "--json", "--out=again"]
    # The ends of documents are no prompts, and only a larger share of them is refused.
    held_out = {mark for mark in _list_targets(run, run.log, "val") if not mark.record.is_plain}
    try:
        output = run.terminal.type("finetune", "run", *words)
    except RefusedError as refusal:
        is_due = any(mark.record.file == inputs.files.trained[0] for mark in held_out)
        expect(not is_due or "held out" not in str(refusal), "a sequel validates", refusal)
        raise
    leaked = _list_targets(run, output.log, "val") & _list_targets(run, run.log, "train")
    expect(not leaked, "no earlier run has trained on what is held out", leaked)
    expect("val_loss" in output.document or not held_out, "a sequel validates")


def _write_pairs(inputs):
    lines = []
    for record in inputs.files.records[inputs.files.trained[0]]:
        if not record.flaw:
            *prompt, answer = record.row["messages"]
            worse = {"role": "assistant", "content": "apple"}
            lines.append(json.dumps({"prompt": prompt, "chosen": [answer], "rejected": [worse]}))
    (inputs.folder / "pairs.jsonl").write_text("\n".join(lines) + "\n")
    return "pairs.jsonl"


def _list_targets(run, log, split):
    return {mark for x in list_texts(log, split) for mark in run.inputs.find_marks(x.targets)}


def train_longer(run):
    inputs = run.inputs
    shutil.rmtree(inputs.folder / "merged", ignore_errors=True)
    epochs = f"--train.epochs={run.summary['epochs'] + 1}"
    output = run.terminal.type("finetune", "--resume=run", epochs, "--json", *inputs.nodes)
    Ledger(inputs, output.document, run.log + output.log, inputs.files.trained).check()
    run.check_loss(output.document, output.log)


SEQUELS = {
    "stop": stop_and_resume,
    "kill": kill_and_resume,
    "delete data": resume_without_data,
    "one process": train_in_one_process,
    "eval": evaluate_run,
    "eval another file": evaluate_another_file,
    "generate": generate_answer,
    "merge": merge_adapter,
    "gguf": export_gguf,
    "plan": plan_run,
    "continue adapter": continue_adapter,
    "continue on same data": continue_on_same_data,
    "score export": score_export,
    "edit and copy": edit_base_and_copy_run,
    "train longer": train_longer,
    "ask alike": ask_alike,
}
#: The sequels that some architectures, adapters or runs do not allow.
REFUSABLE = (
    *("gguf", "merge", "score export"),
    *("continue adapter", "continue on same data", "train longer"),
)

"""Writes the stopped runs of a release, and the losses with which that release completes them.

Run it from the release's own checkout: ``PYTHONPATH=src python path/to/store.py OUT.txz``. It uses
that checkout's test helpers.
"""

import io
import json
import os
import random
import shutil
import signal
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, "")

from tests.chaos import Cluster
from tests.distributed import runs
from tests.distributed.pool import Pool
from tests.models import saved, todays

GPT = [*runs.TINY, "--data.path=text.txt", "--model.dim=8", "--model.layers=2"]
REPLICAS = [*GPT, "--parallel.data=2"]
LORA = ["--model.path=base", "--data.path=chats.jsonl", "--data.loss=assistant", "--lora.rank=2"]
LORA += ["--model.context=32", "--train.batch=2", "--pipeline.microbatches=2", "--train.lr=0.01"]
WEIGHTED = "delta(entropy:1.4,first=entropy:3.2,second=entropy:2,by=token,weighted)"
#: Runs of ``thinwire train``. Several have specs that are not typed as they are printed.
TRAINED = {
    "delta": GPT,
    "local-steps": [*REPLICAS, "--parallel.sync-every=2"],
    "sparseloco": [*REPLICAS, "--parallel.sync-every=4", "--gradients=sparseloco"],
    "local-spec": [*REPLICAS, "--gradients=local(ef(int8), every=2)"],
    "tied-predicted": [
        *GPT,
        "--model.tied",
        "--pipeline.schedule=1F1B",
        "--forward=predicted(int4, by=token)",
        "--backward=ef(topk:0.50)",
    ],
    "nf4": [*LORA, "--model.dtype=nf4", "--steps=8", "--link.rate=none"],
    # It stops in its second epoch, so the references are those of first and of second visits.
    "weighted-prefix": [
        *("--model.path=base", "--data.path=prompted.jsonl", "--data.loss=assistant"),
        *("--lora.rank=2", "--model.context=64", "--data.pack=false", "--train.batch=6"),
        *("--train.lr=0.01", "--steps=12", "--link.rate=none", "--pipeline.microbatch-tokens=128"),
        *(f"--forward={WEIGHTED}", "--backward=tokenwise:1.9"),
    ],
}
FINETUNE = ["--lora.rank=2", "--train.batch=6", "--train.lr=0.01", "--steps=16"]
FINETUNE += ["--train.examples=0", "--threads=1", "--out=run"]
#: A run of three machines goes on without one that has been away for so many seconds.
TRIO = ["base", "chats.jsonl", "--nodes=3", "--pipeline.deadline=10"]
TRIO += ["--checkpoint.every=2", "--steps=32"]
STAGES = ["--nodes=2", "--pipeline.cuts=2"]
#: Runs of ``thinwire finetune``. Each has a folder with one folder for each of its machines.
FINETUNED = {
    "finetune": ["base", "chats.jsonl"],
    "finetune-pipeline": ["base", "chats.jsonl", *STAGES],
    "finetune-replicas": ["base", "chats.jsonl", "--nodes=2", "--parallel.data=2"],
    "finetune-prefix": ["base", "prompted.jsonl", *STAGES],
    "finetune-dpo": ["base", "pairs.jsonl", "--dpo", *STAGES],
    "finetune-document": ["base", "document.txt", *STAGES],
    "finetune-reasoning": ["thinker", "thoughts.jsonl", *STAGES],
    # It has no codec, which would amplify the rounding of another attention kernel.
    "finetune-gpt-oss": ["gpt-oss", "chats.jsonl"],
    "rearranged-pipeline": [*TRIO, "--pipeline.cuts=2,3"],
    "rearranged-replicas": [*TRIO, "--parallel.data=3"],
}
#: Like Qwen3's template, this has a switch, and writes a thought only in the last answer.
THINKING_TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: "
    "{% if m.role == 'assistant' and loop.last %}"
    "<think> {{ m.reasoning_content }} </think> {% endif %}"
    "{{ m.content }} </s>\n{% endfor %}"
    "{% if add_generation_prompt %}assistant: "
    "{% if enable_thinking is false %}<think>  </think> {% endif %}{% endif %}"
)


def write_rows(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def write_prompted_chats(source, target):
    """Copy a file of chats, with the same long prompt before each question."""
    prompt = " ".join(saved.texts(4))
    rows = [json.loads(line) for line in source.read_text().splitlines()]
    for row in rows:
        question = row["messages"][0]
        question["content"] = f"{prompt} {question['content']}"
    write_rows(target, rows)


def write_data(folder):
    """Write the data files of all cases."""
    runs.text_in(folder)
    saved.chats(folder / "chats.jsonl")
    write_prompted_chats(folder / "chats.jsonl", folder / "prompted.jsonl")
    generator = random.Random(0)

    def draw_text():
        return " ".join(generator.choices(saved.WORDS, k=generator.randint(3, 9)))

    def draw_message(role):
        return {"role": role, "content": draw_text()}

    (folder / "document.txt").write_text(" .\n\n".join(draw_text() for _ in range(200)))
    roles = {"prompt": "user", "chosen": "assistant", "rejected": "assistant"}
    pairs = [{column: [draw_message(role)] for column, role in roles.items()} for _ in range(24)]
    write_rows(folder / "pairs.jsonl", pairs)
    chats = []
    for number in range(24):
        messages = [draw_message(role) for role in ("user", "assistant") * (2 + number % 2)]
        if number % 3:  # The other chats are written with thinking off.
            for answer in messages[1::2]:
                answer["reasoning_content"] = draw_text()
        chats.append({"messages": messages})
    write_rows(folder / "thoughts.jsonl", chats)


def save_models(folder):
    """Write the pretrained models of all cases."""
    saved.save(folder / "base", max_position_embeddings=64)
    tokenizer = saved.tokenizer()
    sizes = {"hidden_size": 16, "intermediate_size": 16, "head_dim": 8, "num_hidden_layers": 2}
    sizes |= {"num_local_experts": 4, "vocab_size": len(tokenizer)}
    # Large weights and a short window let the loss depend on each sink and on the mask.
    model = todays.build("gpt-oss", initializer_range=0.3, sliding_window=8, **sizes)
    model.save_pretrained(folder / "gpt-oss")
    tokenizer.save_pretrained(folder / "gpt-oss")
    tokenizer.add_tokens(["<think>", "</think>"])
    tokenizer.chat_template = THINKING_TEMPLATE
    saved.save(folder / "thinker", max_position_embeddings=128, vocab_size=len(tokenizer))
    tokenizer.save_pretrained(folder / "thinker")


def losses_of(run):
    """Return the loss of each step of a complete run, and then its validation loss."""
    records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    losses = [record["loss"] for record in records if "loss" in record]
    return [*losses, json.loads((run / "summary.json").read_text())["val_loss"]]


def finetune(cluster, case, *words):
    """Type ``thinwire finetune`` on the first machine, and ``join`` if the case has a second."""
    if not any(word.startswith("--nodes") for word in FINETUNED[case]):
        return [cluster.typed("first", "finetune", *words)]
    return [
        cluster.typed("first", "finetune", *words, "--address=127.0.0.1"),
        cluster.typed("second", "join", f"127.0.0.1:{cluster.port}"),
    ]


def resume(pool, folder, case):
    """Complete a stored run in ``folder``, and return its losses and the text that it has shown."""
    if case not in FINETUNED:
        outcome, _ = pool.run(runs.run, [], str(folder / case), True)
        assert outcome.how == "complete", outcome.how
        return losses_of(folder / case), outcome.shown
    words = ["--resume=run"]
    if case.startswith("rearranged"):  # With its short timeout, a busy machine would seem lost.
        words.append("--pipeline.deadline=60")
    with Cluster(folder / case) as cluster:
        machines = finetune(cluster, case, *words)
        cluster.completes(*machines)
        return losses_of(cluster.run), machines[0].out.read_text()


def lose_third_machine(cluster):
    """Let a third machine join and die, and wait until the others train without it."""
    log = cluster.run / "coordinator.log"
    cluster.until(lambda: log.exists() and "(rank 1) has joined" in log.read_text())
    third = cluster.typed("third", "join", f"127.0.0.1:{cluster.port}")
    cluster.until(lambda: len(cluster.losses()) >= 6, 120)
    os.killpg(third.pid, signal.SIGKILL)
    cluster.until(lambda: "is arranged for 2 machines" in log.read_text(), 120)
    steps = len(cluster.losses())
    cluster.until(lambda: len(cluster.losses()) >= steps + 3)
    shutil.rmtree(cluster.folder / "third")


def begin(pool, folder, case):
    """Leave a stopped run in ``folder``."""
    if case not in FINETUNED:
        stop = runs.Ending(stop_at=5)
        outcome, _ = pool.run(runs.run, TRAINED[case], str(folder / case), False, stop)
        assert outcome.how == "stopped", outcome.how
        return
    model, data, *options = FINETUNED[case]
    with Cluster(folder / case) as cluster:
        shutil.copytree(folder / model, cluster.folder / "first" / model)
        shutil.copy(folder / data, cluster.folder / "first")
        machines = finetune(cluster, case, model, data, *FINETUNE, *options)
        if case.startswith("rearranged"):
            lose_third_machine(cluster)
        cluster.until(lambda: len(cluster.losses()) >= 4)
        machines[0].send_signal(signal.SIGINT)
        assert {machine.wait(60) for machine in machines} == {130}, cluster.shown()


def make_paths_relative(folder, case):
    """Let a stopped run be resumed in another place."""
    for name in "config.toml", "run.json":
        for file in (folder / case).rglob(name):
            text = file.read_text()
            for home in folder / case / "first", folder / case / "second", folder:
                text = text.replace(f"{home}/", "")
            file.write_text(text)


def write_archive(folder, losses, out):
    """Compress all files together, since many are alike. The losses come first."""
    paths = [x for x in folder.rglob("*") if x.is_file() and x.suffix not in (".html", ".log")]
    contents = {"losses.json": json.dumps(losses).encode()}
    contents |= {path.relative_to(folder).as_posix(): path.read_bytes() for path in sorted(paths)}
    with tarfile.open(out, "w:xz", preset=9) as archive:
        for name, content in contents.items():
            assert bytes(folder) not in content, f"{name} has a path of this machine"
            member = tarfile.TarInfo(name)  # It has no owner.
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))


def read_losses(path):
    """Return the losses of each case in an archive, without unpacking its runs."""
    if path.suffix == ".zip":  # The releases up to bea3ee4c have these.
        return json.loads(zipfile.Path(path, "losses.json").read_text())
    with tarfile.open(path) as archive:
        return json.load(archive.extractfile(archive.next()))


def main(out):
    with tempfile.TemporaryDirectory() as name, Pool() as pool:
        os.environ["THINWIRE_CACHE"] = name  # The machines' caches stay out of the archive.
        folder = Path(name, "stored")
        folder.mkdir()
        write_data(folder)
        save_models(folder)
        losses = {}
        for case in (*TRAINED, *FINETUNED):
            begin(pool, folder, case)
            make_paths_relative(folder, case)
            copy = shutil.copytree(folder, Path(name, case))
            losses[case], _ = resume(pool, copy, case)
        write_archive(folder, losses, out)


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())

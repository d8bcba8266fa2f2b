"""Writes the stopped runs of a release, and the losses with which that release completes them.

Run it from the release's own checkout: ``PYTHONPATH=src python path/to/store.py OUT.txz [CASE…]``.
It uses that checkout's test helpers. Each case costs seconds in every later run of the tests, so
name only those whose files or behaviour have changed since the last release.
"""

import functools
import hashlib
import io
import json
import os
import random
import re
import shutil
import signal
import struct
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path
from unittest import mock

import xxhash

if __name__ == "__main__":
    sys.path.insert(0, "")

from tests import forks
from tests.app import pooled_runs as runs
from tests.chaos import Cluster
from tests.distributed.pool import Pool
from tests.models import saved, seeing, todays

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
#: Without packing, a mix counts its records.
MIX = [*STAGES, "--data.pack=false"]
#: Runs of ``thinwire finetune``. Each has a folder with one folder for each of its machines.
FINETUNED = {
    "finetune": ["base", "chats.jsonl"],
    "finetune-pipeline": ["base", "chats.jsonl", *STAGES],
    # It is stored without its data, and without the run's copy of them.
    "finetune-without-data": ["base", "chats.jsonl", *STAGES],
    "finetune-replicas": ["base", "chats.jsonl", "--nodes=2", "--parallel.data=2"],
    "finetune-prefix": ["base", "prompted.jsonl", *STAGES],
    "finetune-dpo": ["base", "pairs.jsonl", "--dpo", *STAGES],
    "finetune-document": ["base", "document.txt", *STAGES],
    "finetune-reasoning": ["thinker", "thoughts.jsonl", *STAGES],
    # It has no codec, which would amplify the rounding of another attention kernel.
    "finetune-gpt-oss": ["gpt-oss", "chats.jsonl"],
    # Its counts are no multiples of the files' sizes, so 2b6fd98b never trains on some chats.
    "finetune-mix": ["base", "few.jsonl", "--data.mix=more.jsonl:1", *MIX],
    "finetune-even-mix": ["base", "few.jsonl", "--data.mix=equal.jsonl:1", *MIX],
    "finetune-large-corpus": ["base", "large-corpus.jsonl", *STAGES],
    "finetune-large-chats": ["base", "large-chats.jsonl", "--data.pack=false", *STAGES],
    # Each image is in three chats, so the held-out chats show images that are trained on.
    "finetune-images": ["vision", "album/chats.jsonl", "--data.validation=0.15", *STAGES],
    "finetune-int6": ["base", "chats.jsonl", "--model.dtype=int6", *STAGES],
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
#: These have more than 8 million characters. An archive has only their digests, in files with the
#: suffix ``DIGEST``.
LARGE_FILES = ("large-corpus.jsonl", "large-chats.jsonl")
DIGEST = ".generated"
#: These files of a run need absolute paths. In an archive, those begin with ``FOLDER``.
WITH_ABSOLUTE_PATHS = (".data/record.json", ".held-out.json", ".images.json")
FOLDER = "<folder>"
UNPACKED_AT = 1_700_000_000  # the modification time of all unpacked files


def format_rows(rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


def write_rows(path, rows):
    path.write_text(format_rows(rows))


def draw_words(generator, fewest, most):
    return " ".join(generator.choices(saved.WORDS, k=generator.randint(fewest, most)))


def draw_chats(generator, count, fewest, most):
    """Yield chats of two messages, each with ``fewest`` to ``most`` words."""
    for _ in range(count):
        messages = [
            {"role": role, "content": draw_words(generator, fewest, most)}
            for role in ("user", "assistant")
        ]
        yield {"messages": messages}


def generate_large_file(name):
    """Return the bytes of one of ``LARGE_FILES``. Stored runs need them to stay the same."""
    generator = random.Random(name)
    if name == "large-chats.jsonl":
        rows = list(draw_chats(generator, 4_200, 12, 26))
        for row in rows:  # A long word is one token, and few chats are read faster than many.
            row["messages"][0]["content"] += " " + "long" * 470
    else:
        rows = ({"text": draw_words(generator, 40, 360)} for _ in range(9_500))
    return format_rows(rows).encode()


def write_prompted_chats(source, target):
    """Copy a file of chats, with the same long prompt before each question."""
    prompt = " ".join(saved.texts(4))
    rows = [json.loads(line) for line in source.read_text().splitlines()]
    for row in rows:
        question = row["messages"][0]
        question["content"] = f"{prompt} {question['content']}"
    write_rows(target, rows)


def write_data(folder):
    """Write the small files of texts and chats."""
    runs.text_in(folder)
    saved.chats(folder / "chats.jsonl")
    write_prompted_chats(folder / "chats.jsonl", folder / "prompted.jsonl")
    generator = random.Random(0)

    def draw_text():
        return draw_words(generator, 3, 9)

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


def write_mixed_chats(folder):
    generator = random.Random(1)
    for name, count in {"few": 21, "equal": 21, "more": 25}.items():
        write_rows(folder / f"{name}.jsonl", draw_chats(generator, count, 3, 9))


def write_album(folder):
    """Write twelve images, and three chats about each."""
    folder.mkdir()
    for number in range(12):
        seeing.draw_image(number, 16, 8 + 8 * (number % 2)).save(folder / f"{number}.png")
    chats = list(draw_chats(random.Random(2), 36, 2, 4))
    for number, chat in enumerate(chats):
        question = chat["messages"][0]
        image = {"type": "image", "image": f"{number % 12}.png"}
        question["content"] = [image, {"type": "text", "text": question["content"]}]
    write_rows(folder / "chats.jsonl", chats)


def write_inputs(folder):
    """Write the data and the models of all cases."""
    write_data(folder)
    write_mixed_chats(folder)
    write_album(folder / "album")
    for name in LARGE_FILES:
        (folder / name).write_bytes(generate_large_file(name))
    save_models(folder)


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
    with mock.patch.dict(seeing._TEXT, num_hidden_layers=3, hidden_size=16, intermediate_size=16):
        seeing.save_model("smolvlm", folder / "vision")


def read_step_losses(run):
    records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return [record["loss"] for record in records if "loss" in record]


def losses_of(run):
    """Return the loss of each step of a complete run, and then its validation loss."""
    return [*read_step_losses(run), json.loads((run / "summary.json").read_text())["val_loss"]]


def finetune(cluster, case, *words):
    """Type ``thinwire finetune`` on the first machine, and ``join`` if the case has a second."""
    if not any(word.startswith("--nodes") for word in FINETUNED[case]):
        return [cluster.typed("first", "finetune", *words)]
    return [
        cluster.typed("first", "finetune", *words, "--address=127.0.0.1"),
        cluster.typed("second", "join", f"127.0.0.1:{cluster.port}"),
    ]


def is_gpt(case):
    return "--data.path=text.txt" in TRAINED.get(case, ())


def resume(pool, folder, case, run=runs.run, **arguments):
    """Complete a stored run in ``folder``, and return its losses and the text that it has shown.

    The built-in GPT is trained in the pool, whose ranks call ``run`` with these ``arguments``. The
    samples of other runs may have changed, which only the command handles.
    """
    restore_files(folder, case)
    if is_gpt(case):
        outcome, _ = pool.run(run, [], str(folder / case), True, **arguments)
        assert outcome.how == "complete", outcome.how
        return losses_of(folder / case), outcome.shown
    if case not in FINETUNED:
        done = forks.done("train", f"--resume={case}", cwd=folder, timeout=240)
        return losses_of(folder / case), done.stdout + done.stderr
    words = ["--resume=run"]
    if case.startswith("rearranged"):  # With its short timeout, a busy machine would seem lost.
        words.append("--pipeline.deadline=60")
    with Cluster(folder / case) as cluster:
        machines = finetune(cluster, case, *words)
        cluster.completes(*machines)
        return losses_of(cluster.run), machines[0].out.read_text() + machines[0].err.read_text()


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
        (cluster.folder / "first").mkdir(parents=True)
        mixed = re.findall(r"--data\.mix=(\S+):", " ".join(options))
        for path in model, data, *mixed:
            name = Path(path).parts[0]  # The images lie beside their chats.
            copy = shutil.copytree if (folder / name).is_dir() else shutil.copy
            copy(folder / name, cluster.folder / "first" / name)
        machines = finetune(cluster, case, model, data, *FINETUNE, *options)
        if case.startswith("rearranged"):
            lose_third_machine(cluster)
        cluster.until(lambda: len(cluster.losses()) >= 4, 240)
        machines[0].send_signal(signal.SIGINT)
        assert {machine.wait(60) for machine in machines} == {130}, cluster.shown()
    if case.endswith("-without-data"):
        (cluster.folder / "first" / data).unlink()
        shutil.rmtree(cluster.run / ".data")


def make_paths_relative(folder, case):
    """Let a stopped run be resumed in another place."""
    for name in "config.toml", "run.json":
        for file in (folder / case).rglob(name):
            text = file.read_text()
            for home in folder / case / "first", folder / case / "second", folder:
                text = text.replace(f"{home}/", "")
            file.write_text(text)
    for file in (folder / case).rglob(".data/record.json"):  # It names a deleted scratch folder.
        scratch = Path(json.loads(file.read_text())["folder"]).parent
        file.write_text(file.read_text().replace(str(scratch), f"{FOLDER}/scratch"))
    replace_in_paths(folder / case, str(folder), FOLDER)
    for file in (folder / case).rglob("held-out.thinwire"):  # It has the paths of the images.
        remove_from_header(file, f"{folder / case / 'first'}/")


def remove_from_header(file, text):
    """Remove a text from the JSON header of a file of samples, and renew the file's checksum."""
    content = file.read_bytes()
    start = struct.Struct("<8sII")
    _, _, size = start.unpack_from(content)
    end = start.size + size
    # With the same size, the arrays stay where they are.
    header = content[start.size : end].replace(text.encode(), b"").ljust(size)
    body = content[: start.size] + header + content[end:-16]
    file.write_bytes(body + xxhash.xxh3_128_digest(body))


def replace_in_paths(folder, old, new):
    for name in WITH_ABSOLUTE_PATHS:
        for file in folder.rglob(name):
            file.write_text(file.read_text().replace(old, new))


def replace_large_files(folder):
    """Replace each copy of ``LARGE_FILES`` by its digest."""
    for name in LARGE_FILES:
        for file in list(folder.rglob(name)):
            digest = hashlib.sha256(file.read_bytes()).hexdigest()
            file.with_name(name + DIGEST).write_text(digest)
            file.unlink()


def restore_files(folder, case):
    """Give a stored run its large files, and the absolute paths that it needs."""
    replace_in_paths(folder / case, FOLDER, folder.as_posix())
    generate = functools.cache(generate_large_file)
    for file in list((folder / case).rglob(f"*{DIGEST}")):
        content = generate(file.stem)
        assert hashlib.sha256(content).hexdigest() == file.read_text(), f"{file.stem} has changed"
        file.with_suffix("").write_bytes(content)
        file.unlink()


def write_archive(folder, losses, out):
    """Compress all files together, since many are alike. The losses come first."""
    paths = [x for x in folder.rglob("*") if x.is_file() and x.suffix not in (".html", ".log")]
    contents = {"losses.json": json.dumps(losses).encode()}
    contents |= {path.relative_to(folder).as_posix(): path.read_bytes() for path in sorted(paths)}
    with tarfile.open(out, "w:xz", preset=9) as archive:
        for name, content in contents.items():
            for root in tempfile.gettempdir(), Path.cwd(), sys.prefix:
                assert f"{root}/".encode() not in content, f"{name} has a path of this machine"
            member = tarfile.TarInfo(name)  # It has no owner.
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))


def read_losses(path):
    """Return the losses of each case in an archive, without unpacking its runs."""
    if path.suffix == ".zip":  # The releases up to bea3ee4c have these.
        return json.loads(zipfile.Path(path, "losses.json").read_text())
    with tarfile.open(path) as archive:
        return json.load(archive.extractfile(archive.next()))


def unpack(path, folder, case):
    """Unpack one run of an archive with the shared inputs, and return its first machine's folder.

    The paths in that run folder are relative to its parent.
    """
    others = read_losses(path).keys() - {case}
    if path.suffix == ".zip":
        with zipfile.ZipFile(path) as archive:
            names = [name for name in archive.namelist() if name.split("/")[0] not in others]
            archive.extractall(folder, names)
    else:
        with tarfile.open(path) as archive:
            members = (member for member in archive if member.name.split("/")[0] not in others)
            archive.extractall(folder, members, filter="data")
    restore_files(folder, case)
    for file in folder.rglob("*"):  # A data file that is newer than its run may have changed.
        os.utime(file, (UNPACKED_AT, UNPACKED_AT))
    return folder / case / "first/run" if case in FINETUNED else folder / case


def store_case(pool, folder, case):
    """Leave a stopped run in ``folder``, and return the losses with which a copy completes."""
    begin(pool, folder, case)
    make_paths_relative(folder, case)
    replace_large_files(folder / case)
    with tempfile.TemporaryDirectory() as name:
        losses, _ = resume(pool, shutil.copytree(folder, Path(name, case)), case)
    return losses


def main(out, cases):
    with tempfile.TemporaryDirectory() as name, Pool() as pool:
        os.environ["THINWIRE_CACHE"] = name  # The machines' caches stay out of the archive.
        folder = Path(name, "stored")
        folder.mkdir()
        write_inputs(folder)
        losses = {}
        for case in cases or (*TRAINED, *FINETUNED):
            losses[case] = store_case(pool, folder, case)
            print(f"{case} is stored", flush=True)
        replace_large_files(folder)
        write_archive(folder, losses, out)


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute(), sys.argv[2:])

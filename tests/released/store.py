"""Writes the stopped runs of a release, and the losses with which that release completes them.

Run it from the release's own checkout: ``PYTHONPATH=src python path/to/store.py OUT.zip``. It uses
that checkout's test helpers, and leaves out the cases that the release cannot run.
"""

import json
import shutil
import signal
import sys
import tempfile
import zipfile
from contextlib import chdir
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, "")

from tests.distributed import runs
from tests.distributed.pool import Pool
from tests.models import saved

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
#: Runs of ``thinwire finetune``. Each has a folder with one folder for each of its machines.
FINETUNED = {
    "finetune": ["chats.jsonl"],
    "finetune-pipeline": ["chats.jsonl", "--nodes=2", "--pipeline.cuts=2"],
    "finetune-replicas": ["chats.jsonl", "--nodes=2", "--parallel.data=2"],
    "finetune-prefix": ["prompted.jsonl", "--nodes=2", "--pipeline.cuts=2"],
}


def write_prompted_chats(source, target):
    """Copy a file of chats, with the same long prompt before each question."""
    prompt = " ".join(saved.texts(4))
    rows = [json.loads(line) for line in source.read_text().splitlines()]
    for row in rows:
        question = row["messages"][0]
        question["content"] = f"{prompt} {question['content']}"
    target.write_text("".join(json.dumps(row) + "\n" for row in rows))


def losses_of(run):
    """Return the loss of each step of a complete run, and then its validation loss."""
    records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    losses = [record["loss"] for record in records if "loss" in record]
    return [*losses, json.loads((run / "summary.json").read_text())["val_loss"]]


def finetune(cluster, case, *words):
    """Type ``thinwire finetune`` on the first machine, and ``join`` if the case has a second."""
    if "--nodes=2" not in FINETUNED[case]:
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
    from tests.chaos import Cluster  # Older releases lack it.

    with Cluster(folder / case) as cluster:
        machines = finetune(cluster, case, "--resume=run")
        cluster.completes(*machines)
        return losses_of(cluster.run), machines[0].out.read_text()


def begin(pool, folder, case):
    """Leave a stopped run in ``folder``, and return whether the release could."""
    if case not in FINETUNED:
        stop = runs.Ending(stop_at=5)
        outcome, _ = pool.run(
            runs.run, TRAINED[case], str(folder / case), False, stop, raises=False
        )
        return getattr(outcome, "how", "failed") == "stopped"
    if not Path("src/thinwire/cli/finetune.py").exists():
        return False
    from tests.chaos import Cluster

    with Cluster(folder / case) as cluster:
        shutil.copytree(folder / "base", cluster.folder / "first" / "base")
        shutil.copy(folder / FINETUNED[case][0], cluster.folder / "first")
        machines = finetune(cluster, case, "base", *FINETUNED[case], *FINETUNE)
        cluster.until(lambda: len(cluster.losses()) >= 4)
        machines[0].send_signal(signal.SIGINT)
        assert {machine.wait(60) for machine in machines} == {130}, cluster.shown()
    return True


def main(out):
    with tempfile.TemporaryDirectory() as name, Pool() as pool:
        folder = Path(name, "stored")
        folder.mkdir()
        runs.text_in(folder)
        saved.chats(folder / "chats.jsonl")
        write_prompted_chats(folder / "chats.jsonl", folder / "prompted.jsonl")
        saved.save(folder / "base", max_position_embeddings=64)
        losses = {}
        for case in (*TRAINED, *FINETUNED):
            if not begin(pool, folder, case):
                print(f"{case}: this release cannot run it")
                shutil.rmtree(folder / case, ignore_errors=True)
                continue
            # The run is resumed in another place, so its paths must be relative.
            for file in (folder / case).rglob("config.toml"):
                text = file.read_text().replace(f"{folder / case / 'first'}/", "")
                file.write_text(text.replace(f"{folder}/", ""))
            copy = shutil.copytree(folder, Path(name, case))
            losses[case], _ = resume(pool, copy, case)
        (folder / "losses.json").write_text(json.dumps(losses))
        with chdir(folder), zipfile.ZipFile(out, "w", zipfile.ZIP_LZMA) as archive:
            for path in sorted(Path().rglob("*")):
                if path.is_file() and path.suffix != ".html":
                    archive.write(path)


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())

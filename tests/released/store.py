"""Writes the stopped runs of a release, and the losses with which that release completes them.

Run it from the release's own checkout: ``python path/to/store.py OUT.zip``.
"""

import json
import shutil
import sys
import tempfile
import zipfile
from contextlib import chdir
from pathlib import Path

sys.path.insert(0, "")

from tests.distributed import runs
from tests.distributed.pool import Pool
from tests.models import saved

GPT = [*runs.TINY, "--data.path=text.txt", "--model.dim=8", "--model.layers=2"]
LORA = ["--model.path=base", "--data.path=chats.jsonl", "--data.loss=assistant", "--lora.rank=2"]
LORA += ["--model.context=32", "--train.batch=2", "--pipeline.microbatches=2", "--train.lr=0.01"]
CASES = {
    "delta": GPT,
    "local-steps": [*GPT, "--parallel.data=2", "--parallel.sync-every=2"],
    "nf4": [*LORA, "--model.dtype=nf4", "--steps=8", "--link.rate=none"],
}


def main(out):
    with tempfile.TemporaryDirectory() as name, Pool() as pool:
        folder, losses = Path(name, "stored"), {}
        folder.mkdir()
        runs.text_in(folder)
        saved.chats(folder / "chats.jsonl")
        saved.save(folder / "base")
        for case, words in CASES.items():
            stop = runs.Ending(stop_at=5)
            outcome, _ = pool.run(runs.run, words, str(folder / case), False, stop)
            if outcome.how != "stopped":  # This release lacks the feature.
                print(f"{case}: {outcome.how}")
                continue
            copy = shutil.copytree(folder, Path(name, case))
            pool.run(runs.run, [], str(copy / case), True)
            records = map(json.loads, (copy / case / "metrics.jsonl").read_text().splitlines())
            losses[case] = [record["loss"] for record in records if "loss" in record]
        for file in folder.glob("*/config.toml"):
            file.write_text(file.read_text().replace(f"{folder}/", ""))
        (folder / "losses.json").write_text(json.dumps(losses))
        with chdir(folder), zipfile.ZipFile(out, "w", zipfile.ZIP_LZMA) as archive:
            for path in sorted(Path().rglob("*")):
                if path.is_file() and path.suffix != ".html":
                    archive.write(path)


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())

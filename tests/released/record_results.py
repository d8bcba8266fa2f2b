"""Writes what a release gives for its stopped runs: their scores, and the logits of their exports.

Run it after storing the runs: ``python -m tests.released.record_results ARCHIVE CHECKOUT``.
"""

import json
import sys
import tempfile
import tomllib
from pathlib import Path

import peft
import torch
import transformers
from safetensors.torch import load_file

from tests.released import store
from tests.released.release import Release

RESULTS = Path(__file__).with_name("results")
#: All are words of the tests' tokenizer, and bytes for the built-in GPT.
TOKENS = torch.tensor([[1, 7, 12, 9, 18, 10, 15, 8], [1, 16, 8, 8, 13, 17, 11, 14]])
#: The logits of so many tokens are kept, at the last position. They depend on all layers.
KEPT_LOGITS = 20
EXPORTS = {
    "whole": ["--to=hf"],
    "adapter": ["--to=adapter"],
    "original": ["--to=hf", "--merge-into=original"],
    "held": ["--to=hf", "--merge-into=held"],
}
SCORE = ["--json", "--codec=off", "--threads=1"]


def read_settings(run):
    return tomllib.loads((run / "config.toml").read_text())


def read_score(shown):
    return json.loads(shown)["scores"][0]["loss"]


def load_adapter(export, base):
    """Return the base with the adapter, in the class whose layers the adapter names."""
    tensors = load_file(export / "adapter_model.safetensors")
    heads = [
        x for name, x in tensors.items() if name.endswith(("classifier.weight", "score.weight"))
    ]
    if heads:
        auto_class = transformers.AutoModelForSequenceClassification
        model = auto_class.from_pretrained(base, num_labels=len(heads[0]))
    elif any(".language_model." in name or ".text_model." in name for name in tensors):
        model = transformers.AutoModelForImageTextToText.from_pretrained(base)
    else:
        model = transformers.AutoModelForCausalLM.from_pretrained(base)
    return peft.PeftModel.from_pretrained(model.float(), export)


def compute_logits(export, run):
    """Return the logits for ``TOKENS`` that transformers and PEFT compute with an export."""
    torch.manual_seed(0)  # for the layers that an export lacks
    if (export / "adapter_config.json").exists():
        model = load_adapter(export, run.parent / read_settings(run)["model"]["path"])
    else:
        (architecture,) = json.loads((export / "config.json").read_text())["architectures"]
        model = getattr(transformers, architecture).from_pretrained(export).float()
    with torch.no_grad():
        logits = model.eval()(input_ids=TOKENS).logits
    if logits.dim() == 3:
        logits = logits[:, -1, :KEPT_LOGITS]
    return logits.flatten()


def list_exports(run, has_merge_into):
    """Return the names of the ``EXPORTS`` that differ for a run, and that its release has."""
    settings = read_settings(run)
    if not settings.get("lora", {}).get("rank"):
        return ["whole"]
    if has_merge_into and settings["model"].get("dtype", "float32") != "float32":
        return ["adapter", "original", "held"]
    return ["adapter", "original"]


def record_results(release, run, out, has_merge_into):
    """Return the score of a run and the logits of each of its exports, as the release has them."""
    results = {}
    try:
        results["score"] = read_score(release.run(run.parent, "eval", run.name, *SCORE))
    except RuntimeError as error:  # 126108d refuses to score replicas that take local steps.
        print(f"the release has no score: {error}")
    for name in list_exports(run, has_merge_into):
        words = EXPORTS[name] if has_merge_into else EXPORTS[name][:1]
        release.run(run.parent, "export", run.name, *words, f"--out={out / name}")
        logits = compute_logits(out / name, run)
        results[name] = " ".join(f"{value:.6g}" for value in logits.tolist())
    return results


def main(archive, checkout):
    results = {}
    with tempfile.TemporaryDirectory() as scratch, Release(checkout) as release:
        # A release without this option has merged into the original weights.
        has_merge_into = "--merge-into" in release.run(scratch, "export", "--help")
        for case in store.read_losses(archive):
            folder = Path(scratch, case)
            run = store.unpack(archive, folder, case)
            results[case] = record_results(release, run, folder, has_merge_into)
            print(f"{case} is recorded", flush=True)
    (RESULTS / f"{archive.stem}.json").write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))

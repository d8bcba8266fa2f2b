"""Checks that a stored run depends neither on its base's small files, nor on its copies."""

import collections
import hashlib
import shutil
import signal

from tests.stories.edits import edit_base
from tests.stories.ledger import Ledger
from tests.stories.log import list_rows
from tests.stories.verdicts import RefusedError, expect

_ORIGINAL = "original"
#: The folder that each option names, if the story keeps it outside the original's folder.
_PLACES = {"--export-to": "tuned", "--checkpoint.dir": "shards"}
_COPY_NOTE = "was moved or copied"


def edit_base_and_copy_run(run):
    """Use the first run after edits of its base, and resume its double and a copy of that."""
    story = run.story
    places = [f"{option}={_PLACES[option]}" for option in story.outside]
    step = 1 + story.seed % run.summary["steps"]
    run.train(_ORIGINAL, *places, stop_signal=signal.SIGINT, stop_step=step)
    is_stopped = not _find_original_result(run).exists()
    copies_stopped_run = is_stopped and story.copies_stopped_run

    file = run.inputs.files.write("unseen", "chats", 4)
    before = _use_run(run, file)
    with edit_base(run.inputs.base, story.edits):
        after = _use_run(run, file)
        _expect_same(before, after, "edits of the base change no score, answer or export")
        if copies_stopped_run:
            _resume_copy_and_original(run)
        elif is_stopped:
            _resume(run, _ORIGINAL)
    claim = "a run that is resumed after edits of its base has the same export"
    _expect_same_export(run, run.inputs.find_result("run"), _find_original_result(run), claim)
    if not copies_stopped_run:
        _train_copies_longer(run)


def _find_original_result(run):
    if "--export-to" in run.story.outside:
        return run.inputs.folder / _PLACES["--export-to"]
    return run.inputs.find_result(_ORIGINAL)


def _use_run(run, file):
    """Return what ``eval``, ``generate`` and ``export`` make of the first run, by name."""
    evaluated = run.terminal.type("eval", "run", file, "--json")
    results = {"scores": [score["loss"] for score in evaluated.document["scores"]]}
    if "generate" in run.story.uses:
        words = ["apple bread", "--chat", "--tokens=4", "--json"]
        generated = run.terminal.type("generate", "run", *words)
        results["prompts"] = generated.prompts
        results["answer"] = [generated.document[name] for name in ("thought", "text", "tokens")]
    if "export" in run.story.uses:
        folder = run.inputs.folder / "exported"
        try:
            run.export(f"--out={folder.name}")
        except RefusedError as refusal:  # Some adapters can't be merged, with or without edits.
            return results | {"refusal": str(refusal)}
        results |= _hash_export(folder)
        shutil.rmtree(folder)
    return results


def _resume_copy_and_original(run):
    copied = _resume_copy(run, "copy")
    resumed = _resume(run, _ORIGINAL)
    if "--arrange" not in run.inputs.layout:  # Another layout may divide the batches otherwise.
        samples = [_count_samples(output.log) for output in (copied, resumed)]
        expect(samples[0] == samples[1], "a copy resumes from the checkpoint", *samples)
    results = [run.inputs.find_result(name) for name in ("run", "copy")]
    _expect_same_export(run, *results, "a resumed copy has the same export")


def _train_copies_longer(run):
    inputs = run.inputs
    epochs = f"--train.epochs={run.summary['epochs'] + 1}"
    try:
        output = _resume_copy(run, "copy", epochs)
    except RefusedError:
        if _refuses_to_resume(run, _ORIGINAL, epochs):  # Not every run can be trained longer.
            return
        raise
    # If the copy had begun anew, its first epochs would be counted twice.
    Ledger(inputs, output.document, run.log + output.log, inputs.files.trained).check()
    with edit_base(inputs.base, run.story.edits):
        _resume_copy(run, "second-copy", epochs)
    results = [inputs.find_result(name) for name in ("copy", "second-copy")]
    _expect_same_export(run, *results, "edits of the base do not change a longer training")


def _resume_copy(run, name, *options):
    """Copy the original's folder and resume the copy, which must keep to its own folder."""
    folder = run.inputs.folder
    shutil.copytree(folder / _ORIGINAL, folder / name, symlinks=True)
    places = [_ORIGINAL, *_PLACES.values()]
    before = _hash_files(folder, places)
    try:
        output = _resume(run, name, *options)
    finally:
        claim = "a copy writes nothing to the original's places"
        _expect_same(before, _hash_files(folder, places), claim)
    expect(run.inputs.find_result(name).exists(), "a copy exports into its own folder", name)
    if run.story.outside:
        expect(_COPY_NOTE in output.err, "a note says that a run is a copy", output.err)
    return output


def _resume(run, name, *options):
    return run.terminal.type("finetune", f"--resume={name}", *options, "--json", *run.inputs.nodes)


def _refuses_to_resume(run, name, *options):
    try:
        _resume(run, name, *options)
    except RefusedError:
        return True
    return False


def _count_samples(log):
    return collections.Counter(row.sample_id for row in list_rows(log, "train"))


def _hash_files(folder, places):
    """Return the digest of each file in these subfolders, by its path from ``folder``."""
    files = [path for place in places for path in (folder / place).rglob("*") if path.is_file()]
    return {
        str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in files
    }


def _hash_export(folder):
    digests = _hash_files(folder, ["."])
    del digests["README.md"]  # The card names the run, and has its times.
    return digests


def _expect_same_export(run, first, second, claim):
    digests = [_hash_export(folder) for folder in (first, second)]
    if "--arrange" in run.inputs.layout:  # Another measurement may choose another layout.
        digests = [{x: y for x, y in files.items() if ".safetensors" not in x} for files in digests]
    _expect_same(*digests, claim)


def _expect_same(before, after, claim):
    names = sorted(name for name in before | after if before.get(name) != after.get(name))
    expect(not names, claim, names, [(before.get(name), after.get(name)) for name in names])

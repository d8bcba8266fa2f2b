"""Plays stories, and prints the seed and the command lines of each that fails."""

import argparse
import gc
import os
import tempfile
from pathlib import Path

import torch
import transformers

from tests.stories.play import play_story


def play_range(mode, seeds):
    """Play these stories, and return how many have failed."""
    reports = []
    for seed in seeds:
        with tempfile.TemporaryDirectory(prefix="story-") as folder:
            report = play_story(mode, seed, Path(folder).resolve())
        reports.append(report)
        if report.faults:
            print(report.describe(), end="\n\n", flush=True)
        elif mode != "dry":
            print(f"seed {seed} holds, in {report.cpu_seconds:.0f} s of CPU time", flush=True)
        for part, message in report.refusals.items():
            print(f"seed {seed}: {part} is refused: {message}", flush=True)
    failures = sum(bool(report.faults) for report in reports)
    refusals = sum(report.is_refused for report in reports)
    seconds = sum(report.cpu_seconds for report in reports) / len(reports)
    print(
        f"{len(reports) - failures:,} of {len(reports):,} {mode} stories hold, of which "
        f"{refusals:,} were refused at the start; {seconds:.2f} s of CPU time each"
    )
    return failures


def show_story(mode, seed):
    """Play one story in a folder that stays, and return whether it has failed."""
    folder = Path(tempfile.mkdtemp(prefix=f"story-{seed}-")).resolve()
    report = play_story(mode, seed, folder)
    print(report.describe())
    verdict = "fails" if report.faults else "holds"
    print(f"The story {verdict}, in {report.cpu_seconds:.1f} s of CPU time. Its files: {folder}")
    return bool(report.faults)


def prepare_process():
    """Set what ``tests/conftest.py`` sets under pytest."""
    os.environ["OMP_NUM_THREADS"] = "1"
    os.environ.pop("DBUS_SESSION_BUS_ADDRESS", None)  # No machine is to be kept awake.
    torch.set_num_threads(1)
    transformers.logging.disable_progress_bar()
    gc.set_threshold(50_000)
    gc.freeze()


def main():
    parser = argparse.ArgumentParser("python -m tests.stories", description=__doc__)
    meaning = "a dry story only draws batches, and an asking one compares prompts and scores"
    parser.add_argument("mode", choices=["dry", "whole", "asking"], help=meaning)
    parser.add_argument("first", type=int, help="a seed; alone, its story is shown and kept")
    parser.add_argument("end", type=int, nargs="?", help="the seed after the last one")
    options = parser.parse_args()
    prepare_process()
    if options.end is None:
        return int(show_story(options.mode, options.first))
    if options.end <= options.first:
        parser.error("the end must be above the first seed")
    return int(play_range(options.mode, range(options.first, options.end)) > 0)


if __name__ == "__main__":
    raise SystemExit(main())

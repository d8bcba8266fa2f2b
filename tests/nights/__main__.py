"""Runs simulated nights, and prints the seed and the events of each that breaks an invariant."""

import argparse
import contextlib
import gc
import logging
import os
import tempfile
import time
from pathlib import Path

from tests.nights.night import Night
from thinwire.app.launch.coordinator.log import LOG

_MEMORY = Path("/dev/shm")  # where flushing a file takes no time


def simulate(seed):
    """Return the trace of a night, and the invariant that it has broken, if any."""
    parent = _MEMORY if os.access(_MEMORY, os.W_OK) else None
    with tempfile.TemporaryDirectory(dir=parent) as root, contextlib.chdir(root):
        night = Night(seed, Path(root).resolve())
        broken = night.run()
        return night.trace, broken


def run_nights(seeds, shows_all=False):
    """Run these nights, and return how many have broken an invariant."""
    os.environ.pop("DBUS_SESSION_BUS_ADDRESS", None)  # No machine is to be kept awake.
    LOG.setLevel(logging.INFO)
    LOG.propagate = False
    gc.freeze()
    began = time.process_time()
    failures = 0
    for seed in seeds:
        trace, broken = simulate(seed)
        if shows_all or broken:
            print(*(line for line in trace if shows_all or "EVENT" in line), sep="\n")
        if broken:
            failures += 1
            print(f"seed {seed} breaks: {broken}\n", flush=True)
    seconds = time.process_time() - began
    print(
        f"{len(seeds) - failures:,} of {len(seeds):,} nights hold, in {seconds:.0f} s of CPU time"
    )
    return failures


def main():
    parser = argparse.ArgumentParser("python -m tests.nights", description=__doc__)
    parser.add_argument("first", type=int, help="a seed; alone, its whole night is shown")
    parser.add_argument("end", type=int, nargs="?", help="the seed after the last one")
    options = parser.parse_args()
    seeds = range(options.first, options.end or options.first + 1)
    return int(run_nights(seeds, shows_all=options.end is None) > 0)


if __name__ == "__main__":
    raise SystemExit(main())

"""Checks drawn data-parallel runs, and prints the case of each that fails."""

import argparse
import os
import pprint
import time
import traceback

from tests.distributed.drawn_replicas.cases import draw_case
from tests.distributed.drawn_replicas.checks import check_seed
from tests.distributed.pool import Pool, WorkerError


def main():
    parser = argparse.ArgumentParser(
        "python -m tests.distributed.drawn_replicas", description=__doc__
    )
    parser.add_argument("first", type=int, help="a seed; alone, its case is shown")
    parser.add_argument("end", type=int, nargs="?", help="the seed after the last one")
    options = parser.parse_args()
    if options.end is None:
        pprint.pp(draw_case(options.first))
    seeds = range(options.first, options.end or options.first + 1)
    os.environ["OMP_NUM_THREADS"] = "1"
    failures = 0
    with Pool() as pool:
        for seed in seeds:
            began = time.monotonic()
            try:
                check_seed(pool, seed)
            except (AssertionError, WorkerError) as error:
                failures += 1
                print(f"seed {seed} fails:", *traceback.format_exception_only(error), flush=True)
            else:
                print(f"seed {seed} holds, in {time.monotonic() - began:.1f} s", flush=True)
    print(f"{len(seeds) - failures:,} of {len(seeds):,} runs hold")
    return int(failures > 0)


if __name__ == "__main__":
    raise SystemExit(main())

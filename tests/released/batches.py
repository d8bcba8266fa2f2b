"""Writes a digest of the samples of each step with which the stored runs of ``NEWEST`` complete.

Run it after ``store.py``, with the same code: ``python -m tests.released.batches``.
"""

import json
import os
import tempfile
from pathlib import Path

from tests.distributed.pool import Pool
from tests.released import store, tap
from tests.released.test_runs import ARCHIVES, BATCHES, LOSSES, NEWEST, ROUNDING, measure_distance


def main():
    batches = {}
    with tempfile.TemporaryDirectory() as name, Pool() as pool:
        os.environ["THINWIRE_CACHE"] = name
        for case in LOSSES[NEWEST]:
            folder = Path(name, case)
            store.unpack(ARCHIVES[NEWEST], folder, case)
            resumed = tap.resume(pool, folder, case)
            distance = measure_distance(resumed.losses, LOSSES[NEWEST][case])
            assert distance <= ROUNDING, f"{case} ends {distance} from the release's losses"
            batches[case] = " ".join(resumed.batches)
    BATCHES.write_text(json.dumps(batches, indent=1) + "\n")


if __name__ == "__main__":
    main()

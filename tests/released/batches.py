"""Writes a digest of the samples of each step with which the stored runs of a release complete.

Run it after ``store.py``, with the same code: ``python -m tests.released.batches RELEASE``. The
digests of the releases before 3d215059 were written by 3d215059. They are those of the releases
too, since it reached all their losses within 1e-5, and a single other batch would not have.
"""

import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

from tests.distributed.pool import Pool
from tests.released import tap
from tests.released.test_runs import ARCHIVES, BATCHES, LOSSES, MIGRATED, ROUNDING, measure_distance


def main(release):
    batches = {}
    with tempfile.TemporaryDirectory() as name, Pool() as pool:
        os.environ["THINWIRE_CACHE"] = name
        for case in LOSSES[release]:
            if f"{release}-{case}" in MIGRATED:
                continue
            folder = Path(name, case)
            shutil.unpack_archive(ARCHIVES[release], folder)
            resumed = tap.resume(pool, folder, case)
            distance = measure_distance(resumed.losses, LOSSES[release][case])
            assert distance <= ROUNDING, f"{case} ends {distance} from the release's losses"
            batches[case] = " ".join(resumed.batches)
    (BATCHES / f"{release}.json").write_text(json.dumps(batches, indent=1) + "\n")


if __name__ == "__main__":
    main(sys.argv[1])

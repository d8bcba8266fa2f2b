"""With this folder on PYTHONPATH, a story's tap also reaches the workers that are no forks."""

import runpy
import sys
from pathlib import Path

# This file hides the one that installs the simulated GPU.
runpy.run_path(str(Path(__file__).parents[2] / "fake_gpu" / "sitecustomize.py"))

if "thinwire" in sys.orig_argv[:4]:  # as in python -m thinwire
    from tests.stories import taps

    taps.install_in_worker()

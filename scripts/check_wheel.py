"""Fails unless the installed thinwire has kernels that load and give the reference bytes.

A build that fails can leave a wheel without kernels, and ``thinwire selftest`` alone accepts that.
"""

import sys

from thinwire.app.cli import main
from thinwire.native import library

if __name__ == "__main__":
    if reason := library.why_missing():
        sys.exit(f"error: this wheel has no working kernels ({reason})")
    sys.exit(main(["selftest"]))

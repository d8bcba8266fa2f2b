"""The build backend: scikit-build-core, with a record of the commit in each wheel and sdist.

CMake can't write that record, since an installation without a compiler does not run it.
"""

import contextlib
import json
import runpy
from collections.abc import Iterator
from pathlib import Path

from scikit_build_core import build
from scikit_build_core.build import *  # noqa: F403  the other hooks of PEP 517 and PEP 660

_PACKAGE = Path("src/thinwire").absolute()  # Hooks run in the root of the source.


@contextlib.contextmanager
def _record_commit() -> Iterator[None]:
    """Have the commit of a clone in its package, for as long as the build takes."""
    module = runpy.run_path(str(_PACKAGE / "utils/installation.py"))
    record = _PACKAGE / module["RECORD"]
    installation = module["identify"](_PACKAGE)
    with contextlib.ExitStack() as cleanup:
        if Path(".git").exists():  # An sdist has its record already.
            with contextlib.suppress(OSError):  # A clone that is read-only is built without one.
                record.write_text(json.dumps(installation), encoding="utf-8")
                cleanup.callback(record.unlink, missing_ok=True)
        yield


build_wheel = _record_commit()(build.build_wheel)
build_sdist = _record_commit()(build.build_sdist)

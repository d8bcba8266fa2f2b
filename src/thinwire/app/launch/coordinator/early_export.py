"""Exports the adapter of a run whose steps are done, while its ranks and its links still work."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from thinwire.app.launch.local import processes
from thinwire.app.launch.protocol.conversation import TICK_S
from thinwire.app.runs import inference_settings
from thinwire.app.runs.new_folder import discard_temporary


async def export_adapter(folder: Path, step: int, out: Path) -> bool:
    """Return whether the adapter of ``step`` has been written to ``out``.

    A failure is not shown, since the end of the run tries again, and explains its own.
    """
    try:
        with processes.run_beside(write_adapter, str(folder), str(step), str(out)) as process:
            while process.poll() is None:
                await asyncio.sleep(TICK_S)
    finally:
        discard_temporary(out)
    return process.returncode == 0


def write_adapter(folder: str, step: str, out: str) -> int:
    """Do the work of ``export_adapter`` in this process, and return the exit code."""
    from thinwire.app.export.export import export_run

    config = inference_settings.load_to_evaluate(Path(folder), {"push": None})
    return export_run(config, Path(folder), "adapter", Path(out), step=int(step))


if __name__ == "__main__":
    sys.exit(write_adapter(*sys.argv[1:]))

"""Measures the space that the machines of a run have for references."""

from __future__ import annotations

import math
from pathlib import Path

from thinwire import ranks
from thinwire.app.config.config import Config
from thinwire.app.planning.estimate import storage
from thinwire.app.planning.estimate.cache_room import FreeSpace
from thinwire.app.planning.estimate.disk import measure_model_files
from thinwire.app.planning.measure.link import is_measurement_list
from thinwire.app.tasks.base import Model
from thinwire.utils.errors import LinkError
from thinwire.utils.ram import available_memory

_UNLIMITED = 2.0**62  # bytes, in place of infinity, which is no measurement
_STORED_BYTES = 2  # of a weight in the files of most models


def measure_free_space(config: Config, model: Model, folder: Path, saved: int = 0) -> FreeSpace:
    """Return the space on this machine, whose shards are in ``folder`` and take ``saved`` bytes."""
    download = 0
    if config.model.path is not None:
        files = measure_model_files(config.model.source)
        download = _STORED_BYTES * model.num_parameters if files is None else files.lacking
    ram = storage.RAM_SHARE * (available_memory() or math.inf)
    disk = storage.free_disk_bytes(folder.absolute()) + saved
    return FreeSpace.from_settings(config, ram, disk=disk, download=download)


def gather_spaces(space: FreeSpace) -> list[FreeSpace]:
    """Return the space of each rank, given that of this one (collective)."""
    gathered = ranks.gather_json([min(float(nbytes), _UNLIMITED) for nbytes in space])
    for sizes in gathered:
        if not is_measurement_list(sizes, len(space)):
            raise LinkError(f"a machine has sent an invalid size of its disk: {sizes!r:.80}")
    return [FreeSpace(*sizes) for sizes in gathered]

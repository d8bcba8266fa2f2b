"""Estimates the time, the memory and the disk space with which a run encodes its images."""

from __future__ import annotations

from typing import Any

import torch

from thinwire.app.planning.arrange.fitting import SizedRun
from thinwire.app.planning.arrange.sites import Site
from thinwire.app.planning.estimate.card_times import count_forward_operations
from thinwire.app.tasks.image_set import ImageSet
from thinwire.app.tasks.pretrained.image_chats.store import choose_tower_dtype, count_row_bytes

_PIXELS_PER_S = 40e6  # that one core decodes and resizes


def estimate_encoding(fit: SizedRun, images: ImageSet, site: Site) -> dict[str, Any]:
    """Return the costs of encoding all images on a device, as JSON values.

    The tower is taken to multiply as fast as the blocks of the language model do.
    """
    table = images.table
    seconds = sum(timing.sample[0] for timing in site.times) / site.speed
    operations = sum(table.get_layout(image).operations for image in range(len(table)))
    seconds *= operations / count_forward_operations(fit)
    seconds += sum(file.width * file.height for file in images.files) / _PIXELS_PER_S
    dtype = getattr(torch, choose_tower_dtype(fit.config, site.fastest))
    values = table.interface.parameters + max(layout.activations for layout in table.layouts)
    return {
        "count": len(table),
        "tokens": table.num_tokens,
        "hours": seconds / 3600,
        "memory_bytes": values * dtype.itemsize,
        "disk_bytes": count_row_bytes(fit.config, table, range(len(table))),
    }

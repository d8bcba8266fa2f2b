"""The table of the formats in which frozen weights are quantized; it needs no torch."""

from __future__ import annotations

from typing import NamedTuple

# Columns with the largest weights meet activations thousands of times the usual ones. Rounding them
# too triples what SmolLM2-360M diverges by in int8.
COLUMNS_AN_OUTLIER = 320


class Format(NamedTuple):
    """Codes of ``width`` bits, of which a ``group`` shares a scale."""

    width: int
    group: int

    @property
    def bits(self) -> float:
        """The bits of a weight, with its share of the scales and of the columns in 16 bits."""
        return self.width + 16 / self.group + 16 / COLUMNS_AN_OUTLIER


#: The formats that ``--model.dtype`` takes, from the finest to the smallest.
FORMATS = {
    "int8": Format(8, 64),
    "int6": Format(6, 32),
    "int5": Format(5, 32),
    "nf4": Format(4, 32),
}
#: Only experts that are published in this format are held in it, beside any of the others.
MXFP4 = "mxfp4"

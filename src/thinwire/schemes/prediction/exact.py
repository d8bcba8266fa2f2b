"""Arithmetic with the same result on all machines: integers in floats, and powers of two.

A sum of floats depends on its order, which differs between devices. A sum of products of integers
below 2^7 does not, as long as it stays below 2^24, where float32 holds every integer: a matrix
product is then exact in any order, even if its factors are first rounded to bfloat16 or TF32.
Scales are powers of two, which multiply exactly.
"""

from __future__ import annotations

import dataclasses
import functools

import torch
from torch import Tensor

from thinwire.native.expect import centre, exponents_for, power_of_two

_MOST, _MOST_POWER = 127, 100
#: The number of products of two integers up to 127 whose sum stays below 2^24.
_BLOCK = (1 << 24) // _MOST**2


def on_grid(x: Tensor) -> tuple[Tensor, Tensor]:
    """Quantize vectors ``x`` [n, d] float32 to integers from -127 to 127, float32 [n, d], with one
    power of two as the scale of each, float32 [n]."""
    return centre([], [], x)


@dataclasses.dataclass(frozen=True)
class Map:
    """A quantized linear map, with which both ends of a link predict one tensor from another.

    Its matrix is ``codes``, int8 [inputs, outputs], times 2 to the power of ``exponents``, int8
    [outputs].
    """

    codes: Tensor
    exponents: Tensor

    @staticmethod
    def nbytes(inputs: int, outputs: int) -> int:
        """Return the size of ``payload``."""
        return outputs * (1 + inputs)

    @property
    def payload(self) -> Tensor:
        """The exponents, then the codes row by row, as uint8."""
        return torch.cat([self.exponents, self.codes.flatten()]).view(torch.uint8)

    @classmethod
    def parse(cls, payload: Tensor, inputs: int, outputs: int) -> Map:
        """Parse a ``payload``; raises ValueError if it is not a map of this size."""
        if payload.numel() != cls.nbytes(inputs, outputs):
            raise ValueError(f"{payload.numel()} bytes cannot hold a map of {inputs} to {outputs}")
        exponents, codes = payload.view(torch.int8).clone().split([outputs, inputs * outputs])
        too_large = exponents.to(torch.int32).abs() > _MOST_POWER
        if bool(too_large.any()) or bool((codes < -_MOST).any()):
            raise ValueError("a map with invalid coefficients")
        return cls(codes.view(inputs, outputs), exponents)

    @classmethod
    def of(cls, weights: Tensor) -> Map:
        """Quantize ``weights`` [inputs, outputs]."""
        columns = weights.detach().to(torch.float32).T.contiguous()
        codes, _ = on_grid(columns)
        exponents = exponents_for(columns.abs().amax(1))
        return cls(codes.T.contiguous().to(torch.int8), exponents.to(torch.int8))

    @functools.cached_property
    def _factors(self) -> tuple[Tensor, Tensor]:
        """The codes and the powers of two, as float32."""
        return self.codes.to(torch.float32), power_of_two(self.exponents.to(torch.int32))

    def add_to(self, y: Tensor, codes: Tensor, scales: Tensor) -> None:
        """Add the images of ``codes`` times ``scales``, as from ``on_grid``, to ``y`` float32 [n,
        outputs].

        Exact before the final sum, apart from one rounding if there are more than 1,040 inputs.
        """
        weights, powers = self._factors
        total = codes[:, :_BLOCK] @ weights[:_BLOCK]
        if len(weights) > _BLOCK:
            total64 = total.double()
            for start in range(_BLOCK, len(weights), _BLOCK):
                total64 += codes[:, start : start + _BLOCK] @ weights[start : start + _BLOCK]
            total = total64.to(torch.float32)
        y.add_(total * scales[:, None] * powers)

    def __call__(self, codes: Tensor, scales: Tensor) -> Tensor:
        """Return the images of ``codes`` times ``scales``, float32 [n, outputs]."""
        y = codes.new_zeros(len(codes), self.codes.shape[1])
        self.add_to(y, codes, scales)
        return y

"""The eager twin of top-k, which its kernels must match bit for bit.

Of a row of n values the k with the largest magnitudes are kept; the first among equal magnitudes. A
row is encoded as

    values     the kept ones in order of position, coded by another codec or uncompressed
    positions  a bitmask, or a Golomb code of the gaps between kept values

Bitmask: bit i % 8 of byte i // 8 is set if value i is kept.

Golomb code (S. W. Golomb, "Run-length encodings", 1966) with modulus M = 2**b or 3 * 2**b: the
remainder of a gap modulo M is t * 2**b + low. First come the t, if M has the factor 3, in base 3,
five in a byte, the first lowest; then one string of bits, lowest first, padded with zeros to a
byte: every low, b bits each; then for each gap its quotient in zeros, and a one. The string ends
with its k-th one, so its length need not be sent. The bitmask is used unless the Golomb code is
shorter even in the worst case: n, k and M decide, so the choice need not be sent either.

Random positions take at most 1.9 % more than their entropy at any share below a quarter.
"""

from __future__ import annotations

import dataclasses
import functools
from fractions import Fraction

import torch
from torch import Tensor

from thinwire.native.tensors import DTYPES as DTYPES

_INFINITY = 0x7F800000
#: (smallest share kept, in 1/1024; modulus): from where each is the best for geometric gaps.
_DENSE = ((256, 0), (241, 2), (186, 3), (128, 4), (98, 6), (66, 8), (50, 12))


@dataclasses.dataclass(frozen=True)
class Rows:
    """Rows to be coded: of sizes[r] values kept[r] are kept, and coded in widths[r] bytes.

    All three are int64 on the CPU; kept is at least 1 if there is a value. ``above``, for a single
    row: the magnitude that exactly ``kept`` values exceed, if it is known, 0-dim float32.
    """

    sizes: Tensor
    kept: Tensor
    widths: Tensor
    modulus: int
    above: Tensor | None = None

    def each(self) -> list[tuple[int, int, int]]:
        """Return (size, kept, width) of each row."""
        lists = self.sizes.tolist(), self.kept.tolist(), self.widths.tolist()
        return list(zip(*lists, strict=True))


@functools.cache
def modulus(share: Fraction) -> int:
    """Return the modulus of the Golomb code if ``share`` of the values is kept; 0: bitmasks
    only."""
    for least, best in _DENSE:
        if share * 1024 >= least:
            return best
    m = 16
    while share * m * 1024 < 490:
        m *= 2
    return m


def golomb_used(n: int, k: int, m: int) -> bool:
    """Return whether the positions of k of n values use a Golomb code with modulus m."""
    return m > 0 and n > 0 and _golomb_max_nbytes(n, k, m) < -(-n // 8)


def positions_max_nbytes(n: int, k: int, m: int) -> int:
    """Return the most bytes that the positions of k of n values take."""
    return _golomb_max_nbytes(n, k, m) if golomb_used(n, k, m) else -(-n // 8)


def positions_min_nbytes(n: int, k: int, m: int) -> int:
    """Return the fewest bytes that they take, which is without gaps."""
    return _golomb_nbytes(k, m, 0) if golomb_used(n, k, m) else -(-n // 8)


def encode(x: Tensor, rows: Rows, out: Tensor, values: Tensor | None) -> Tensor | None:
    """Encode ``x`` [rows, n] of a dtype in DTYPES into ``out`` 1-D uint8.

    The kept values go to ``values`` [rows, at least the most kept] of x's dtype, and their places
    in ``out`` are left for put_values; if that is None, they are written to ``out`` as they are.
    Returns where each row of ``out`` begins and the last ends, int64 [rows + 1]; None, with ``out``
    undefined, if a value is not finite.
    """
    starts = [0]
    for r, (n, k, width) in enumerate(rows.each()):
        start = starts[-1]
        if n == 0:
            starts.append(start + width)
            continue
        key = x[r, :n].to(torch.float32).view(torch.int32) & 0x7FFFFFFF
        if bool((key >= _INFINITY).any()):
            return None
        if rows.above is None:
            index = _select(key, k)
        else:
            index = torch.nonzero(x[r, :n].to(torch.float32).abs() > rows.above).flatten()
        if values is None:
            out[start : start + width] = x[r, index].view(torch.uint8)
        else:
            values[r, :k] = x[r, index]
        coded = _code(index, n, rows.modulus)
        end = start + width + coded.numel()
        out[start + width : end] = coded
        starts.append(end)
    return torch.tensor(starts, dtype=torch.int64)


def put_values(rows: Rows, coded: Tensor, starts: Tensor, out: Tensor) -> None:
    """Write ``coded``, the rows' coded values end to end, to the rows at ``starts``."""
    offset = 0
    for (_, _, width), start in zip(rows.each(), starts.tolist(), strict=False):
        out[start : start + width] = coded[offset : offset + width]
        offset += width


def take_values(rows: Rows, payload: Tensor) -> Tensor | None:
    """Return the rows' coded values, the reverse of put_values; None if ``payload`` is invalid."""
    parsed = _walk(rows, payload)
    if parsed is None:
        return None
    parts = [payload[start : start + width] for start, _, width, _ in parsed]
    return torch.cat(parts) if parts else payload[:0]


def decode(rows: Rows, payload: Tensor, values: Tensor | None, y: Tensor) -> bool:
    """Decode ``payload`` into ``y`` [rows, n] of a dtype in DTYPES, zeros where nothing was kept.

    Kept values come from ``values`` [rows, most kept] of y's dtype or, if that is None, from the
    payload. Returns False, with ``y`` undefined, if the payload is not exactly such rows, or a kept
    value is not finite.
    """
    parsed = _walk(rows, payload)
    if parsed is None:
        return False
    y.zero_()
    for r, (start, k, width, index) in enumerate(parsed):
        if values is None:
            if width != k * y.itemsize:
                return False
            kept = payload[start : start + width].clone().view(y.dtype)
        else:
            kept = values[r, :k]
        if not bool(torch.isfinite(kept).all()):
            return False
        y[r, index] = kept
    return True


def _select(key: Tensor, k: int) -> Tensor:
    """Return the positions, ascending, of the k largest of ``key``; the first among equal ones."""
    threshold = key.kthvalue(key.numel() - k + 1).values
    above, equal = key > threshold, key == threshold
    first = torch.cumsum(equal, 0) <= k - above.sum()
    return torch.nonzero(above | (equal & first)).flatten()


def _split_modulus(m: int) -> tuple[int, bool]:
    """Return (b, whether there is a factor 3)."""
    ternary = m % 3 == 0
    return (m // 3 if ternary else m).bit_length() - 1, ternary


def _golomb_max_nbytes(n: int, k: int, m: int) -> int:
    return _golomb_nbytes(k, m, (n - k) // m)


def _golomb_nbytes(k: int, m: int, quotients: int) -> int:
    """Return the bytes of k gaps whose quotients add up to ``quotients``."""
    bits, ternary = _split_modulus(m)
    return (-(-k // 5) if ternary else 0) + -(-(k * bits + k + quotients) // 8)


def _code(index: Tensor, n: int, m: int) -> Tensor:
    """Encode ascending positions below n as bytes."""
    k = index.numel()
    if not golomb_used(n, k, m):
        mask = torch.zeros(n, dtype=torch.uint8, device=index.device)
        mask[index] = 1
        return _pack(mask)
    bits, ternary = _split_modulus(m)
    gap = torch.diff(index, prepend=index.new_tensor([-1])) - 1
    quotient, remainder = gap // m, gap % m
    end = torch.cumsum(quotient + 1, 0)
    unary = torch.zeros(int(end[-1]), dtype=torch.uint8, device=index.device)
    unary[end - 1] = 1
    coded = _pack(torch.cat([_fields(remainder, bits), unary]))
    if not ternary:
        return coded
    digits = torch.nn.functional.pad(remainder >> bits, (0, -k % 5)).view(-1, 5)
    powers = index.new_tensor([1, 3, 9, 27, 81])
    return torch.cat([(digits * powers).sum(1).to(torch.uint8), coded])


def _walk(rows: Rows, payload: Tensor) -> list[tuple[int, int, int, Tensor]] | None:
    """Return (first byte, values kept, their bytes, positions) of each row; None if invalid."""
    parsed, offset = [], 0
    for n, k, width in rows.each():
        decoded = _decode_positions(payload[offset + width :], n, k, rows.modulus)
        if decoded is None:
            return None
        index, size = decoded
        parsed.append((offset, k, width, index))
        offset += width + size
    return parsed if offset == payload.numel() else None


def _decode_positions(coded: Tensor, n: int, k: int, m: int) -> tuple[Tensor, int] | None:
    """Return the k positions at the start of ``coded``, and the bytes that they take."""
    size = min(positions_max_nbytes(n, k, m), coded.numel())
    if not golomb_used(n, k, m):
        if size < -(-n // 8):
            return None
        index = torch.nonzero(_unpack(coded[:size])).flatten()
        fits = index.numel() == k and (k == 0 or int(index[-1]) < n)
        return (index, size) if fits else None
    bits, ternary = _split_modulus(m)
    head = -(-k // 5) if ternary else 0
    string = _unpack(coded[head:size])
    set_bits = torch.nonzero(string[k * bits :]).flatten()[: k + 1]
    if set_bits.numel() < k or int(set_bits[k - 1]) >= k + (n - k) // m:
        return None
    size = head + -(-(k * bits + int(set_bits[k - 1]) + 1) // 8)
    if set_bits.numel() > k and int(set_bits[k]) + k * bits < 8 * (size - head):
        return None  # bits that nothing should have set
    quotient = torch.diff(set_bits[:k], prepend=set_bits.new_tensor([-1])) - 1
    fields = string[: k * bits].view(k, bits).to(torch.int64)
    remainder = (fields << torch.arange(bits, device=coded.device)).sum(1)
    if ternary:
        digits = _digits(coded[:head], k)
        if digits is None:
            return None
        remainder += digits << bits
    index = torch.cumsum(quotient * m + remainder + 1, 0) - 1
    return (index, size) if int(index[-1]) < n else None


def _digits(coded: Tensor, k: int) -> Tensor | None:
    """Return k digits in base 3, five in a byte; None if a byte has more."""
    left = coded.to(torch.int64)
    columns = []
    for _ in range(5):
        columns.append(left % 3)
        left = left // 3
    digits = torch.stack(columns, 1).flatten()
    return None if bool(left.any()) or bool(digits[k:].any()) else digits[:k]


def _fields(values: Tensor, bits: int) -> Tensor:
    """Return the lowest ``bits`` bits of each value, end to end, lowest first."""
    shifts = torch.arange(bits, device=values.device)
    return ((values[:, None] >> shifts) & 1).to(torch.uint8).flatten()


def _pack(bits: Tensor) -> Tensor:
    """Pack zeros and ones into bytes, lowest bit first."""
    padded = torch.nn.functional.pad(bits, (0, -bits.numel() % 8)).view(-1, 8)
    shifts = torch.arange(8, dtype=torch.uint8, device=bits.device)
    return (padded << shifts).sum(1).to(torch.uint8)


def _unpack(coded: Tensor) -> Tensor:
    """Unpack all bits of ``coded``."""
    shifts = torch.arange(8, dtype=torch.uint8, device=coded.device)
    return ((coded[:, None] >> shifts) & 1).flatten()

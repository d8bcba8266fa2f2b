# mypy: allow-untyped-defs, allow-incomplete-defs, allow-untyped-calls, allow-untyped-decorators
# mypy: disable-error-code="import-untyped, import-not-found"
"""The GPU programs that widen quantized weights, or multiply a few tokens with their codes.

A thread holds a piece of 8 neighbouring values in each of ROWS rows, so a warp reads and writes
consecutive bytes. A row has ``groups`` groups of GROUP codes of BITS bits. The matrices are those
of a stack that ``chosen`` names if ``is_stack``, and else there is one.

bfloat16 is converted with integers, which sm_75 and Triton's interpreter compute as newer cards do.
"""

import triton
import triton.language as tl

from thinwire.native.triton_integer import bf16_bits, bits_of, float_of

_MANTISSA = tl.constexpr(0x007FFFFF)
_ONE = tl.constexpr(0x3F800000)
#: No value or alignment of these gets a program of its own, so a trial covers all later launches.
_GENERAL = ["codes", "scales", "columns", "outliers", "chosen", "addend"]
_GENERAL += ["outputs", "groups", "outlier_count", "is_stack", "has_addend", "tokens"]


@triton.jit
def _load(pointer, mask):
    """Load floats as float32, 0 where masked."""
    if pointer.dtype.element_ty == tl.bfloat16:
        bits = tl.load(pointer.to(tl.pointer_type(tl.int16)), mask, other=0)
        values = float_of(bits.to(tl.int32) << 16)
    else:
        values = tl.load(pointer, mask, other=0).to(tl.float32)
    return values


@triton.jit
def _store(pointer, values, mask):
    if pointer.dtype.element_ty == tl.bfloat16:
        bits = tl.where(values == values, bf16_bits(values), 0x7FC0)  # A NaN stays one.
        tl.store(pointer.to(tl.pointer_type(tl.int16)), bits.to(tl.int16), mask)
    else:
        tl.store(pointer, values.to(pointer.dtype.element_ty), mask)


@triton.jit
def _load_int8(words, quad, mask, BITS: tl.constexpr):
    """Load the values ``4 * quad`` and the next three of a group, as the bytes of an int32."""
    if BITS == 8:
        word = tl.load(words + quad, mask, other=0)
    else:  # native/nibbles.py describes the two planes.
        EXTRA: tl.constexpr = BITS - 4
        high = tl.load(words + quad % 4, mask, other=0) >> (quad // 4 * 4)
        rest = tl.load(words + 4 + quad % EXTRA, mask, other=0) >> (quad // EXTRA * EXTRA)
        rest &= 0x01010101 * ((1 << EXTRA) - 1)
        word = (high & 0x0F0F0F0F) << 4 | rest << (4 - EXTRA)
    return word


@triton.jit
def _unpack(first, second, levels, BITS: tl.constexpr, START: tl.constexpr, STEP: tl.constexpr):
    """Return the levels ``[START::STEP]`` of each piece. Interleaving keeps them in its thread."""
    if STEP < 8:
        even = _unpack(first, second, levels, BITS, START, 2 * STEP)
        odd = _unpack(first, second, levels, BITS, START + STEP, 2 * STEP)
        values = tl.interleave(even, odd)
    elif BITS == 4:  # The first value of a byte is in its high half.
        values = tl.load(levels + ((first >> 4 * (START ^ 1)) & 15))
    else:
        word = first if START < 4 else second
        values = ((word << (24 - START % 4 * 8)) >> 24).to(tl.float32)
    return values


@triton.jit
def _load_pieces(
    codes, scales, levels, row, piece, groups, BITS: tl.constexpr, GROUP: tl.constexpr
):
    """Return the levels [rows, pieces, 8] and scales [rows, pieces]; beyond a row, scales are 0."""
    PIECES: tl.constexpr = GROUP // 8
    first_group = row[:, None] * groups
    group = piece[None, :] // PIECES
    place = piece[None, :] % PIECES
    mask = group < groups
    words = codes.to(tl.pointer_type(tl.int32)) + first_group * (GROUP * BITS // 32)
    if BITS == 4:
        first = tl.load(words + piece[None, :], mask, other=0)
        second = first
    else:
        words += group * (GROUP * BITS // 32)
        first = _load_int8(words, 2 * place, mask, BITS)
        second = _load_int8(words, 2 * place + 1, mask, BITS)
    if scales.dtype.element_ty == tl.uint8:  # MXFP4 has only exponents.
        scale = float_of(tl.load(scales + first_group + group, mask, other=0).to(tl.int32) << 23)
    else:
        scale = _load(scales + first_group + group, mask)
    values = _unpack(first, second, levels, BITS, 0, 1)
    return tl.reshape(values, (row.shape[0], piece.shape[0], 8)), scale


@triton.jit
def _find_rows(chosen, is_stack, index, block, outputs, ROWS: tl.constexpr):
    """Return a program's matrix, its rows in the stack, and those of the result, all as int64.

    The last block repeats the last row, so that only its stores need a mask.
    """
    matrix = tl.load(chosen + index, is_stack != 0, other=0).to(tl.int64)
    output = block * ROWS + tl.arange(0, ROWS)
    row = matrix * outputs + tl.minimum(output, outputs - 1)
    return matrix, row, index.to(tl.int64) * outputs + output, output < outputs


@triton.jit(do_not_specialize=_GENERAL)
def widen_weights(
    codes,
    scales,
    columns,
    outliers,
    levels,
    chosen,
    out,
    outputs,
    groups,
    outlier_count,
    is_stack,
    BITS: tl.constexpr,
    GROUP: tl.constexpr,
    ROWS: tl.constexpr,
    WIDTH: tl.constexpr,
):
    """Write a tile of ROWS by WIDTH values of ``out`` [matrices, outputs, groups * GROUP]."""
    inputs = groups * GROUP
    tiles = tl.cdiv(inputs, WIDTH)
    blocks = tl.cdiv(outputs, ROWS)
    tile = tl.program_id(0) % tiles
    block = tl.program_id(0) // tiles % blocks
    index = tl.program_id(0) // tiles // blocks
    matrix, row, target, is_row = _find_rows(chosen, is_stack, index, block, outputs, ROWS)
    piece = tile * (WIDTH // 8) + tl.arange(0, WIDTH // 8)
    values, scale = _load_pieces(codes, scales, levels, row, piece, groups, BITS, GROUP)
    if BITS == 4 and out.dtype.element_ty == tl.float16:
        # Plain torch rounds before it applies the exponent, which shows in subnormal values.
        mantissa = float_of(bits_of(scale) & _MANTISSA | _ONE)
        values = (values * mantissa[:, :, None]).to(tl.float16).to(tl.float32)
        scale = float_of(bits_of(scale) & ~_MANTISSA)
    values = tl.reshape(values * scale[:, :, None], (ROWS, WIDTH))
    starts = out + target[:, None] * inputs
    column = tile * WIDTH + tl.arange(0, WIDTH)
    _store(starts + column[None, :], values, is_row[:, None] & (column < inputs)[None, :])
    tl.debug_barrier()  # Other threads overwrite the outliers, while the tile is in the cache.
    for start in range(0, outlier_count, WIDTH // 32):
        k = start + tl.arange(0, WIDTH // 32)
        place = tl.load(columns + matrix * outlier_count + k, k < outlier_count, other=-1)
        mask = is_row[:, None] & ((place >= 0) & (place // WIDTH == tile))[None, :]
        exact = _load(outliers + row[:, None] * outlier_count + k[None, :], mask)
        _store(starts + place[None, :], exact, mask)


@triton.jit(do_not_specialize=_GENERAL)
def multiply_codes(
    codes,
    scales,
    columns,
    outliers,
    levels,
    chosen,
    x,
    addend,
    out,
    outputs,
    groups,
    outlier_count,
    is_stack,
    has_addend,
    tokens,
    BITS: tl.constexpr,
    GROUP: tl.constexpr,
    ROWS: tl.constexpr,
    WIDTH: tl.constexpr,
):
    """Write ROWS values of ``out`` [tokens, outputs], for a row of ``x``, which has whole groups.

    The programs that read the same codes are neighbours, so all but one find them in the cache.
    """
    inputs = groups * GROUP
    token = tl.program_id(0) % tokens
    block = tl.program_id(0) // tokens
    matrix, row, target, is_row = _find_rows(chosen, is_stack, token, block, outputs, ROWS)
    # A matrix that has only outliers has no groups.
    x += token.to(tl.int64) * tl.maximum(groups, tl.cdiv(outlier_count, GROUP)) * GROUP
    sums = tl.zeros((ROWS, WIDTH // 8), tl.float32)
    for start in range(0, outlier_count, WIDTH // 8):  # The codes of these columns are zero.
        k = start + tl.arange(0, WIDTH // 8)[None, :]
        mask = k < outlier_count
        place = tl.load(columns + matrix * outlier_count + k, mask, other=0)
        sums += _load(outliers + row[:, None] * outlier_count + k, mask) * _load(x + place, mask)
    for start in range(0, inputs, WIDTH):
        piece = start // 8 + tl.arange(0, WIDTH // 8)
        values, scale = _load_pieces(codes, scales, levels, row, piece, groups, BITS, GROUP)
        column = start + tl.arange(0, WIDTH)
        own = tl.reshape(_load(x + column, column < inputs), (1, WIDTH // 8, 8))
        sums += tl.sum(values * own, 2) * scale
    total = tl.sum(sums, 1)
    if has_addend:
        total += _load(addend + target, is_row)
    _store(out + target, total, is_row)

// Quantizes frozen weights to the bytes of models/weight_encoding.py, which explains the arithmetic.
//
// Some rows at a time are copied as floats, padded to whole groups. Then W groups are encoded together, so that
// what belongs to a whole group, such as its scale, takes one lane of a vector.
#pragma once

#include <algorithm>

#include "level.h"
#include "scratch.h"
#include "simd.h"
#include "weight_types.h"

namespace tw {
namespace TW_NS {
namespace weights {

constexpr float kLeastPeak = 1e-30f;       // It keeps the scale of a group of zeros above zero.
constexpr float kRounder = 12582912.0f;    // 1.5 * 2**23, beside which a float has no fraction
constexpr int64_t kValuesAtOnce = 4096;    // They stay in the first cache.
constexpr int64_t kTransposedRows = 32;    // In a transposed matrix, so many rows share a cache line.
constexpr int64_t kColumnsAhead = 32;      // The processor does not prefetch across such long strides.
constexpr float kPeakOffsets[] = {-1.0f, -0.5f, 0.0f, 0.5f};

// Calls f(E{}) for the element type of `x`.
template <class F>
void with_element(const WideMatrix& x, const F& f) {
  if (x.dtype == TW_BF16) return f(B16{});
  if (x.dtype == TW_F16) return f(H16{});
  f(F32{});
}

template <class E>
const typename E::T* address_of(const WideMatrix& x, int64_t row, int64_t column) {
  return static_cast<const typename E::T*>(x.values) + row * x.output_stride + column * x.input_stride;
}

// The next W values, of which only `left` exist if that is fewer.
template <class E>
TW_INLINE vf load_next(const typename E::T* p, int64_t left) {
  return left >= W ? E::load(p) : load_part<E>(p, static_cast<int>(left));
}

// Magnitudes are compared by their bits, so that a NaN is not lost.
TW_INLINE vi magnitude_bits(vf x) { return bits_of(absolute(x)); }

template <class E>
void measure_along_rows(const WideMatrix& x, int64_t first, int64_t end, float* largest) {
  const int64_t inputs = x.inputs, whole = inputs / W * W;
  for (int64_t row = first; row < end; ++row) {
    const auto* const values = address_of<E>(x, row, 0);
    for (int64_t j = 0; j < whole; j += W) {
      __builtin_prefetch(values + j + 1024);
      store(largest + j, maximum(load<vi>(largest + j), magnitude_bits(E::load(values + j))));
    }
    if (whole == inputs) continue;
    const int left = static_cast<int>(inputs - whole);
    const vi before = bits_of(load_part<F32>(largest + whole, left));
    store_first(largest + whole, float_of(maximum(before, magnitude_bits(load_part<E>(values + whole, left)))), left);
  }
}

template <class E>
void measure_along_columns(const WideMatrix& x, int64_t first, int64_t end, float* largest) {
  for (int64_t column = 0; column < x.inputs; ++column) {
    const auto* const values = address_of<E>(x, 0, column);
    vi most = splat(bits_of(largest[column]));
    for (int64_t row = first; row < end; row += W)
      most = maximum(most, magnitude_bits(load_next<E>(values + row, end - row)));
    largest[column] = reduce(float_of(most), Maximum<vi>{});
  }
}

inline void measure_columns(const WideMatrix& x, int64_t first, int64_t end, float* largest) {
  with_element(x, [&](auto element) {
    using E = decltype(element);
    (x.input_stride == 1 ? measure_along_rows<E> : measure_along_columns<E>)(x, first, end, largest);
  });
}

// Both copy `count` rows from `first` on into `tile`, whose rows have room for `width` floats.
template <class E>
void copy_rows(const WideMatrix& x, int64_t first, int64_t count, int64_t width, float* tile) {
  const int64_t inputs = x.inputs;
  for (int64_t row = 0; row < count; ++row, tile += width) {
    const auto* const values = address_of<E>(x, first + row, 0);
    for (int64_t j = 0; j < inputs; j += W) store(tile + j, load_next<E>(values + j, inputs - j));
  }
}

template <class E>
void copy_transposed_rows(const WideMatrix& x, int64_t first, int64_t count, int64_t width, float* tile) {
  float block[W][kTransposedRows] = {};
  for (int64_t j = 0; j < x.inputs; j += W) {
    for (int64_t k = 0; k < W && j + k < x.inputs; ++k) {
      const auto* const values = address_of<E>(x, first, j + k);
      __builtin_prefetch(values + kColumnsAhead * x.input_stride);
      for (int64_t row = 0; row < count; row += W) store(block[k] + row, load_next<E>(values + row, count - row));
    }
    for (int64_t row = 0; row < count; ++row) {
      TW_UNROLLED for (int k = 0; k < W; ++k) tile[row * width + j + k] = block[k][row];
    }
  }
}

// As in torch, a value beyond the greatest bfloat16 becomes infinite.
TW_INLINE vf round_to_bf16(vf x) { return float_of(B16::rounded(x) & ~0xFFFF); }

// Moves the values of the exact columns from a row into `outliers`, and leaves zeros there and in its padding.
inline void take_outliers(const HeldMatrix& held, float* row, int64_t width, uint16_t* outliers) {
  std::fill(row + held.inputs, row + width, 0.0f);
  for (int64_t k = 0; k < held.column_count; ++k) {
    float& value = row[held.columns[k]];
    outliers[k] = static_cast<uint16_t>(B16::rounded(splat(value))[0] >> 16);
    value = 0.0f;
  }
}

// Folds kCount vectors by halves, which is the order in which the twin adds.
template <int kCount, class Fold>
TW_INLINE vf fold_vectors(vf* v, const Fold& fold) {
  if constexpr (kCount == 1) {
    return v[0];
  } else {
    TW_UNROLLED for (int k = 0; k < kCount / 2; ++k) v[k] = fold(v[k], v[k + kCount / 2]);
    return fold_vectors<kCount / 2>(v, fold);
  }
}

// Lane g of the result is the fold of the kSize values of group g, each of which has passed through `map`.
template <int kSize, class Fold, class Map>
TW_INLINE vf fold_groups(const float* values, const Fold& fold, const Map& map) {
  vf folded[W];
  for (int g = 0; g < W; ++g) {
    vf v[kSize / W];
    TW_UNROLLED for (int k = 0; k < kSize / W; ++k) v[k] = map(load<vf>(values + g * kSize + k * W));
    folded[g] = fold_vectors<kSize / W>(v, fold);
  }
  return fold_all(folded, fold);
}

template <int kSize>
TW_INLINE vf find_largest(const float* values) {
  return greatest(fold_groups<kSize>(values, Greatest{}, [](vf x) { return absolute(x); }), splat(kLeastPeak));
}

// Writes one byte for each value of W groups, which `code` makes of the value divided by its group's step.
template <int kSize, class Code>
TW_INLINE void write_codes(const float* values, vf steps, uint8_t* codes, const Code& code) {
  for (int at = 0; at < W * kSize; at += 4 * W) {
    vi four[4];
    TW_UNROLLED for (int k = 0; k < 4; ++k)
      four[k] = code(load<vf>(values + at + k * W) / splat(steps[(at + k * W) / kSize]));
    store_codes4<false>(codes + at, four);
  }
}

// Each encoder writes the codes of W groups and returns their scales. `importance` has a pointer for each group.

inline vf encode_int8(const float* values, const float* const*, const float*, uint8_t* out) {
  const vf scales = round_to_bf16(find_largest<64>(values) / splat(127.0f));
  write_codes<64>(values, scales, out, [](vf x) { return nearest(clamped(x, 127.0f)) & 0xFF; });
  return scales;
}

inline vf encode_nf4(const float* values, const float* const*, const float* levels, uint8_t* out) {
  vf borders[15];
  for (int k = 0; k < 15; ++k) borders[k] = splat((levels[k + 1] + levels[k]) / 2);
  const vf scales = round_to_bf16(find_largest<32>(values));
  uint8_t codes[32 * W];
  write_codes<32>(values, scales, codes, [&](vf x) {
    vi index{};
#pragma GCC unroll 15
    for (const vf& border : borders) index -= x > border;  // True is -1.
    return index;
  });
  for (int at = 0; at < 32 * W; at += 2 * W) {
    const vi pairs = load_halves(codes + at);
    store_codes(out + at / 2, (pairs << 4 | pairs >> 8) & 0xFF);
  }
  return scales;
}

// Returns the step of each group, as a share of its peak, that has the least weighted error.
template <int kHalf>
TW_INLINE vf search_steps(const float* values, const float* const* importance, vf peaks) {
  constexpr int kVectors = 32 / W, kTrials = sizeof kPeakOffsets / sizeof *kPeakOffsets;
  vf overlaps[kTrials][W], norms[kTrials][W];
  for (int g = 0; g < W; ++g) {
    vf shares[kVectors], counts[kVectors], weighted[kVectors];
    TW_UNROLLED for (int k = 0; k < kVectors; ++k) {
      shares[k] = load<vf>(values + 32 * g + k * W) / splat(peaks[g]);
      counts[k] = load<vf>(importance[g] + k * W);
      weighted[k] = shares[k] * counts[k];
    }
    TW_UNROLLED for (int trial = 0; trial < kTrials; ++trial) {
      vf overlap[kVectors], norm[kVectors];
      TW_UNROLLED for (int k = 0; k < kVectors; ++k) {
        // No share is below -1, and a tie goes to the even -kHalf, so only the upper bound can be passed.
        const vf scaled = least(shares[k] * (kHalf + kPeakOffsets[trial]), splat(kHalf - 1.0f));
        const vf code = scaled + kRounder - kRounder;
        overlap[k] = code * weighted[k];
        norm[k] = code * code * counts[k];
      }
      overlaps[trial][g] = fold_vectors<kVectors>(overlap, Sum{});
      norms[trial][g] = fold_vectors<kVectors>(norm, Sum{});
    }
  }
  vf best_gain{}, best_step = splat(1.0f / kHalf);
  for (int trial = 0; trial < kTrials; ++trial) {
    const vf overlap = fold_all(overlaps[trial], Sum{});
    const vf step = overlap / fold_all(norms[trial], Sum{});
    const vf gain = overlap * step;
    best_step = gain > best_gain ? step : best_step;
    best_gain = gain > best_gain ? gain : best_gain;
  }
  return best_step;
}

// Writes the highest kWidth bits of 32 int8 codes in the two planes that nibbles.py describes.
template <int kWidth>
TW_INLINE void split_planes(const uint8_t* codes, uint8_t* out) {
  typedef uint64_t Two __attribute__((vector_size(16)));
  constexpr uint64_t kLowHalves = 0x0F0F0F0F0F0F0F0F;
  store(out, (load<Two>(codes) >> 4 & kLowHalves) | (load<Two>(codes + 16) & ~kLowHalves));
  uint64_t rest = 0;
  TW_UNROLLED for (int k = 0; k < 4; ++k) rest |= (load<uint64_t>(codes + 8 * k) & kLowHalves) >> (8 - kWidth) << 2 * k;
  if constexpr (kWidth == 6)
    store(out + 16, rest);
  else
    store(out + 16, static_cast<uint32_t>(rest | rest >> 31));  // The upper four bytes have the odd fields.
}

template <int kWidth>
vf encode_planes(const float* values, const float* const* importance, const float*, uint8_t* out) {
  constexpr int kHalf = 1 << (kWidth - 1), kUnit = 128 / kHalf;
  const auto unchanged = [](vf x) { return x; };
  const vf highest = greatest(fold_groups<32>(values, Greatest{}, unchanged), splat(kLeastPeak));
  const vf lowest = fold_groups<32>(values, Least{}, unchanged);
  const vf peaks = -(highest < -lowest ? lowest : highest);
  const vf steps = round_to_bf16(search_steps<kHalf>(values, importance, peaks) * peaks);
  uint8_t codes[32 * W];
  write_codes<32>(values, steps, codes, [](vf x) {
    return nearest(least(greatest(x, splat(-1.0f * kHalf)), splat(kHalf - 1.0f))) * kUnit & 0xFF;
  });
  for (int g = 0; g < W; ++g) split_planes<kWidth>(codes + 32 * g, out + 4 * kWidth * g);
  return steps / splat(1.0f * kUnit);
}

// Encodes the `count` rows of `tile` as the rows from `first` on. The tile has room for W groups more.
inline void encode_tile(float* tile, const float* importance, const HeldMatrix& held, int64_t first, int64_t count,
                        int64_t width) {
  constexpr decltype(&encode_int8) kEncoders[] = {encode_int8, encode_planes<6>, encode_planes<5>, encode_nf4};
  const int64_t size = group_size(held.format), bytes = group_bytes(held.format);
  const int64_t groups = count * width / size, before = first * width / size;
  std::fill_n(tile + count * width, W * size, 0.0f);
  int64_t column = 0;
  for (int64_t g = 0; g < groups; g += W) {
    const float* importances[W];
    for (const float*& start : importances) {
      start = importance + column;
      column = column + size == width ? 0 : column + size;
    }
    uint8_t* const out = held.codes + (before + g) * bytes;
    uint8_t last[64 * W];  // Fewer than W groups must not overwrite those that follow.
    const int live = static_cast<int>(std::min<int64_t>(W, groups - g));
    const vf scales = kEncoders[held.format](tile + g * size, importances, held.levels, live == W ? out : last);
    if (live < W) std::memcpy(out, last, live * bytes);
    store_first_halves(static_cast<uint16_t*>(held.scales) + before + g, shift_right(bits_of(scales), 16), live);
  }
}

inline void quantize(const WideMatrix& x, const float* importance, const HeldMatrix& held, int64_t first, int64_t end) {
  const int64_t size = group_size(held.format), width = (x.inputs + size - 1) / size * size;
  const bool is_transposed = x.input_stride != 1;
  const int64_t at_once = is_transposed ? kTransposedRows : (kValuesAtOnce + width - 1) / width;
  float* const tile = static_cast<float*>(scratch(kValueSlot, 4 * (at_once * width + W * size)));
  for (; first < end; first += at_once) {
    const int64_t count = std::min(at_once, end - first);
    with_element(x, [&](auto element) {
      using E = decltype(element);
      (is_transposed ? copy_transposed_rows<E> : copy_rows<E>)(x, first, count, width, tile);
    });
    for (int64_t row = 0; row < count; ++row)
      take_outliers(held, tile + row * width, width, held.outliers + (first + row) * held.column_count);
    encode_tile(tile, importance, held, first, count, width);
  }
}

}  // namespace weights
}  // namespace TW_NS
}  // namespace tw

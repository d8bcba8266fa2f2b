// Multiplies a few tokens with a matrix whose codes are widened in registers. It needs AVX2.
//
// Only generation uses it, so it may fuse and reorder arithmetic, unlike the other kernels. Its vectors have eight
// lanes at every level, and a token's result depends neither on the level, nor on the threads or the other tokens.
#pragma once

#include <algorithm>

#include "scratch.h"
#include "simd.h"
#include "weight_types.h"

namespace tw {
namespace TW_NS {
namespace products {

#if defined(__AVX2__) && defined(__FMA__)

constexpr int kTokensAtOnce = 4;     // Their sums, and the constants of a format, fill the 16 registers.
constexpr int64_t kRowsAtOnce = 16;  // Their codes are still in the cache for the next tokens.
constexpr int kBytesAhead = 2048;    // The processor's own prefetching stops at the end of each page.

TW_INLINE float widen_bf16(uint16_t half) { return float_of(static_cast<int32_t>(uint32_t{half} << 16)); }

// A Group yields the values of one group, eight at a time and without their scale. They come in the order that is
// cheapest to widen: lane `lane` of vector `k` has the value number place(k, lane), times 1 / kUnit.
// Its Table is made of the matrix's levels, once for all groups.
struct NoTable {
  explicit NoTable(const float*) {}
};

struct Int8Group {
  typedef NoTable Table;
  static constexpr float kUnit = 1.0f;
  static constexpr int place(int k, int lane) { return 8 * k + lane; }
  const uint8_t* codes;
  TW_INLINE Int8Group(const uint8_t* p, const Table&) : codes(p) {}
  TW_INLINE __m256 widen(int k) const {
    return _mm256_cvtepi32_ps(_mm256_cvtepi8_epi32(_mm_loadl_epi64(reinterpret_cast<const __m128i*>(codes + 8 * k))));
  }
};

// The two planes that nibbles.py describes are joined to 32 int8, and each of those is moved to the top of a word.
template <int kExtraBits>
struct PlanesGroup {
  typedef NoTable Table;
  static constexpr float kUnit = 0x1p-24f;
  static constexpr int place(int k, int lane) { return 4 * lane + k; }
  __m256i codes;
  TW_INLINE PlanesGroup(const uint8_t* p, const Table&) {
    const __m256i both = _mm256_broadcastsi128_si256(load<__m128i>(p));
    const __m256i high = _mm256_sllv_epi32(both, _mm256_setr_epi32(4, 4, 4, 4, 0, 0, 0, 0)) & _mm256_set1_epi8(-16);
    __m256i rest;
    if constexpr (kExtraBits == 2)
      rest = _mm256_srlv_epi32(_mm256_set1_epi64x(load<int64_t>(p + 16)), _mm256_setr_epi32(0, 0, 2, 2, 4, 4, 6, 6));
    else
      rest = _mm256_srlv_epi32(_mm256_set1_epi32(load<int32_t>(p + 16)), _mm256_setr_epi32(0, 1, 2, 3, 4, 5, 6, 7));
    codes = high | _mm256_slli_epi32(rest & _mm256_set1_epi8((1 << kExtraBits) - 1), 4 - kExtraBits);
  }
  TW_INLINE __m256 widen(int k) const {
    if (k == 0) return _mm256_cvtepi32_ps(_mm256_slli_epi32(codes, 24));
    const auto top = [k](int word) { return (4 * word + k) << 24 | 0x808080; };  // An index of 0x80 gives zero.
    const __m256i order = _mm256_setr_epi32(top(0), top(1), top(2), top(3), top(0), top(1), top(2), top(3));
    return _mm256_cvtepi32_ps(_mm256_shuffle_epi8(codes, order));
  }
};

// The first four lanes have the high halves of four bytes, and the others their low halves.
struct NibbleGroup {
  static constexpr float kUnit = 1.0f;
  static constexpr int place(int k, int lane) { return 8 * k + 2 * (lane % 4) + lane / 4; }
  __m256 values[4];
  TW_INLINE __m256 widen(int k) const { return values[k]; }

#if defined(__AVX512VL__)
  struct Table {
    __m256 low, high;
    explicit Table(const float* levels) : low(load<__m256>(levels)), high(load<__m256>(levels + 8)) {}
  };
  TW_INLINE NibbleGroup(const uint8_t* p, const Table& table) {
    TW_UNROLLED for (int k = 0; k < 4; ++k) {
      const __m256i word = _mm256_set1_epi32(load<int32_t>(p + 4 * k));
      const __m256i index = _mm256_srlv_epi32(word, _mm256_setr_epi32(4, 12, 20, 28, 0, 8, 16, 24));
      values[k] = _mm256_permutex2var_ps(table.low, index, table.high);
    }
  }
#else
  // AVX2 can't look up one of 16 floats, but one of 16 bytes. So each byte of the levels has its own table.
  struct Table {
    __m256i bytes[4];
    explicit Table(const float* levels) {
      uint8_t by_byte[4][32];
      for (int j = 0; j < 4 * 32; ++j) by_byte[j % 4][j / 4] = reinterpret_cast<const uint8_t*>(levels)[j % 64];
      std::memcpy(bytes, by_byte, sizeof bytes);
    }
  };
  TW_INLINE NibbleGroup(const uint8_t* p, const Table& table) {
    const __m256i both = _mm256_broadcastsi128_si256(load<__m128i>(p));
    const __m256i index = _mm256_srlv_epi32(both, _mm256_setr_epi32(4, 4, 4, 4, 0, 0, 0, 0)) & _mm256_set1_epi8(15);
    __m256i bytes[4];
    TW_UNROLLED for (int k = 0; k < 4; ++k) bytes[k] = _mm256_shuffle_epi8(table.bytes[k], index);
    join_halves(_mm256_unpacklo_epi8(bytes[0], bytes[1]), _mm256_unpacklo_epi8(bytes[2], bytes[3]), values);
    join_halves(_mm256_unpackhi_epi8(bytes[0], bytes[1]), _mm256_unpackhi_epi8(bytes[2], bytes[3]), values + 2);
  }
  static TW_INLINE void join_halves(__m256i low, __m256i high, __m256* two) {
    two[0] = _mm256_castsi256_ps(_mm256_unpacklo_epi16(low, high));
    two[1] = _mm256_castsi256_ps(_mm256_unpackhi_epi16(low, high));
  }
#endif
};

struct Bf16Group {
  typedef NoTable Table;
  static constexpr float kUnit = 1.0f;
  static constexpr int place(int k, int lane) { return 16 * (k / 2) + 2 * lane + k % 2; }
  const uint8_t* values;
  TW_INLINE Bf16Group(const uint8_t* p, const Table&) : values(p) {}
  TW_INLINE __m256 widen(int k) const {
    const __m256i pairs = load<__m256i>(values + 32 * (k / 2));
    return _mm256_castsi256_ps(k % 2 ? pairs & _mm256_set1_epi32(~0xFFFF) : _mm256_slli_epi32(pairs, 16));
  }
};

template <int kFormat>
TW_INLINE __m256 load_scale(const void* scales, int64_t group) {
  if constexpr (kFormat == kPlainBf16) return _mm256_set1_ps(1.0f);
  if constexpr (kFormat == kMxfp4) return _mm256_set1_ps(float_of(static_cast<const uint8_t*>(scales)[group] << 23));
  const __m256i halves = _mm256_set1_epi16(static_cast<const int16_t*>(scales)[group]);
  return _mm256_castsi256_ps(_mm256_slli_epi32(halves, 16));
}

TW_INLINE float add_lanes(__m256 x) {
  const __m128 four = _mm256_castps256_ps128(x) + _mm256_extractf128_ps(x, 1);
  const __m128 two = four + _mm_movehl_ps(four, four);
  return two[0] + two[1];
}

// The inputs of each token: `width` values in the order of the groups, and then those of the exact columns.
struct Inputs {
  float* values;
  int64_t width, stride;
};

// The padding and the exact columns get inputs of zero among the groups, so their codes do not matter.
template <int kFormat, class Group>
Inputs arrange_inputs(const HeldMatrix& held, const float* x, int64_t tokens) {
  constexpr int kSize = group_size(kFormat);
  const int64_t width = (held.inputs + kSize - 1) / kSize * kSize;
  const int64_t stride = width + (held.column_count + 7) / 8 * 8;
  const Inputs inputs{static_cast<float*>(scratch(kValueSlot, 4 * tokens * stride)), width, stride};
  for (int64_t token = 0; token < tokens; ++token, x += held.inputs) {
    float* const row = inputs.values + token * stride;
    std::memcpy(row, x, 4 * held.inputs);
    std::fill(row + held.inputs, row + width, 0.0f);
    for (int64_t k = 0; k < held.column_count; ++k) {
      row[width + k] = x[held.columns[k]];
      row[held.columns[k]] = 0.0f;
    }
    if constexpr (Group::place(0, 1) != 1) {
      for (float* group = row; group < row + width; group += kSize) {
        float in_line[kSize];
        std::memcpy(in_line, group, sizeof in_line);
#pragma GCC unroll 32
        for (int j = 0; j < kSize; ++j) group[j] = in_line[Group::place(j / 8, j % 8)];
      }
    }
  }
  return inputs;
}

// Adds the products of one group with kTokens tokens, which are `stride` apart, to their `sums`.
template <int kSize, int kTokens, class Group>
TW_INLINE void add_group(const Group& group, __m256 scale, const float* x, int64_t stride, __m256* sums) {
  __m256 parts[kTokens];
  TW_UNROLLED for (int k = 0; k < kSize / 8; ++k) {
    const __m256 weights = group.widen(k);
    TW_UNROLLED for (int t = 0; t < kTokens; ++t) {
      const __m256 values = _mm256_load_ps(x + t * stride + 8 * k);
      parts[t] = k == 0 ? weights * values : _mm256_fmadd_ps(weights, values, parts[t]);
    }
  }
  TW_UNROLLED for (int t = 0; t < kTokens; ++t) sums[t] = _mm256_fmadd_ps(parts[t], scale, sums[t]);
}

// The matrix and the table are copies, which no store can change, so that they stay in registers.
template <int kFormat, class Group, int kTokens>
void multiply_rows(const HeldMatrix held, const typename Group::Table table, Inputs x, float* y, int64_t first,
                   int64_t end) {
  constexpr int kSize = group_size(kFormat), kBytes = group_bytes(kFormat);
  // Only the rows of a plain matrix are not padded to whole groups.
  const int64_t groups = (kFormat == kPlainBf16 ? held.inputs : x.width) / kSize;
  const int64_t row_bytes = kFormat == kPlainBf16 ? 2 * held.inputs : groups * kBytes;
  for (int64_t row = first; row < end; ++row) {
    const uint8_t* codes = held.codes + row * row_bytes;
    __m256 sums[kTokens];
    TW_UNROLLED for (int t = 0; t < kTokens; ++t) sums[t] = _mm256_setzero_ps();
    for (int64_t g = 0; g < groups; ++g, codes += kBytes) {
      __builtin_prefetch(codes + kBytesAhead);
      const __m256 scale = load_scale<kFormat>(held.scales, row * groups + g);
      add_group<kSize, kTokens>(Group(codes, table), scale, x.values + g * kSize, x.stride, sums);
    }
    if (kFormat == kPlainBf16 && groups * kSize < held.inputs) {
      uint8_t rest[kBytes] = {};
      std::memcpy(rest, codes, row_bytes - groups * kBytes);
      add_group<kSize, kTokens>(Group(rest, table), _mm256_set1_ps(1.0f), x.values + groups * kSize, x.stride, sums);
    }
    const uint16_t* const outliers = held.outliers + row * held.column_count;
    TW_UNROLLED for (int t = 0; t < kTokens; ++t) {
      const float* const exact = x.values + t * x.stride + x.width;
      float total = add_lanes(sums[t]) * Group::kUnit;
      for (int64_t k = 0; k < held.column_count; ++k) total += widen_bf16(outliers[k]) * exact[k];
      y[t * held.outputs + row] += total;
    }
  }
}

template <int kFormat, class Group>
void add_product_as(const HeldMatrix& held, const float* x, float* y, int64_t tokens, int64_t first, int64_t end) {
  constexpr decltype(&multiply_rows<kFormat, Group, 1>) kByTokens[kTokensAtOnce] = {
      multiply_rows<kFormat, Group, 1>, multiply_rows<kFormat, Group, 2>, multiply_rows<kFormat, Group, 3>,
      multiply_rows<kFormat, Group, 4>};
  const Inputs inputs = arrange_inputs<kFormat, Group>(held, x, tokens);
  const typename Group::Table table(held.levels);
  for (; first < end; first += kRowsAtOnce)
    for (int64_t token = 0; token < tokens; token += kTokensAtOnce) {
      const Inputs some{inputs.values + token * inputs.stride, inputs.width, inputs.stride};
      const int64_t count = std::min<int64_t>(kTokensAtOnce, tokens - token);
      kByTokens[count - 1](held, table, some, y + token * held.outputs, first, std::min(end, first + kRowsAtOnce));
    }
}

inline void add_product(const HeldMatrix& held, const float* x, float* y, int64_t tokens, int64_t first, int64_t end) {
  constexpr decltype(&add_product) kByFormat[] = {
      add_product_as<kInt8, Int8Group>,  add_product_as<kInt6, PlanesGroup<2>>, add_product_as<kInt5, PlanesGroup<1>>,
      add_product_as<kNf4, NibbleGroup>, add_product_as<kMxfp4, NibbleGroup>,   add_product_as<kPlainBf16, Bf16Group>};
  kByFormat[held.format](held, x, y, tokens, first, end);
}

constexpr auto kAddProduct = add_product;
#else
constexpr auto kAddProduct = nullptr;
#endif

}  // namespace products
}  // namespace TW_NS
}  // namespace tw

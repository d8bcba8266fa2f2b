// The kernels of the codec tokenwise, as native/tokenwise.py defines them.
#pragma once

#include "hadamard.h"
#include "scratch.h"
#include "tokens.h"

namespace tw {
namespace TW_NS {
namespace tokenwise {

using namespace tokens;

constexpr float kSteps[9] = {0.0f, 1.596f, 0.9957f, 0.586f, 0.3352f, 0.1881f, 0.1041f, 0.0569f, 0.0308f};

// Calls put(i, v) with the vectors get(i) of a token, times the signs of one of its two rotations.
template <class Get, class Put>
TW_INLINE void with_signs(uint32_t seed, int64_t token, int round, int64_t a, int64_t b, const Get& get, const Put& put) {
  const uint32_t key = mix(seed ^ mix(static_cast<uint32_t>(2 * token + round)));
  for (int64_t i = a; i < b; i += kGroup) {
    const uint32_t word = mix(key + static_cast<uint32_t>(i / kGroup));
    TW_UNROLLED for (int k = 0; k < kGroup; k += W) put(i + k, turned_by(get(i + k), word, k));
  }
}

// Calls f(first, size) for the powers of two that add up to `width`, the largest first.
template <class F>
TW_INLINE void for_blocks(int64_t width, const F& f) {
  for (int64_t size = int64_t{1} << 16, first = 0; first < width; size /= 2)
    if (width & size) f(first, size), first += size;
}

// Quantizes a rotated block into planes of `bits` bits, and returns its scale.
TW_INLINE float quantized(float* z, int64_t size, int bits, uint8_t* planes) {
  const float energy = lane_sum(size, [&](int64_t i) { return load<vf>(z + i) * load<vf>(z + i); });
  const float top = static_cast<float>((1 << bits) - 1), middle = static_cast<float>(1 << (bits - 1));
  const float gain = 1.0f / (std::sqrt(std::max(energy / static_cast<float>(size), 0x1p-100f)) * kSteps[bits]);
  const float inner = lane_sum(size, [&](int64_t i) {
    const vf v = load<vf>(z + i);
    const vi code = truncate(least(greatest(middle - v * gain, vf{}), splat(top)));
    store(z + i, code);
    return v * (top - to_float(code + code));
  });
  for (int64_t i = 0; i < size; i += kGroup)
    for (int b = 0; b < bits; ++b, planes += 4) {
      uint32_t word = 0;
      TW_UNROLLED for (int k = 0; k < kGroup; k += W) word |= signs_of(load<vi>(z + i + k) << (31 - b)) << k;
      store(planes, word);
    }
  return inner > 0.0f ? energy / inner : 0.0f;
}

inline void encode(const Tokens& x, const float* factors, const uint8_t* bits, uint32_t seed, float* scales,
                   uint8_t* planes) {
  const int64_t width = x.width;
  float* const z = static_cast<float*>(scratch(kRotatedSlot, 4 * width));
  const auto get = [z](int64_t i) { return load<vf>(z + i); };
  const auto put = [z](int64_t i, vf v) { store(z + i, v); };
  for (int64_t t = 0; t < x.count; ++t) {
    if (!bits[t]) continue;
    with_values(x, [&](auto e, const auto* values) {
      const auto scaled = [p = values + t * width, factor = factors[t]](int64_t i) { return decltype(e)::load(p + i) * factor; };
      with_signs(seed, t, 0, 0, width, scaled, put);
    });
    for_blocks(width, [&](int64_t first, int64_t size) {
      transform_groups(z + first, size, size);
      with_signs(seed, t, 1, first, first + size, get, put);
      transform_groups(z + first, size, size);
      *scales++ = quantized(z + first, size, bits[t], planes);
      planes += size / 8 * bits[t];
    });
  }
}

inline void decode(const uint8_t* planes, const float* scales, const uint8_t* bits, uint32_t seed, const Tokens& y) {
  const int64_t width = y.width, token_bytes = width * (y.dtype == TW_F32 ? 4 : 2);
  float* const z = static_cast<float*>(scratch(kRotatedSlot, 4 * width));
  const auto get = [z](int64_t i) { return load<vf>(z + i); };
  const auto put = [z](int64_t i, vf v) { store(z + i, v); };
  for (int64_t t = 0; t < y.count; ++t) {
    const int count = bits[t];
    if (!count) {
      std::memset(static_cast<char*>(y.values) + t * token_bytes, 0, token_bytes);
      continue;
    }
    for (int64_t i = 0; i < width; i += kGroup) {
      vf levels[kVectors] = {};
      for (int b = 0; b < count; ++b, planes += 4) {
        const vf weight = float_of(splat((127 + b) << 23));
        TW_UNROLLED for (int k = 0; k < kVectors; ++k) levels[k] += turned_by(weight, load<uint32_t>(planes), k * W);
      }
      TW_UNROLLED for (int k = 0; k < kVectors; ++k) put(i + k * W, levels[k]);
    }
    for_blocks(width, [&](int64_t first, int64_t size) {
      transform_groups(z + first, size, size);
      with_signs(seed, t, 1, first, first + size, get, put);
      transform_groups(z + first, size, size);
      with_values(y, [&](auto e, auto* values) {
        with_signs(seed, t, 0, first, first + size, get, [p = values + t * width, scale = *scales](int64_t i, vf v) {
          decltype(e)::store(p + i, clamped(v * scale, kLargest));
        });
      });
      ++scales;
    });
  }
}

}  // namespace tokenwise
}  // namespace TW_NS
}  // namespace tw

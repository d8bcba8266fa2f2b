// Noise for stochastic rounding: the counter hash that native/noise.py defines.
#pragma once

#include "simd.h"

namespace tw {
namespace TW_NS {

TW_INLINE uint32_t mix(uint32_t x) {
  x ^= x >> 16;
  x *= 0x7FEB352Du;
  x ^= x >> 15;
  x *= 0x846CA68Bu;
  return x ^ (x >> 16);
}

// What noise is a multiple of: 2**-24.
constexpr float kNoiseUnit = 5.9604644775390625e-8f;

// Uniform in [0, 1), by seed and position in the row; in units of kNoiseUnit.
struct Noise {
  uint32_t low, high;

  explicit Noise(int64_t seed) {
    const uint32_t upper = static_cast<uint32_t>(static_cast<uint64_t>(seed) >> 32) ^ 0x9E3779B9u;
    low = mix(static_cast<uint32_t>(seed) ^ mix(upper));
    high = mix(low ^ upper);
  }
};

// Whether positions [a, b) begin at a whole pair of vectors and have the same upper 16 bits.
TW_INLINE bool is_regular(int64_t a, int64_t b) { return a % (2 * W) == 0 && a >> 16 == (b - 1) >> 16; }

// The noise from a position on, pair by pair of vectors. Of `regular` positions the hash's first shift is the
// same throughout, and the first products of a pair, whose positions differ in one bit, lie a constant apart.
template <bool alternating, bool regular>
class Draws {
 public:
  TW_INLINE Draws(const Noise& noise, int64_t start) : high_(vu{} + noise.high) {
    const uint32_t first = static_cast<uint32_t>(start);
    const uint32_t key = regular ? noise.low ^ ((first ^ noise.low) >> 16) : noise.low;
    vu lanes;
    for (int k = 0; k < W; ++k) lanes[k] = alternating ? 2 * k : k;
    positions_ = lanes + first;
    key_ = vu{} + key;
    apart_ = vu{} + ((key ^ kSecond) - key) * kFactor;
  }

  TW_INLINE Two next() {
    const vu a = begun(positions_), b = regular ? a + apart_ : begun(positions_ + kSecond);
    positions_ += 2 * W;
    return {finished(a), finished(b)};
  }

 private:
  static constexpr uint32_t kFactor = 0x7FEB352Du, kSecond = alternating ? 1 : W;
  vu positions_, key_, apart_, high_;

  TW_INLINE vu begun(vu x) const {
    x ^= key_;
    if constexpr (!regular) x ^= x >> 16;
    return x * kFactor;
  }
  TW_INLINE vf finished(vu x) const {
    x ^= (x >> 15) ^ high_;
    x *= 0x846CA68Bu;
    return to_float(reinterpret_cast<vi>((x >> 8) ^ (x >> 24)));
  }
};

}  // namespace TW_NS
}  // namespace tw

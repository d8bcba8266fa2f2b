// What the codecs entropy and tokenwise share: tokens in groups of 32 values, and their norms.
#pragma once

#include <algorithm>

#include "level.h"
#include "simd.h"

namespace tw {
namespace TW_NS {
namespace tokens {

constexpr int kGroup = 32, kVectors = kGroup / W;
// A pass fetches its input so far ahead, since the hardware stops doing so at the end of each page.
constexpr int kValuesAhead = 2048;
constexpr float kLargest = 3.40282347e38f;

// Calls f(E{}, values) for the element type of `x`.
template <class F>
TW_INLINE auto with_values(const Tokens& x, const F& f) {
  if (x.dtype == TW_BF16) return f(B16{}, static_cast<uint16_t*>(x.values));
  if (x.dtype == TW_F16) return f(H16{}, static_cast<uint16_t*>(x.values));
  return f(F32{}, static_cast<float*>(x.values));
}

// The sum of term(0), term(W), … below n: 32 running sums, which are then added by halves.
template <class F>
TW_INLINE float lane_sum(int64_t n, const F& term) {
  vf sums[kVectors] = {};
  for (int64_t i = 0; i < n; i += kGroup) {
    TW_UNROLLED for (int k = 0; k < kVectors; ++k) sums[k] += term(i + k * W);
  }
  TW_UNROLLED for (int h = kVectors / 2; h; h /= 2) {
    TW_UNROLLED for (int k = 0; k < h; ++k) sums[k] += sums[k + h];
  }
  return reduce(sums[0], sum);
}

TW_INLINE int64_t total_of(vi x) {
  int64_t total = 0;
  for (int k = 0; k < W; ++k) total += x[k];
  return total;
}

inline bool norms(const Tokens& x, float* factors, float* energies) {
  return with_values(x, [&](auto e, const auto* p) {
    typedef decltype(e) E;
    const int64_t width = x.width;
    for (int64_t t = 0; t < x.count; ++t, p += width) {
      vi a{}, b{};
      for (int64_t i = 0; i < width; i += 2 * W) {
        a = maximum(a, bits_of(absolute(E::load(p + i))));
        b = maximum(b, bits_of(absolute(E::load(p + i + W))));
      }
      int32_t exponent = 0;
      for (int k = 0; k < W; ++k) exponent = std::max(exponent, std::max(a[k], b[k]) >> 23);
      if (exponent == 255) return false;
      const float factor = factors[t] = float_of((254 - std::min(exponent, 253)) << 23);
      energies[t] = lane_sum(width, [&](int64_t i) {
        __builtin_prefetch(p + width + i);  // the next token
        const vf v = E::load(p + i) * factor;
        return v * v;
      });
    }
    return true;
  });
}

}  // namespace tokens
}  // namespace TW_NS
}  // namespace tw

// The kernels of weighted schemes, as native/weighting.py defines them. The width is a multiple of 32.
#pragma once

#include <type_traits>

#include "tokens.h"

namespace tw {
namespace TW_NS {
namespace weighting {

using namespace tokens;

constexpr float kWhole = 1 << 23;

// Calls f(index, prediction, factor) for each vector of `count` tokens with the references m.
template <class F>
TW_INLINE void for_each(const Weighting by, const float* m, int64_t count, int64_t width, const F& f) {
  for (int64_t t = 0; t < count; ++t) {
    const int64_t slot = by.slots[t];
    const float token = by.tokens[t];
    for (int64_t i = 0; i < width; i += W) {
      const vf expected =
          slot < 0 ? load<vf>(m + t * width + i) : load<vf>(by.table + slot * width + i) + load<vf>(by.mean + i);
      f(t * width + i, expected, load<vf>(by.channels + i) * token);
    }
  }
}

inline bool can_stream(const void* p) { return reinterpret_cast<uintptr_t>(p) % (4 * W) == 0; }

// Other threads may read what was written past the caches only after this.
inline void finish_streaming() {
#if defined(__x86_64__)
  _mm_sfence();
#endif
}

inline void weigh(const Tokens& x, const float* m, const Weighting& by, float* z, bool streaming) {
  streaming = streaming && can_stream(z);
  with_values(x, [&](auto e, const auto* p) {
    for_each(by, m, x.count, x.width, [=](int64_t i, vf expected, vf factor) {
      __builtin_prefetch(p + i + kValuesAhead);
      const vf weighted = (decltype(e)::load(p + i) - expected) * factor;
      streaming ? F32::stream(z + i, weighted) : store(z + i, weighted);
    });
  });
  if (streaming) finish_streaming();
}

inline bool restore(const Tokens& z, const float* steps, const Weighting& by, float* m) {
  const float* const in = static_cast<const float*>(z.values);
  const float step = steps[0], inverse = steps[1];
  vi largest{};
  for_each(by, m, z.count, z.width, [=, &largest](int64_t i, vf expected, vf factor) {
    __builtin_prefetch(in + i + kValuesAhead);
    const vf value = load<vf>(in + i), units = value * inverse;
    const vi is_small = absolute(units) < kWhole;
    const vf rounded = to_float(nearest(float_of(bits_of(units) & is_small))) * step;
    const vf result = expected + (is_small ? rounded : value) * factor;
    store(m + i, result);
    largest = maximum(largest, bits_of(absolute(result)));
  });
  return all_finite(float_of(largest));
}

// Writes the finite floats m to y, within the range of its type.
inline void narrow(const float* m, const Tokens& y, bool streaming) {
  streaming = streaming && can_stream(y.values);
  const auto write = [streaming](void* p, vi x) { streaming ? put<true>(p, x) : put<false>(p, x); };
  with_values(y, [&](auto e, auto* p) {
    typedef decltype(e) E;
    for (int64_t i = 0, n = y.count * y.width; i < n; i += 2 * W) {
      const Two pair = F32::load2<false>(m + i);
      if constexpr (std::is_same<E, F32>::value) {
        write(p + i, bits_of(pair.a));
        write(p + i + W, bits_of(pair.b));
      } else if constexpr (std::is_same<E, B16>::value) {
        write(p + i, B16::halves2<false>(pair));
      } else {
        E::template store2<false>(p + i, pair);
      }
    }
  });
  if (streaming) finish_streaming();
}

}  // namespace weighting
}  // namespace TW_NS
}  // namespace tw

// The kernels of weighted schemes, as native/weighting.py defines them. The width is a multiple of 32.
#pragma once

#include "tokens.h"

namespace tw {
namespace TW_NS {
namespace weighting {

using namespace tokens;

constexpr float kWhole = 1 << 23;

// Calls f(index among all positions, index among the valid tokens, prediction, factor) for each vector.
template <class F>
TW_INLINE void for_each(const Weighting by, const float* y, int64_t count, int64_t width, const F& f) {
  for (int64_t t = 0; t < count; ++t) {
    const int64_t place = by.places[t] * width, slot = by.slots[t];
    const float token = by.tokens[t];
    for (int64_t i = 0; i < width; i += W) {
      const vf expected =
          slot < 0 ? load<vf>(y + place + i) : load<vf>(by.table + slot * width + i) + load<vf>(by.mean + i);
      f(place + i, t * width + i, expected, load<vf>(by.channels + i) * token);
    }
  }
}

inline void weigh(const Tokens& x, const Tokens& y, const Weighting& by, const Tokens& z) {
  const float* const references = static_cast<const float*>(y.values);
  float* const out = static_cast<float*>(z.values);
  with_values(x, [&](auto e, const auto* p) {
    typedef decltype(e) E;
    for_each(by, references, z.count, z.width, [=](int64_t place, int64_t index, vf expected, vf factor) {
      store(out + index, (E::load(p + place) - expected) * factor);
    });
  });
}

inline bool restore(const Tokens& z, const float* steps, const Weighting& by, const Tokens& y) {
  const float* const in = static_cast<const float*>(z.values);
  float* const out = static_cast<float*>(y.values);
  const float step = steps[0], inverse = steps[1];
  vi largest{};
  for_each(by, out, z.count, z.width, [=, &largest](int64_t place, int64_t index, vf expected, vf factor) {
    const vf value = load<vf>(in + index), units = value * inverse;
    const vi is_small = absolute(units) < kWhole;
    const vf rounded = to_float(nearest(float_of(bits_of(units) & is_small))) * step;
    const vf result = expected + (is_small ? rounded : value) * factor;
    store(out + place, result);
    largest = maximum(largest, bits_of(absolute(result)));
  });
  return all_finite(float_of(largest));
}

}  // namespace weighting
}  // namespace TW_NS
}  // namespace tw

// Scales and offsets of several groups at once, in vectors; groups that need care are left to measure.h.
#pragma once

#include "quantize.h"

namespace tw {
namespace TW_NS {

// The least and the greatest value of groups, a lane a group, + 0.0, since of 0.0 and -0.0 it is either.
struct Ranges {
  vf lowest, highest;
  vf total = vf{};  // where a value is not finite, this is not, or their difference
};

// The ranges of `count` groups; `size` is theirs where it is known beforehand.
template <int size, class V>
void find_ranges(const V& from, int64_t start, int count, int64_t group, Ranges* ranges) {
  if constexpr (size != 0) group = size;
  const vf one = hidden_one();
  vf low[W], high[W];
  Two total{};
  for (int g = 0; g < count; ++g) {
    const int64_t a = start + g * group, b = a + group;
    Two x = from.at2(a);
    x = {pinned(x.a), pinned(x.b)};
    Two l = x, h = x;
    total = {plus(x.a, total.a, one), plus(x.b, total.b, one)};
    for (int64_t i = a + 2 * W; i < b; i += 2 * W) {
      x = from.at2(i);
      x = {pinned(x.a), pinned(x.b)};
      l = {least(l.a, x.a), least(l.b, x.b)};
      h = {greatest(h.a, x.a), greatest(h.b, x.b)};
      total = {plus(x.a, total.a, one), plus(x.b, total.b, one)};
    }
    low[g] = least(l.a, l.b);
    high[g] = greatest(h.a, h.b);
  }
  ranges->lowest = folded_lanes<Least>(low, count) + splat(0.0f);
  ranges->highest = folded_lanes<Greatest>(high, count) + splat(0.0f);
  ranges->total = total.a + total.b;
}

// The same in half the time, if all groups have values of either sign; else false.
template <int size, class V>
bool find_mixed_ranges(const V& from, int64_t start, int count, int64_t group, Ranges* ranges) {
  if constexpr (size != 0) group = size;
  vf low[W], high[W];
  for (int g = 0; g < count; ++g) {
    const Extremes seen = from.extremes(start + g * group, group);
    low[g] = float_of(reinterpret_cast<vi>(seen.low));
    high[g] = float_of(seen.high);
  }
  const vf l = folded_lanes<Maximum<vu>>(low, count), h = folded_lanes<Maximum<vi>>(high, count);
  ranges->lowest = l + splat(0.0f);
  ranges->highest = h + splat(0.0f);
  return all_true(bits_of(l) & ~bits_of(h));
}

// The sum by halving of f(x) for `count` vectors at x, a power of two from 2 on.
template <class F>
TW_INLINE vf halved(const float* x, int64_t count, const F& f) {
  const auto at = [&](int64_t k) __attribute__((always_inline)) { return f(load<vf>(x + k * W)); };
  if (count == 2) return at(0) + at(1);
  if (count == 4) return (at(0) + at(2)) + (at(1) + at(3));
  const int64_t parts = count / 8;
  const auto part = [&](int64_t i) __attribute__((always_inline)) {
    const auto of = [&](int64_t k) __attribute__((always_inline)) { return at(i + k * parts); };
    return ((of(0) + of(4)) + (of(2) + of(6))) + ((of(1) + of(5)) + (of(3) + of(7)));
  };
  if (parts == 1) return part(0);
  if (parts == 2) return part(0) + part(1);
  vf sums[kAtOnce / W / 8];
  for (int64_t i = 0; i < parts; ++i) sums[i] = part(i);
  for (int64_t half = parts / 2; half; half /= 2)
    for (int64_t i = 0; i < half; ++i) sums[i] += sums[i + half];
  return sums[0];
}

// Means (zero for symmetric formats) and sums of squares about them, of `count` groups of a power of two
// of values at x; `size` is theirs where it is known beforehand.
template <int size>
void sum_groups(const float* x, int count, int64_t group, bool symmetric, vf* means, vf* squares) {
  if constexpr (size != 0) group = size;
  const vf one = hidden_one();
  const int64_t vectors = group / W;
  vf sums[W];
  float middle[W] = {};
  if (!symmetric) {
    for (int g = 0; g < count; ++g)
      sums[g] = halved(x + g * group, vectors, [](vf v) __attribute__((always_inline)) { return v; });
    *means = folded_lanes<Sum>(sums, count) / splat(static_cast<float>(group));
    store(middle, *means);
  }
  for (int g = 0; g < count; ++g) {
    const vf m = splat(middle[g]);
    sums[g] = halved(x + g * group, vectors, [&](vf v) __attribute__((always_inline)) {
      const vf c = minus(v, m, one);
      return c * c;
    });
  }
  *squares = folded_lanes<Sum>(sums, count);
}

// What measuring has found becomes the parameters of a batch.
class Scaler {
 public:
  // `moves`: whether references are moved by what is coded, and must not overflow.
  Scaler(const Codebook& book, bool moves)
      : affine_(book.mode == kAffine), symmetric_(book.symmetric),
        top_(static_cast<float>((1 << (affine_ ? book.bits : book.bits - 1)) - 1)), unit_(book.unit), lowest_(bottom_level(book.mode, book.bits)), highest_(top_level(book.mode, book.bits)),
        safe_(moves ? kSafeMove : FLT_MAX) {}

  // Both return false, with nothing done, if one of the groups needs care.
  bool by_range(const Ranges& found, Groups* groups, vf* scale, vf* offset) const {
    const vf low = found.lowest, high = found.highest, range = affine_ ? high - low : absolute(greatest(high, -low));
    const vf step = rounded_up(range / splat(top_)), inverse = splat(1.0f) / step;
    *scale = step;
    *offset = affine_ ? low : vf{};
    // none lifted (one of equal values may be), no code above the top one, all decodable
    const vi good = (range == 0) | ((step >= splat(kTiny)) & (range * inverse < splat(top_ + 0.5f)));
    const vf sums = found.total + (high - low) + (step * splat(highest_) + *offset);
    if (!all_true(good & safe(low) & safe(high)) || !all_finite(sums)) return false;
    keep(*scale, *offset, step > 0 ? inverse : vf{}, groups);
    return true;
  }

  bool by_deviation(const float* x, Groups* groups, vf* scale, vf* offset) const {
    vf mean = vf{}, squares;
    const auto sum = groups->size == 128 ? sum_groups<128> : sum_groups<0>;
    sum(x, groups->count, groups->size, symmetric_, &mean, &squares);
    *scale = rounded_up(root(squares / splat(static_cast<float>(groups->size))));
    *offset = mean + splat(0.0f);
    const vf step = *scale * splat(unit_);
    const vi good = (squares >= splat(kLeastSquares)) & (squares <= splat(kMostSquares)) & (step >= splat(kTiny));
    const vf highest = *scale * splat(highest_) + *offset, lowest = *scale * splat(lowest_) + *offset;
    if (!all_true(good & safe(lowest) & safe(highest)) || !all_finite(highest + lowest)) return false;
    keep(*scale, *offset, splat(1.0f) / step, groups);
    return true;
  }

 private:
  const bool affine_, symmetric_;
  const float top_, unit_, lowest_, highest_, safe_;

  static void keep(vf scale, vf offset, vf inverse, Groups* groups) {
    groups->lift = 1.0f;
    store(groups->scales, scale);
    store(groups->offsets, offset);
    store(groups->inverses, inverse);
  }
  // Whether no finite reference, of either type, overflows when moved by so much.
  vi safe(vf extreme) const { return absolute(extreme) <= splat(safe_); }
  static vf rounded_up(vf x) {
    const vi b = (bits_of(x) + 0xFFFF) & ~0xFFFF;
    return float_of(b < 0x7F7F0000 ? b : splat(0x7F7F0000));
  }
};

}  // namespace TW_NS
}  // namespace tw

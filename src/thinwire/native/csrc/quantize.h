// Values to codes, of groups whose scales are known.
#pragma once

#include "codebook.h"
#include "measure.h"
#include "noise.h"
#include "planes.h"

namespace tw {
namespace TW_NS {

// At most W groups of `size` values, one after the other, and what measuring them gave.
struct Groups {
  int64_t size;
  int count;
  int64_t ahead;      // how many values on memory is asked for some
  float lift = 1.0f;  // of all
  alignas(64) float scales[W], offsets[W], inverses[W];
};

// Values to codes. `plain`: no lift, no code can exceed the greatest one, and noise is of regular positions.
template <Mode mode, bool stochastic, bool plain>
struct Quantizer {
  vf minus_offset, lift, inverse, bottom, top, threshold, one = hidden_one(), unit = splat(kNoiseUnit);
  int bias, half;

  TW_INLINE Quantizer(const Groups& groups, int g, int bits)
      : minus_offset(splat(-groups.offsets[g])), lift(splat(groups.lift)), inverse(splat(groups.inverses[g])),
        threshold(splat(groups.scales[g] * kLloyd2Threshold)) {
    half = (1 << (bits - 1)) - 1;
    bias = mode == kSymmetric ? half : 0;
    bottom = splat(-static_cast<float>(bias));
    top = splat(static_cast<float>(mode == kAffine ? (1 << bits) - 1 : half));
  }

  TW_INLINE vi operator()(vf x, vf noise) const {
    if constexpr (is_range(mode)) {
      vf t = mode == kAffine ? plus(x, minus_offset, one) : x;
      if constexpr (!plain) t *= lift;
      t *= inverse;
      if constexpr (stochastic) {
        // a little more than the top level, and noise near 1, would pass it
        t = least(plus_scaled(noise, unit, t), top);
        if constexpr (mode == kSymmetric || !plain) t = greatest(t, bottom);
        return mode == kSymmetric ? rounded_down(t) + bias : truncate(t);
      } else {
        if constexpr (!plain) t = clamp(t);
        return mode == kSymmetric ? nearest(t) + bias : nearest(t);
      }
    } else {
      const vf d = centred(x);
      const vi negative = bits_of(d) >> 31;  // -1 or 0
      if constexpr (mode == kStd1) return negative + 1;
      if constexpr (mode == kStd2) return flipped_where_greater(negative + 2, absolute(d), threshold);
      vf t = absolute(d);
      if constexpr (!plain) t *= lift;
      return truncate(least(t * inverse, top)) ^ (negative + (1 + half));
    }
  }

  // Four vectors at once, where codes are made of signs: of d, and of threshold - |d|.
  static constexpr bool by_signs = kPacksSigns && (mode == kStd1 || mode == kStd2);
  TW_INLINE void store4(uint8_t* codes, const vf* x) const {
    vi sign[4], far[4];
#pragma GCC unroll 4
    for (int k = 0; k < 4; ++k) {
      sign[k] = bits_of(centred(x[k]));
      far[k] = bits_of(threshold) - (sign[k] & 0x7FFFFFFF);
    }
    if constexpr (mode == kStd1)
      store_codes_of_signs(codes, packed_signs(sign));
    else
      store_codes_of_signs(codes, packed_signs(sign), packed_signs(far));
  }

  // Four vectors at once with noise, whose codes are clamped when they are bytes: a quarter of the work.
  static constexpr bool by_bytes = kClampsBytes && stochastic && plain;
  TW_INLINE void store4(uint8_t* codes, const vf* x, Two r, Two s) const {
    const vf noise[4] = {r.a, r.b, s.a, s.b};
    vi code[4];
    TW_UNROLLED for (int k = 0; k < 4; ++k) {
      const vf t = plus_scaled(noise[k], unit, (mode == kAffine ? centred(x[k]) : x[k]) * inverse);
      code[k] = mode == kAffine ? truncate(t) : rounded_down(t);
    }
    store_clamped_codes4(codes, code, bias, 2 * half + (mode == kAffine));
  }

 private:
  TW_INLINE vf centred(vf x) const { return plus(x, minus_offset, one); }
  TW_INLINE vf clamp(vf t) const { return least(greatest(t, bottom), top); }
};

// The codes of values [a, b), whole pairs of vectors, and their values into the sink, if it wants them;
// none may be so large that a reference overflows.
template <bool stochastic, class Q, class D, class S, class N, class Sink>
TW_INLINE void quantize(const Q& quantizer, const D& dequantizer, const S& source, int64_t a, int64_t b,
                        N& draws, uint8_t* codes, Sink& sink, int64_t ahead) {
  constexpr bool alternating = S::alternating;
  const auto pair = [&](int64_t i, vi* code) __attribute__((always_inline)) {
    source.prefetch(i + ahead);
    Two m{};
    const Two x = source.at2(i, &m);
    Two r{};
    if constexpr (stochastic) r = draws.next();
    code[0] = quantizer(x.a, r.a);
    code[1] = quantizer(x.b, r.b);
    if constexpr (Sink::wants)
      sink.template move2<alternating, false>(i, m, {dequantizer(code[0]), dequantizer(code[1])});
  };
  int64_t i = a;
  if constexpr ((Q::by_signs || Q::by_bytes) && !Sink::wants && !alternating) {
    for (; i + 4 * W <= b; i += 4 * W) {
      source.prefetch(i + ahead);
      source.prefetch(i + 2 * W + ahead);
      const Two p = source.at2(i), q = source.at2(i + 2 * W);
      const vf x[4] = {p.a, p.b, q.a, q.b};
      if constexpr (stochastic) {
        const Two r = draws.next(), s = draws.next();
        quantizer.store4(codes + (i - a), x, r, s);
      } else {
        quantizer.store4(codes + (i - a), x);
      }
    }
  } else {
    for (; i + 4 * W <= b; i += 4 * W) {
      vi code[4];
      pair(i, code);
      pair(i + 2 * W, code + 2);
      store_codes4<alternating>(codes + (i - a), code);
    }
  }
  if (i < b) {
    vi code[2];
    pair(i, code);
    store_codes2<alternating>(codes + (i - a), code[0], code[1]);
  }
}

// All groups' codes, whose first value is that at `start`. `kept`: what measuring has kept of it.
template <class S, class Sink>
using Coding = void (*)(const Groups& groups, const Codebook& book, const S& source, const float* kept, int64_t start,
                        const Noise& noise, uint8_t* codes, Sink& sink);

template <Mode mode, bool stochastic, bool plain, Lookup lookup, class S, class Sink>
void code_groups(const Groups& groups, const Codebook& book, const S& source_, const float* kept, int64_t start,
                 const Noise& noise, uint8_t* codes, Sink& out) {
  const S source = source_;
  Draws<S::alternating, plain> draws(noise, start);
  Sink sink = out;  // local ones, whose parts can stay in registers
  const int64_t size = groups.size;
  const int count = groups.count, bits = book.bits;
  for (int g = 0; g < count; ++g, codes += size, start += size) {
    const Quantizer<mode, stochastic, plain> quantizer(groups, g, bits);
    const Dequantizer<lookup> dequantizer(book, groups.scales[g], groups.offsets[g]);
    if constexpr (S::alternating && Sink::wants && is_range(mode))
      quantize<stochastic>(quantizer, dequantizer, Kept<S>{source, kept}, start, start + size, draws, codes, sink,
                           groups.ahead);
    else
      quantize<stochastic>(quantizer, dequantizer, source, start, start + size, draws, codes, sink, groups.ahead);
  }
  out = sink;
}

// That for formats of a mode. Where no values come of the codes, how those are looked up makes no difference.
template <Mode mode, bool stochastic, bool plain, Lookup lookup, class S, class Sink>
Coding<S, Sink> coding_by(Lookup found) {
  if constexpr (!Sink::wants) return code_groups<mode, stochastic, plain, kWhole, S, Sink>;
  if (W == 16 && found == kTable) return code_groups<mode, stochastic, plain, (W == 16 ? kTable : lookup), S, Sink>;
  return code_groups<mode, stochastic, plain, lookup, S, Sink>;
}

template <bool plain, class S, class Sink>
Coding<S, Sink> coding_of(const Codebook& book, bool stochastic) {
  const Lookup found = book.lookup();
  switch (book.mode) {
    case kAffine:
      return stochastic ? coding_by<kAffine, true, plain, kWhole, S, Sink>(found)
                        : coding_by<kAffine, false, plain, kWhole, S, Sink>(found);
    case kSymmetric:
      return stochastic ? coding_by<kSymmetric, true, plain, kCentred, S, Sink>(found)
                        : coding_by<kSymmetric, false, plain, kCentred, S, Sink>(found);
    case kStd1: return coding_by<kStd1, false, true, kFew, S, Sink>(found);
    case kStd2: return coding_by<kStd2, false, true, kFew, S, Sink>(found);
    default: return coding_by<kStdMany, false, plain, kSteps, S, Sink>(found);
  }
}

}  // namespace TW_NS
}  // namespace tw

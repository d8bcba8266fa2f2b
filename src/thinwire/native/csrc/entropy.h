// The kernels of the codec entropy: rANS with 32 interleaved states, as native/entropy.py defines it.
#pragma once

#include <type_traits>

#include "noise.h"
#include "scratch.h"
#include "tokens.h"

namespace tw {
namespace TW_NS {
namespace entropy {

using namespace tokens;

constexpr int32_t kClasses = 20, kSlotBits = 12, kSlots = 1 << kSlotBits, kSymbols = 257, kEscape = -128;
constexpr int32_t kLeastState = 1 << 15, kLowerClasses = 8;
constexpr float kFar = 256.0f;

TW_INLINE vi gathered(const int32_t* table, vi index) {
#if defined(__AVX512F__)
  return reinterpret_cast<vi>(_mm512_i32gather_epi32(reinterpret_cast<__m512i>(index), table, 4));
#elif defined(__AVX2__)
  // Eight loads take less time than the gather instruction on AMD's processors.
  alignas(32) int32_t at[W];
  store(at, index);
  asm("" : "+m"(at));
  const auto one = [&](int k) { return _mm256_set1_epi32(table[at[k]]); };
  const __m256i a = _mm256_blend_epi32(_mm256_blend_epi32(one(0), one(1), 2), _mm256_blend_epi32(one(2), one(3), 8), 12);
  const __m256i b = _mm256_blend_epi32(_mm256_blend_epi32(one(4), one(5), 32), _mm256_blend_epi32(one(6), one(7), 128), 192);
  return reinterpret_cast<vi>(_mm256_blend_epi32(a, b, 240));
#else
  vi found;
  for (int k = 0; k < W; ++k) found[k] = table[index[k]];
  return found;
#endif
}

#if defined(__AVX2__) && !defined(__AVX512F__)
// By a mask of eight lanes, the shuffles that move its lanes to the top, and consecutive words to its lanes.
struct Shuffles {
  uint8_t gather[256][8] = {}, spread[256][8] = {};
  constexpr Shuffles() {
    for (int mask = 0; mask < 256; ++mask)
      for (int k = 0, next = 0; k < 8; ++k)
        if (mask >> k & 1) {
          gather[mask][8 - __builtin_popcount(mask) + next] = k;
          spread[mask][k] = next++;
        }
  }
};
inline constexpr Shuffles kShuffles;

TW_INLINE vi shuffled(vi x, const uint8_t* order) {
  return reinterpret_cast<vi>(
      _mm256_permutevar8x32_epi32(reinterpret_cast<__m256i>(x), reinterpret_cast<__m256i>(load_codes(order))));
}
#endif

// Writes the low halves of the lanes of `mask` so that they end at `end`, and returns where they begin.
// Up to W words before `end` are overwritten.
TW_INLINE uint16_t* pushed(uint16_t* end, vi x, vi mask) {
#if defined(__AVX512F__)
  const uint32_t lanes = signs_of(mask);
  end -= __builtin_popcount(lanes);
  store_first_halves(end, reinterpret_cast<vi>(_mm512_maskz_compress_epi32(lanes, reinterpret_cast<__m512i>(x))),
                     __builtin_popcount(lanes));
#elif defined(__AVX2__)
  const uint32_t lanes = signs_of(mask);
  const __m256i low = reinterpret_cast<__m256i>(shuffled(x, kShuffles.gather[lanes]) & 0xFFFF);
  store(end - W, _mm_packus_epi32(_mm256_castsi256_si128(low), _mm256_extracti128_si256(low, 1)));
  end -= __builtin_popcount(lanes);
#else
  for (int k = W; k--;) {
    end[-1] = static_cast<uint16_t>(x[k]);
    end += mask[k];
  }
#endif
  return end;
}

// The next words, in the lanes of `mask`. Up to W words are read.
TW_INLINE vi pulled(const uint16_t*& p, vi mask) {
#if defined(__AVX2__)
  const uint32_t lanes = signs_of(mask);
  const vi words = load_halves(p);
  p += __builtin_popcount(lanes);
#if defined(__AVX512F__)
  return reinterpret_cast<vi>(_mm512_maskz_expand_epi32(lanes, reinterpret_cast<__m512i>(words)));
#else
  return shuffled(words, kShuffles.spread[lanes]);
#endif
#else
  vi words;
  for (int k = 0; k < W; ++k) {
    words[k] = *p;
    p -= mask[k];
  }
  return words;
#endif
}

// A group of values.
struct Group {
  vf vectors[kVectors];
};

// Turns the values of one token into symbols and back, group by group from the position `start` on.
template <bool dithered>
class Quantizer {
 public:
  TW_INLINE Quantizer(const EntropyModel& model, int64_t t, int64_t start)
      : channels_(model.channels),
        class_(model.tokens[t] + kLower),
        step_(dithered ? model.steps[t] : model.step),
        inverse_(dithered ? model.inverses[t] : model.inverse),
        share_(dithered ? model.shares[t] : 0.0f),
        draws_(Noise(static_cast<int64_t>(static_cast<uint64_t>(model.seed) << 32) | t), start) {}

  // The rows of the tables for the vector at position i.
  TW_INLINE vi classes(int64_t i) const {
    const vi sum = maximum(load<vi>(channels_ + i) + class_, vi{});
    return sum < kHighest ? sum : splat(kHighest);
  }

  TW_INLINE Group next_noise() {
    Group noise{};
    if constexpr (dithered) {
      TW_UNROLLED for (int k = 0; k < kVectors; k += 2) {
        const Two drawn = draws_.next();
        noise.vectors[k] = plus_scaled(drawn.a, splat(kNoiseUnit), splat(-0.5f));
        noise.vectors[k + 1] = plus_scaled(drawn.b, splat(kNoiseUnit), splat(-0.5f));
      }
    }
    return noise;
  }

  // The entries of `table` for the symbols of the vector x at position i.
  TW_INLINE vi entries(const int32_t* table, int64_t i, vf x, vf noise) const {
    static_assert(kSymbols == 257, "the product below");
    const vi rows = classes(i);
    return gathered(table + 128, (rows << 8) + rows + symbols(x, noise, 128.0f));
  }

  TW_INLINE vf values(vi symbols, vf noise) const {
    const vf units = dithered ? to_float(symbols) - noise * share_ : to_float(symbols);
    return clamped(units * step_, kLargest);
  }

  TW_INLINE vf escape_values(vf x, vf noise) const {
    if constexpr (!dithered) return x;
    return absolute(x * inverse_) < kFar ? values(symbols(x, noise, 2 * kFar), noise) : x;
  }

 private:
  static constexpr int32_t kLower = dithered ? kLowerClasses : 0, kHighest = kLower + kClasses - 1;
  const int32_t* channels_;
  int32_t class_;
  float step_, inverse_, share_;
  Draws<false, true> draws_;  // A token has at most 2**16 values, so its positions are regular.

  TW_INLINE vi symbols(vf x, vf noise, float limit) const {
    return nearest(clamped(dithered ? x * inverse_ + noise : x * inverse_, limit));
  }
};

// Calls f(E{}, values, whether the model has dither, as a type).
template <class F>
TW_INLINE auto with_model(const Tokens& x, const EntropyModel& model, const F& f) {
  return with_values(x, [&](auto e, auto* p) { return model.steps ? f(e, p, std::true_type{}) : f(e, p, std::false_type{}); });
}

inline void magnitudes(const Tokens& x, int64_t first, const float* factors, int32_t* by_token, int32_t* by_channel) {
  with_values(x, [&](auto e, const auto* p) {
    const int64_t width = x.width;
    for (int64_t t = 0; t < x.count; ++t, p += width) {
      const int32_t counts = first + t < (1 << 19) ? -1 : 0;  // more would overflow
      const float factor = factors[t];
      vi total{};
      for (int64_t i = 0; i < width; i += W) {
        __builtin_prefetch(p + i + kValuesAhead);
        const vi units = nearest(least(absolute(decltype(e)::load(p + i)) * factor * 256.0f, splat(4095.0f)));
        store(by_channel + i, load<vi>(by_channel + i) + (units & counts));
        total += units;
      }
      by_token[t] = static_cast<int32_t>(total_of(total));
    }
  });
}

inline int64_t cost(const Tokens& x, const EntropyModel& model, int64_t stride) {
  return with_model(x, model, [&](auto e, const auto* p, auto dithered) {
    int64_t total = 0, i = 0;
    for (int64_t t = 0; t < x.count; ++t, p += x.width, i -= x.width) {
      vi costs{};
      for (; i < x.width; i += stride * kGroup) {
        Quantizer<decltype(dithered)::value> quantizer(model, t, i);
        const Group noise = quantizer.next_noise();
        TW_UNROLLED for (int k = 0; k < kVectors; ++k) {
          costs += quantizer.entries(model.table, i + k * W, decltype(e)::load(p + i + k * W), noise.vectors[k]);
        }
      }
      total += total_of(costs);
    }
    return total;
  });
}

// rANS codes backwards, so both streams are written from their ends.
template <class E, bool dithered>
BlockSize encode_as(const typename E::T* x, int64_t count, int64_t width, int64_t first, const EntropyModel model,
                    uint16_t* const words_end, float* const escapes_end) {
  int32_t* const entries = static_cast<int32_t*>(scratch(kValueSlot, 4 * width));
  uint16_t* words = words_end;
  float* escapes = escapes_end;
  vi states[kVectors];
  for (vi& state : states) state = splat(kLeastState);
  for (int64_t t = count; t--;) {
    const typename E::T* const p = x + t * width;
    Quantizer<dithered> quantizer(model, first + t, 0);
    vi any{};  // The symbols come first, in a loop of their own, so that the states stay in registers.
    for (int64_t i = 0; i < width; i += kGroup) {
      const Group noise = quantizer.next_noise();
      TW_UNROLLED for (int k = 0; k < kVectors; ++k) {
        const vi entry = quantizer.entries(model.table, i + k * W, E::load(p + i + k * W), noise.vectors[k]);
        store(entries + i + k * W, entry);
        any |= entry;
      }
    }
    for (int64_t i = any_negative(any) ? width : 0; (i -= W) >= 0;)
      for (uint32_t lanes = signs_of(load<vi>(entries + i)); lanes;) {
        const int j = 31 - __builtin_clz(lanes);
        const Group noise = Quantizer<dithered>(model, first + t, i - i % kGroup).next_noise();
        *--escapes = quantizer.escape_values(E::load(p + i), noise.vectors[i % kGroup / W])[j];
        lanes ^= 1u << j;
      }
    const typename E::T* const next = t ? p - width : p;  // The hardware does not foresee this order.
    for (int64_t i = width; (i -= kGroup) >= 0;) {
      TW_UNROLLED for (int k = 0; k < kGroup; k += 64 / sizeof *p) __builtin_prefetch(next + i + k);
      TW_UNROLLED for (int k = kVectors - 1; k >= 0; --k) {
        const vi entry = load<vi>(entries + i + k * W);
        const vi frequency = (entry >> kSlotBits) & (kSlots - 1);
        const vf inverse = 0.999999f / to_float(frequency);  // so that the quotient is exact, or one short
        const vi is_full = states[k] >= frequency << (31 - kSlotBits);
        words = pushed(words, states[k], is_full);
        const vi state = is_full ? states[k] >> 16 : states[k];
        const vi quotient = truncate(to_float(state) * inverse), rest = state - quotient * frequency;
        const vi carry = (rest >= frequency) & (kSlots - frequency);
        states[k] = (quotient << kSlotBits) + (entry & (kSlots - 1)) + rest + carry;
      }
    }
  }
  words -= kStateWords;
  std::memcpy(words, states, sizeof states);
  return {words_end - words, escapes_end - escapes};
}

inline BlockSize encode(const Tokens& x, int64_t first, const EntropyModel& model, uint16_t* words, float* escapes) {
  return with_model(x, model, [&](auto e, const auto* p, auto dithered) {
    return encode_as<decltype(e), decltype(dithered)::value>(p, x.count, x.width, first, model, words, escapes);
  });
}

// The words are at least the states, and are followed by padding.
template <class E, bool dithered>
int64_t decode_as(const uint16_t* words, const uint16_t* const end, const EntropyModel model, typename E::T* y,
                  int64_t count, int64_t width, int64_t first, int32_t* places) {
  int64_t escapes = 0;
  vi states[kVectors];
  std::memcpy(states, words, sizeof states);
  words += kStateWords;
  for (const vi state : states)
    if (any_negative(state < kLeastState)) return -1;
  for (int64_t t = 0; t < count; ++t) {
    Quantizer<dithered> quantizer(model, first + t, 0);
    for (int64_t i = 0; i < width; i += kGroup) {
      const Group noise = quantizer.next_noise();
      TW_UNROLLED for (int k = 0; k < kVectors; ++k) {
        const vi classes = quantizer.classes(i + k * W);
        const vi entry = gathered(model.table, (classes << kSlotBits) + (states[k] & (kSlots - 1)));
        const vi state = ((entry >> kSlotBits) & (kSlots - 1)) * (states[k] >> kSlotBits) + (entry & (kSlots - 1));
        const vi is_low = state < kLeastState, refilled = (state << 16) | pulled(words, is_low);
        states[k] = is_low ? refilled : state;
        const vi symbols = entry >> 24;
        const int64_t place = t * width + i + k * W;
        E::store(y + place, quantizer.values(symbols, noise.vectors[k]));
        if (__builtin_expect(any_negative(symbols == kEscape), 0))
          for (uint32_t lanes = signs_of(symbols == kEscape); lanes; lanes &= lanes - 1)
            places[escapes++] = static_cast<int32_t>(place + __builtin_ctz(lanes));
      }
      if (words > end) return -1;
    }
  }
  for (const vi state : states)
    if (any_negative(state != kLeastState)) return -1;
  return words == end ? escapes : -1;
}

inline int64_t decode(const uint16_t* words, int64_t word_count, const EntropyModel& model, const Tokens& y, int64_t first,
                      int32_t* places) {
  return with_model(y, model, [&](auto e, auto* p, auto dithered) {
    return decode_as<decltype(e), decltype(dithered)::value>(words, words + word_count, model, p, y.count, y.width, first,
                                                             places);
  });
}

inline void put_escapes(const float* escapes, const int32_t* places, int64_t count, const Tokens& y) {
  with_values(y, [&](auto e, auto* p) {
    for (int64_t k = 0; k < count; ++k) store_part<decltype(e)>(p + places[k], splat(escapes[k]), 1);
  });
}

}  // namespace entropy
}  // namespace TW_NS
}  // namespace tw

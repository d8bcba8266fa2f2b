// The randomized Hadamard rotation of native/hadamard.py: its signs, and butterflies of vectors.
#pragma once

#include <cstdint>

#include "noise.h"
#include "simd.h"

namespace tw {
namespace TW_NS {

constexpr uint32_t kSignSeed = 0x3C6EF372;

// The signs of positions 32 i … 32 i + 31: bit k is set where that of position 32 i + k is -1.
TW_INLINE uint32_t sign_word(int64_t i) { return mix(static_cast<uint32_t>(i) ^ kSignSeed); }

// x with the signs of lanes turned where the bits of `word` from the `first` on are set.
TW_INLINE vf turned_by(vf x, uint32_t word, int first = 0) {
#if defined(__AVX512F__)
  const __m512i bits = reinterpret_cast<__m512i>(x);
  return reinterpret_cast<vf>(
      _mm512_mask_xor_epi32(bits, static_cast<__mmask16>(word >> first), bits, _mm512_set1_epi32(INT32_MIN)));
#elif defined(__AVX2__)
  const vu up = vu{31, 30, 29, 28, 27, 26, 25, 24} - static_cast<uint32_t>(first);
  return float_of(bits_of(x) ^ (reinterpret_cast<vi>((vu{} + word) << up) & INT32_MIN));
#else
  vi bit;
  for (int k = 0; k < W; ++k) bit[k] = 1 << k;
  return float_of(bits_of(x) ^ (((splat(static_cast<int32_t>(word >> first)) & bit) == bit) & INT32_MIN));
#endif
}

// Lanes `h` apart change places; 2 h <= W.
template <int h>
TW_INLINE vf swapped(vf x) {
#if defined(__AVX512F__)
  const __m512 v = reinterpret_cast<__m512>(x);
  if constexpr (h == 1) return reinterpret_cast<vf>(_mm512_permute_ps(v, 0xB1));
  if constexpr (h == 2) return reinterpret_cast<vf>(_mm512_permute_ps(v, 0x4E));
  if constexpr (h == 4) return reinterpret_cast<vf>(_mm512_shuffle_f32x4(v, v, 0xB1));
  return reinterpret_cast<vf>(_mm512_shuffle_f32x4(v, v, 0x4E));
#elif defined(__AVX2__)
  const __m256 v = reinterpret_cast<__m256>(x);
  if constexpr (h == 1) return reinterpret_cast<vf>(_mm256_permute_ps(v, 0xB1));
  if constexpr (h == 2) return reinterpret_cast<vf>(_mm256_permute_ps(v, 0x4E));
  return reinterpret_cast<vf>(_mm256_permute2f128_ps(v, v, 1));
#elif defined(__x86_64__)
  const __m128 v = reinterpret_cast<__m128>(x);
  return reinterpret_cast<vf>(h == 1 ? _mm_shuffle_ps(v, v, 0xB1) : _mm_shuffle_ps(v, v, 0x4E));
#elif defined(__aarch64__)
  const float32x4_t v = reinterpret_cast<float32x4_t>(x);
  return reinterpret_cast<vf>(h == 1 ? vrev64q_f32(v) : vextq_f32(v, v, 2));
#else
  vf y;
  for (int k = 0; k < W; ++k) y[k] = x[k ^ h];
  return y;
#endif
}

// The butterfly of lanes `h` apart: a + b in the lower one, a - b in the upper.
template <int h>
TW_INLINE vf crossed(vf x) {
#if defined(__AVX512F__) || defined(__FMA__)
  vf one;
  for (int k = 0; k < W; ++k) one[k] = k & h ? -1.0f : 1.0f;
  return plus(x, swapped<h>(x), one);  // ± x is exact: one rounding
#else
  vi sign;
  for (int k = 0; k < W; ++k) sign[k] = k & h ? INT32_MIN : 0;
  return swapped<h>(x) + float_of(bits_of(x) ^ sign);
#endif
}

// Strides below `size` (at most W) within each register.
template <int size>
TW_INLINE vf crossed_below(vf x) {
  if constexpr (size > 8) x = crossed<8>(x);
  if constexpr (size > 4) x = crossed<4>(x);
  if constexpr (size > 2) x = crossed<2>(x);
  if constexpr (size > 1) x = crossed<1>(x);
  return x;
}

// Butterflies of whole vectors, with strides of count / 2 … 1 vectors.
template <int count>
TW_INLINE void cross_vectors(vf* v) {
#pragma GCC unroll 3
  for (int h = count / 2; h; h /= 2)
#pragma GCC unroll 8
    for (int k = 0; k < count; ++k)
      if (!(k & h)) {
        const vf a = v[k], b = v[k + h];
        v[k] = a + b;
        v[k + h] = a - b;
      }
}

// Steps 2 and 3 on n values in groups, of which the last may be short (in transform.h).
void transform_groups(float* x, int64_t n, int64_t group);

// Calls f(i, word) for the vectors at i = a, a + W, … below b, where `word` holds their signs in its
// lowest bits; `a` is a multiple of 32.
template <class F>
TW_INLINE void for_signs(int64_t a, int64_t b, const F& f) {
  for (int64_t i = a; i < b; i += 32) {
    uint32_t word = sign_word(i / 32);
    for (int k = 0; k < 32 && i + k < b; k += W, word >>= W & 31) f(i + k, word);
  }
}

}  // namespace TW_NS
}  // namespace tw

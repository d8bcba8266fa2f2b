// What codes stand for: a format's levels, and the values that they are in a group.
#pragma once

#include "floats.h"
#include "format.h"

namespace tw {
namespace TW_NS {

// How a code becomes its level. Each gives the same floats, where it can be used at all.
enum Lookup {
  kTable,    // from a vector that holds them all
  kWhole,    // it is the code
  kCentred,  // code - middle
  kSteps,    // (code - middle) * unit
  kSigns,    // one of two magnitudes, the outer one for the first and the last code
};

// For one or two bits, where those are not all.
constexpr Lookup kFew = W > 4 ? kTable : kSigns;

// The levels of a format, which a group scales and moves.
struct Codebook {
  Mode mode;
  int bits;
  bool symmetric;
  float middle, unit = 1.0f;
  alignas(64) float levels[16];  // by code, where that is looked up

  explicit Codebook(const tw_format& f)
      : mode(mode_of(f)), bits(f.bits), symmetric(f.flags & TW_SYMMETRIC), middle(static_cast<float>(1 << (bits - 1))) {
    if (mode == kSymmetric) middle -= 1.0f;
    if (mode == kStdMany) middle -= 0.5f, unit = kUniformStep[bits];
    if (bits <= 4)
      for (int k = 0; k < 16; ++k) levels[k] = level(k & ((1 << bits) - 1));
  }

  Lookup lookup() const {
    if (W == 16 && bits <= 4) return kTable;
    switch (mode) {
      case kAffine: return kWhole;
      case kSymmetric: return kCentred;
      case kStdMany: return kSteps;
      default: return kFew;
    }
  }

 private:
  float level(int code) const {
    switch (mode) {
      case kAffine: return static_cast<float>(code);
      case kStd1: return code ? kLloyd1 : -kLloyd1;
      case kStd2: return (code < 2 ? -1.0f : 1.0f) * kLloyd2[code == 0 || code == 3];
      default: return (static_cast<float>(code) - middle) * unit;
    }
  }
};

// One group's codes to values.
template <Lookup lookup>
struct Dequantizer {
  vf scale, offset;
  vf levels;  // kTable: the values themselves
  vf middle, unit;
  vi half, top;
  vf inner, outer;

  TW_INLINE Dequantizer(const Codebook& book, float scale_, float offset_)
      : scale(splat(scale_)), offset(splat(book.symmetric ? -0.0f : offset_)) {  // -0.0 changes nothing
    if constexpr (lookup == kTable) levels = load<vf>(book.levels) * scale + offset;
    if constexpr (lookup == kCentred || lookup == kSteps) middle = splat(book.middle), unit = splat(book.unit);
    if constexpr (lookup == kSigns) {
      half = splat(1 << (book.bits - 1)), top = splat((1 << book.bits) - 1);
      outer = splat(book.levels[(1 << book.bits) - 1]), inner = splat(book.levels[1 << (book.bits - 1)]);
    }
  }

  TW_INLINE vf operator()(vi code) const {
    if constexpr (lookup == kTable) {
#if defined(__AVX512F__)
      return reinterpret_cast<vf>(
          _mm512_permutexvar_ps(reinterpret_cast<__m512i>(code), reinterpret_cast<__m512>(levels)));
#elif defined(__AVX2__)
      return reinterpret_cast<vf>(
          _mm256_permutevar8x32_ps(reinterpret_cast<__m256>(levels), reinterpret_cast<__m256i>(code)));
#endif
    }
    vf level = to_float(code);
    if constexpr (lookup == kCentred) return (level - middle) * scale;  // symmetric: without offset
    if constexpr (lookup == kSteps) level = (level - middle) * unit;
    if constexpr (lookup == kSigns) {
      const vf magnitude = ((code == 0) | (code == top)) ? outer : inner;
      level = float_of(bits_of(magnitude) | ((code < half) & INT32_MIN));
    }
    return level * scale + offset;
  }
};

// The values of codes[0 …], which stand at [a, b) of a row, into the sink: whole pairs of vectors, also where
// a group ends within one.
template <class Sink>
using Valuing = void (*)(const Codebook& book, const Row& layout, const uint8_t* row, const uint8_t* codes, int64_t a,
                         int64_t b, Sink& out);

template <Lookup lookup, class Sink>
void put_codes(const Codebook& book, const Row& layout, const uint8_t* row, const uint8_t* codes, int64_t a, int64_t b,
               Sink& out) {
  Sink sink = out;  // a local one, whose parts can stay in registers
  codes -= a;
  int64_t g = layout.whole_groups(a);
  for (int64_t end = (g + 1) * layout.group; a < b; a = end, end += layout.group, ++g) {
    float scale, offset;
    layout.get(row, g, &scale, &offset);
    const Dequantizer<lookup> dequantizer(book, scale, offset);
    const int64_t until = std::min(end, b);
    for (int64_t i = a; i < until; i += 2 * W)
      sink.template put2<false>(i, {dequantizer(load_codes(codes + i)), dequantizer(load_codes(codes + i + W))});
  }
  out = sink;
}

#if defined(__AVX2__) && !defined(__AVX512F__)
// The same for bfloat16 from at most 4 bits: a group's 16 values are rounded once, and their low and their high
// bytes looked up 32 at a time. Codes are read up to a multiple of that.
template <bool streaming>
void put_codes_by_bytes(const Codebook& book, const Row& layout_, const uint8_t* row, const uint8_t* codes, int64_t a,
                        int64_t b, Write<B16, streaming>& out) {
  const Row layout = layout_;  // a local one, whose parts can stay in registers
  const Two levels = F32::load2<false>(book.levels);
  const __m256i apart = _mm256_broadcastsi128_si256(_mm_setr_epi8(0, 2, 4, 6, 8, 10, 12, 14, 1, 3, 5, 7, 9, 11, 13, 15));
  uint16_t* const y = out.y;
  codes -= a;
  int64_t g = layout.whole_groups(a);
  for (int64_t end = (g + 1) * layout.group; a < b; a = end, end += layout.group, ++g) {
    float scale, offset;
    layout.get(row, g, &scale, &offset);
    if (layout.symmetric) offset = -0.0f;  // which changes nothing
    const vi values = B16::halves2<false>({levels.a * scale + offset, levels.b * scale + offset});
    const __m256i bytes = _mm256_shuffle_epi8(reinterpret_cast<__m256i>(values), apart);
    const __m256i lows = _mm256_permute4x64_epi64(bytes, 0x88), highs = _mm256_permute4x64_epi64(bytes, 0xDD);
    const int64_t until = std::min(end, b);
    for (int64_t i = a; i < until; i += 4 * W) {
      const __m256i code = _mm256_permute4x64_epi64(reinterpret_cast<__m256i>(load<vi>(codes + i)), 0xD8);
      const __m256i low = _mm256_shuffle_epi8(lows, code), high = _mm256_shuffle_epi8(highs, code);
      put<streaming>(y + i, reinterpret_cast<vi>(_mm256_unpacklo_epi8(low, high)));
      if (i + 2 * W < until) put<streaming>(y + i + 2 * W, reinterpret_cast<vi>(_mm256_unpackhi_epi8(low, high)));
    }
  }
}
#endif

template <class Sink>
Valuing<Sink> valuing_of(const Codebook& book) {
#if defined(__AVX2__) && !defined(__AVX512F__)
  if constexpr (std::is_same<Sink, Write<B16, false>>::value || std::is_same<Sink, Write<B16, true>>::value)
    if (book.bits <= 4) return put_codes_by_bytes;
#endif
  switch (book.lookup()) {
    case kWhole: return put_codes<kWhole, Sink>;
    case kCentred: return put_codes<kCentred, Sink>;
    case kSteps: return put_codes<kSteps, Sink>;
    default: return put_codes<kFew, Sink>;
  }
}

// Codes to values, at most kAtOnce, of any groups and for any sink. Codes are read up to whole pairs of vectors.
template <class Sink>
class Valuer {
 public:
  Valuer(const Codebook& book, const Row& layout)
      : book_(book), layout_(layout), put_(valuing_of<Sink>(book)), put_floats_(valuing_of<Direct>(book)) {}

  void put(const uint8_t* row, const uint8_t* codes, int64_t a, int64_t b, Sink& sink) const {
    const int64_t first_end = (layout_.whole_groups(a) + 1) * layout_.group;
    if ((b - a) % (2 * W) == 0 && (layout_.group % (2 * W) == 0 || first_end >= b))
      return put_(book_, layout_, row, codes, a, b, sink);
    alignas(64) float room[kAtOnce + 2 * W];
    Direct floats{room - a};
    put_floats_(book_, layout_, row, codes, a, b, floats);
    sink = put_floats(room - a, a, b, sink);
  }

 private:
  typedef Write<F32, false> Direct;
  const Codebook& book_;
  const Row& layout_;
  const Valuing<Sink> put_;
  const Valuing<Direct> put_floats_;
};

}  // namespace TW_NS
}  // namespace tw

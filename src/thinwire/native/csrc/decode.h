// Payloads to rows of values, as native/reference.py defines them.
#pragma once

#include "codebook.h"
#include "planes.h"

namespace tw {
namespace TW_NS {

#if defined(__AVX512F__)

// A group's values by code.
typedef Dequantizer<kTable> Table;

// The values of a whole block of 4-bit codes at `start`: both halves of a byte index a table as they
// are. `first` and `second` are those of the block's halves, 128 values each.
template <class Sink>
TW_INLINE void dequantize_nibbles(const Table& first, const Table& second, const uint8_t* packed, int64_t start,
                                  int64_t a, int64_t b, Sink& sink) {
  for (int64_t j = a; j < b; j += 2 * W) {
    const vi p = load_codes(packed + j), q = load_codes(packed + j + W);
    sink.template put2<false>(start + j, {first(p), first(q)});
    sink.template put2<false>(start + kBlock / 2 + j, {second(shift_right(p, 4)), second(shift_right(q, 4))});
  }
}

// The whole blocks of [a, b); where they end.
template <class Sink>
int64_t decode_nibbles(const Codebook& book, const Row& layout, int64_t a, int64_t b, const uint8_t* row, Sink& out) {
  constexpr int64_t kHalf = kBlock / 2;
  Sink sink = out;  // a local one, whose parts can stay in registers
  const auto table = [&](int64_t g) __attribute__((always_inline)) {
    float scale, offset;
    layout.get(row, g, &scale, &offset);
    return Table(book, scale, offset);
  };
  int64_t g = layout.whole_groups(a);
  if (layout.group <= kHalf) {
    const int64_t size = layout.group, apart = layout.whole_groups(kHalf);
    for (; b - a >= kBlock; a += kBlock, g += 2 * apart)
      for (int64_t k = 0; k < apart; ++k)
        dequantize_nibbles(table(g + k), table(g + apart + k), row + layout.code_at(a), a, k * size, (k + 1) * size,
                           sink);
  } else {
    int64_t left = (g + 1) * layout.group - a;  // of the group, in values
    Table now = table(g);
    const auto advance = [&]() __attribute__((always_inline)) {
      const Table before = now;
      if ((left -= kHalf) == 0 && g + 1 < layout.groups) now = table(++g), left = layout.group;
      return before;
    };
    for (; b - a >= kBlock; a += kBlock) {
      const Table low = advance(), high = advance();
      dequantize_nibbles(low, high, row + layout.code_at(a), a, 0, kHalf, sink);
    }
  }
  out = sink;
  return a;
}

// Whether that can be done: for groups that halve half a block, or are a multiple of it.
inline bool has_nibbles(const Codebook& book, int64_t group) {
  return book.bits == 4 && group % (2 * W) == 0 && (group % (kBlock / 2) == 0 || kBlock / 2 % group == 0);
}

#else

template <class Sink>
int64_t decode_nibbles(const Codebook&, const Row&, int64_t a, int64_t, const uint8_t*, Sink&) { return a; }
inline bool has_nibbles(const Codebook&, int64_t) { return false; }

#endif

// Decodes rows of one length.
template <class Sink>
class Decoder {
 public:
  Decoder(const tw_format& f, int64_t n)
      : layout_(f, n), book_(f), unpack_(unpack_of(f.bits)), nibbles_(has_nibbles(book_, layout_.group)),
        valuer_(book_, layout_) {}

  // Values [a, b) of a row, as Kernels::decode says, into the sink.
  void run(int64_t a, int64_t b, const uint8_t* row, Sink& sink) const {
    if (nibbles_) a = decode_nibbles(book_, layout_, a, b, row, sink);
    alignas(64) uint8_t codes[kPiece + 2 * W];
    for (int64_t stop; a < b; a = stop) {
      stop = std::min(a + kPiece, b);
      const uint8_t* const packed = row + layout_.code_at(a);
      for (int k = 0; k <= (stop - a) / 8 * layout_.bits; k += 64) __builtin_prefetch(packed + kAhead + k);
      unpack_(packed, stop - a, codes);
      valuer_.put(row, codes, a, stop, sink);
    }
  }

 private:
  static constexpr int64_t kPiece = 1024, kAhead = 2048;  // values; bytes of the payload that are fetched early
  const Row layout_;
  const Codebook book_;
  const Unpack unpack_;
  const bool nibbles_;
  const Valuer<Sink> valuer_;
};

}  // namespace TW_NS
}  // namespace tw

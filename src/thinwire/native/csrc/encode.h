// Rows of values to payloads, as native/reference.py defines them.
//
// Two ways lead to the same bytes. The fast one takes W groups at a time, so that scales are computed
// in vectors, and leaves out what ordinary groups do not need. Groups that might (values that are not
// finite, scales near the ends of float32, odd sizes) go the careful way, one at a time.
#pragma once

#include "batch.h"

namespace tw {
namespace TW_NS {

// Codes waiting to be packed; whole blocks leave as the buffer fills.
struct Pending {
  static constexpr int64_t kRoom = 2 * kAtOnce;
  alignas(64) uint8_t codes[kRoom + 64];
  int64_t filled = 0;
  uint8_t* out = nullptr;
  const Pack pack;
  const int bits;

  explicit Pending(int bits_) : pack(pack_of(bits_)), bits(bits_) {}
  void begin(uint8_t* out_) { filled = 0, out = out_; }
  // Room for kAtOnce codes.
  TW_INLINE uint8_t* end() { return codes + filled; }
  TW_INLINE void add(int64_t count) {
    filled += count;
    if (filled >= kAtOnce) flush(filled / kBlock * kBlock);
  }
  void flush(int64_t count) {
    pack(codes, count, out);
    out += count / 8 * bits;
    filled -= count;
    if (filled) std::memmove(codes, codes + count, filled);
  }
};

// Encodes rows of one length, batch by batch of groups. (To measure a batch before the one ahead of it
// is coded hides the time that scales take, but walks through memory to and fro, which costs more.)
template <class S, class Sink>
class Encoder {
 public:
  // `cached`: the values are in the cache, and what follows them may be no memory at all; to ask for that
  // takes longer than anything else here.
  Encoder(const tw_format& f, int64_t n, bool cached = false)
      : layout(f, n), book(f), stochastic(f.flags & TW_STOCHASTIC),
        batches_ahead(cached ? 0 : S::kBatchesAhead), scaler(book, Sink::wants),
        most(!suits_batches(layout.group) ? 0 : std::min<int64_t>(W, layout.whole_groups(kAtOnce))), pending(f.bits),
        code(coding_of<true, S, Sink>(book, stochastic)),
        code_plain(coding_of<true, Direct, Nowhere>(book, stochastic)),
        code_lifted(coding_of<false, Direct, Nowhere>(book, stochastic)) {}

  // Values [a, b) of a row: -1, or the place of one that cannot be coded.
  int64_t run(const S& source, Sink& sink, int64_t seed, uint8_t* row_, int64_t a, int64_t b) {
    row = row_;
    if (stochastic) noise = Noise(seed);
    pending.begin(row + layout.code_at(a));
    const Floats values = floats_of(source);
    const int64_t size = layout.group;
    int64_t g = layout.whole_groups(a), whole = layout.whole_groups(b - a);  // the next group, and whole ones left
    for (int64_t start = a; start < b;) {
      groups.size = size, groups.count = static_cast<int>(std::min(whole, most));
      groups.ahead = batches_ahead * groups.count * size;
      if (batches_ahead)
        for (int64_t i = 0; i < groups.count * size; i += kPage) source.prefetch(start + i + kPagesAhead * kPage);
      if (groups.count > 0 && suits_noise(start, groups.count * size) && measure_batch(source, values, start, g)) {
        code(groups, book, source, kept - start, start, noise, pending.end(), sink);
        pending.add(groups.count * size);
        start += groups.count * size;
        g += groups.count;
        whole -= groups.count;
        continue;
      }
      // the careful way, for as many groups as a batch would have had
      for (int k = 0; k < W && start < b; ++k, ++g, --whole, start += size) {
        const int64_t end = std::min(start + size, b);
        if (!code_group(values, g, start, end, sink)) return worst_of(values, start, end);
      }
    }
    if (pending.filled) pending.flush(pending.filled);
    return -1;
  }

 private:
  typedef Values<F32, false> Direct;
  static constexpr bool keeps = S::alternating && Sink::wants;
  // One line of each page of floats is asked for long before the others, so that its address is translated by then.
  static constexpr int64_t kPage = 1024, kPagesAhead = 8;

  const Row layout;
  const Codebook book;
  const bool stochastic;
  const int64_t batches_ahead;
  const Scaler scaler;
  const int64_t most;  // groups in a batch, if there are batches
  uint8_t* row = nullptr;
  Noise noise{0};
  bool mixed = kMaxima;  // whether groups seem to have values of either sign
  Groups groups;
  Pending pending;
  const Coding<S, Sink> code;
  const Coding<Direct, Nowhere> code_plain, code_lifted;
  alignas(64) float kept[kAtOnce + 2 * W];  // of a batch, or values of another type

  // Deviations are summed by halving, for which a group has to be a power of two.
  bool suits_batches(int64_t group) const {
    return group % (2 * W) == 0 && (is_range(book.mode) || (group & (group - 1)) == 0);
  }

  bool suits_noise(int64_t start, int64_t count) const { return !stochastic || is_regular(start, start + count); }

  // False, with nothing done, if one of the groups needs care.
  bool measure_batch(const S& source, const Floats& values, int64_t start, int64_t g) {
    vf scale, offset;
    if (is_range(book.mode)) {
      Ranges ranges;
      if constexpr (keeps)
        find(Keeping<S>{source, kept - start}, start, &ranges);
      else
        find(source, start, &ranges);
      if (!scaler.by_range(ranges, &groups, &scale, &offset)) return false;
    } else {
      const float* const x = values.read(start, groups.count * groups.size, kept);
      if (!scaler.by_deviation(x, &groups, &scale, &offset)) return false;
    }
    layout.put(row, g, groups.count, scale, offset);
    return true;
  }

  template <class V>
  void find(const V& from, int64_t start, Ranges* ranges) {
    const int64_t size = groups.size;
    const int count = groups.count;
    if (mixed && (size == 128 ? find_mixed_ranges<128>(from, start, count, size, ranges)
                              : find_mixed_ranges<0>(from, start, count, size, ranges)))
      return;
    size == 128 ? find_ranges<128>(from, start, count, size, ranges) : find_ranges<0>(from, start, count, size, ranges);
    mixed = kMaxima && all_true((ranges->lowest < 0) & (ranges->highest > 0));
  }

  // The careful way; false if the group cannot be coded.
  bool code_group(const Floats& values, int64_t g, int64_t a, int64_t b, Sink& sink) {
    Group one;
    const Floats here = b - a <= kAtOnce ? values.part(a, b, kept) : values;
    if (!measure(here, a, b, book.mode, book.bits, book.symmetric, &one)) return false;
    layout.put(row, g, one.scale, one.offset);
    groups.count = 1, groups.ahead = 0, groups.lift = one.lift;
    groups.scales[0] = one.scale, groups.offsets[0] = one.offset, groups.inverses[0] = one.inverse;
    Nowhere nowhere;
    for (int64_t i = a; i < b;) {
      const int64_t count = std::min(b - i, kAtOnce);
      const Direct x{here.read(i, count, kept) - i};
      groups.size = whole_pairs(count);
      const bool plain = one.plain && suits_noise(i, count);
      (plain ? code_plain : code_lifted)(groups, book, x, nullptr, i, noise, pending.end(), nowhere);
      if constexpr (Sink::wants) Valuer<Sink>(book, layout).put(row, pending.end(), i, i + count, sink);
      pending.add(count);
      i += count;
    }
    return true;
  }
};

}  // namespace TW_NS
}  // namespace tw

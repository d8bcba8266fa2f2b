// The C interface: chooses the level of the instruction set, walks over rows, shares out threads.
//
// A tensor is `rows` rows of `n` values, `stride` values apart. Where `lengths` is not null, only the
// first lengths[i] values of row i are coded. A payload is the rows' bytes, one after the other.
#include <algorithm>
#include <cstring>
#include <vector>

#include "cpu.h"
#include "level.h"
#include "ordinary.h"
#include "pool.h"

#ifdef _WIN32
#define TW_EXPORT extern "C" __declspec(dllexport)
#else
#define TW_EXPORT extern "C" __attribute__((visibility("default")))
#endif

namespace {

using tw::Kernels;
using tw::Reference;

// Best first. TW_HAS_V3 and TW_HAS_V4 are defined by the build where those levels are compiled in.
int supported(const Kernels** found) {
  int count = 0;
#ifdef TW_HAS_V4
  if (tw::runs_v4()) found[count++] = tw_kernels_v4();
#endif
#ifdef TW_HAS_V3
  if (tw::runs_v3()) found[count++] = tw_kernels_v3();
#endif
  found[count++] = tw_kernels_baseline();
  return count;
}

struct Levels {
  const Kernels* all[3];
  int count;
  const Kernels* active;
  Levels() : count(supported(all)), active(all[0]) {}
};

Levels& levels() {
  static Levels instance;
  return instance;
}

// Outputs of this many bytes are written past the caches: they would not stay there anyway.
constexpr int64_t kStreamingBytes = int64_t{8} << 20;
// Rows of so many values in all are still in the cache when they are used once more.
constexpr int64_t kValuesInCache = 1 << 13;
// Values that are worth waking another thread for.
constexpr int64_t kValuesPerPiece = 1 << 16;

int64_t dtype_size(int dtype) { return dtype == TW_F32 ? 4 : 2; }

// Some rows from number `first` on, and their first byte in the payload.
struct Piece {
  int64_t first;
  tw::Rows rows;
  int64_t at;
};

// Least common multiple of 256 and the groups, if that is a piece of sensible size; else 0.
int64_t unit_of(const tw_format& f, const tw_format* reference) {
  const int64_t other = reference ? reference->group : 1;
  if (f.group == 0 || other == 0) return 0;
  for (int64_t unit = f.group; unit <= kValuesPerPiece; unit += f.group)
    if (unit % 256 == 0 && unit % other == 0) return unit;
  return 0;
}

// Calls work(piece) for pieces that make up all rows, on `threads` threads; rows are cut only where
// there are too few of them. A piece is of at most `most` values, if of more than one row.
template <class F>
void for_pieces(const tw_format& f, const tw_format* reference, int64_t rows, int64_t n, const int64_t* lengths,
                int threads, int64_t most, const F& work) {
  const tw::OrdinaryFloats scope;
  const auto& kernels = *levels().active;
  const bool parallel = threads > 1 && rows * n >= 2 * kValuesPerPiece;
  if (parallel) most = std::min(most, std::max(kValuesPerPiece, rows * n / (8 * threads)));
  const int64_t unit = parallel && rows < 4 * threads ? unit_of(f, reference) : 0;
  const int64_t cut = unit ? kValuesPerPiece / unit * unit : INT64_MAX;  // values that a row is cut after
  if (unit) most = 0;
  std::vector<Piece> pieces;
  int64_t at = 0;
  for (int64_t r = 0; r < rows;) {
    const int64_t length = lengths ? lengths[r] : n;
    int64_t end = r + 1;
    while (end < rows && (!lengths || lengths[end] == length) && (end + 1 - r) * length <= most) ++end;
    const tw::Rows together = {end - r, length, 0, length};
    if (length && !parallel) work(Piece{r, together, at});
    for (int64_t a = 0; parallel && a < length; a += std::min(cut, length - a))
      pieces.push_back({r, {together.count, length, a, length - a > cut ? a + cut : length}, at});
    at += (end - r) * kernels.row_nbytes(f, length);
    r = end;
  }
  tw::Pool::instance().run(static_cast<int64_t>(pieces.size()), threads, [&](int64_t k) { work(pieces[k]); });
}

// Calls work(row, values, byte in the payload) for every row that has values, on `threads` threads;
// nbytes(values) says what a row takes.
template <class N, class F>
void for_rows(int64_t rows, int64_t n, const int64_t* lengths, int threads, const N& nbytes, const F& work) {
  if (n == 0) return;  // there may be any number of empty rows
  const tw::OrdinaryFloats scope;
  std::vector<int64_t> starts;
  if (lengths) {
    int64_t at = 0;
    for (int64_t r = 0; r < rows; ++r) {
      starts.push_back(at);
      at += nbytes(lengths[r]);
    }
  }
  const int64_t width = nbytes(n);
  const auto run = [&](int64_t r) {
    if (!lengths)
      work(r, n, r * width);
    else if (lengths[r])
      work(r, lengths[r], starts[r]);
  };
  if (threads <= 1 || rows * n < 2 * kValuesPerPiece) {
    for (int64_t r = 0; r < rows; ++r) run(r);
    return;
  }
  const int64_t batch = std::max<int64_t>(1, rows / (8 * threads));
  tw::Pool::instance().run((rows + batch - 1) / batch, threads, [&](int64_t k) {
    const int64_t end = std::min(rows, (k + 1) * batch);
    for (int64_t r = k * batch; r < end; ++r) run(r);
  });
}

// The first place that a piece reported.
class First {
 public:
  void report(int64_t place) {
    int64_t seen = least_.load(std::memory_order_relaxed);
    while (place < seen && !least_.compare_exchange_weak(seen, place, std::memory_order_relaxed)) {
    }
  }
  // What a kernel returned for a piece, of rows of a tensor with n values a row.
  void report(const Piece& p, int64_t n, int64_t place) {
    if (place >= 0) report((p.first + place / p.rows.n) * n + place % p.rows.n);
  }
  int64_t get() const {
    const int64_t least = least_.load(std::memory_order_relaxed);
    return least == INT64_MAX ? -1 : least;
  }

 private:
  std::atomic<int64_t> least_{INT64_MAX};
};

const char* at_row(const void* p, int64_t row, int64_t stride, int dtype) {
  return static_cast<const char*>(p) + row * stride * dtype_size(dtype);
}
char* at_row(void* p, int64_t row, int64_t stride, int dtype) {
  return static_cast<char*>(p) + row * stride * dtype_size(dtype);
}

const int64_t* at_row(const int64_t* seeds, int64_t row) { return seeds ? seeds + row : nullptr; }

void clear_rest(void* y, int64_t rows, int64_t n, int64_t stride, const int64_t* lengths, int dtype) {
  for (int64_t r = 0; r < rows; ++r)
    std::memset(at_row(y, r, stride, dtype) + lengths[r] * dtype_size(dtype), 0,
                (n - lengths[r]) * dtype_size(dtype));
}

}  // namespace

// Raised whenever a function's arguments or a struct's layout change.
TW_EXPORT int tw_abi_version() { return 15; }

// The levels that this machine can run, best first.
TW_EXPORT int tw_level_count() { return levels().count; }
TW_EXPORT const char* tw_level_name(int index) { return levels().all[index]->name; }

// The level in use; tests and measurements choose another (not while kernels run).
TW_EXPORT const char* tw_level() { return levels().active->name; }
TW_EXPORT int tw_set_level(const char* name) {
  for (int k = 0; k < levels().count; ++k)
    if (std::strcmp(levels().all[k]->name, name) == 0) {
      levels().active = levels().all[k];
      return 1;
    }
  return 0;
}

// Encode into `payload`; returns -1, or row * n + place of a value that cannot be coded.
TW_EXPORT int64_t tw_encode(const tw_format* f, int dtype, const void* x, int64_t rows, int64_t n, int64_t stride,
                            const int64_t* lengths, const int64_t* seeds, uint8_t* payload, int threads) {
  if (n == 0) rows = 0;  // there may be any number of empty rows
  First bad;
  const auto encode = levels().active->encode;
  for_pieces(*f, nullptr, rows, n, lengths, threads, INT64_MAX, [&](const Piece& p) {
    bad.report(p, n, encode(*f, p.rows, {dtype, at_row(x, p.first, stride, dtype), stride}, at_row(seeds, p.first),
                            payload + p.at));
  });
  return bad.get();
}

// Decode into y, whose values beyond each row's length become zero; returns -1, or 0 with y undefined
// if the payload's parameters are invalid.
TW_EXPORT int64_t tw_decode(const tw_format* f, const uint8_t* payload, int dtype, void* y, int64_t rows, int64_t n,
                            int64_t stride, const int64_t* lengths, int threads) {
  if (n == 0) rows = 0;
  First bad;
  const auto& kernels = *levels().active;
  const bool streaming = rows * n * dtype_size(dtype) >= kStreamingBytes;
  for_pieces(*f, nullptr, rows, n, lengths, threads, INT64_MAX, [&](const Piece& p) {
    bad.report(p, n, kernels.decode(*f, p.rows, payload + p.at, {dtype, at_row(y, p.first, stride, dtype), stride},
                                    streaming));
  });
  if (lengths) clear_rest(y, rows, n, stride, lengths, dtype);
  return bad.get() < 0 ? -1 : 0;
}

// The AQ-SGD step: the change of x from the references `from` into `payload`, and the references
// moved by what a receiver decodes into `to` (one pointer a row; the same ones to move them in place).
// References are TW_F32 or TW_BF16 values, or encoded in the format `packed`. With `energies`
// [rows, 2], also the sums of squares of each row's change and value. Returns -1, or the place of a
// value that cannot be coded, with all outputs undefined.
TW_EXPORT int64_t tw_delta_encode(const tw_format* f, int dtype, const void* x, int64_t rows, int64_t n,
                                  int64_t stride, const int64_t* lengths, int reference, const tw_format* packed,
                                  const void* const* from, void* const* to, const int64_t* seeds, uint8_t* payload,
                                  float* energies, int threads) {
  if (n == 0) {
    if (energies) std::memset(energies, 0, 2 * rows * sizeof *energies);
    return -1;
  }
  First bad;
  const auto& kernels = *levels().active;
  const int64_t blocks = (n + 255) / 256;
  // twice as much as there are blocks, since halving pads to a power of two
  std::vector<float> sums(energies ? rows * blocks * 4 : 0);
  // energies leave the values in the cache for what follows
  const int64_t most = energies ? kValuesInCache : INT64_MAX;
  for_pieces(*f, packed, rows, n, lengths, threads, most, [&](const Piece& p) {
    for (int64_t r = p.first; energies && r < p.first + p.rows.count; ++r) {
      float* const change = sums.data() + r * blocks * 4;
      kernels.energies(dtype, at_row(x, r, stride, dtype), {reference, packed}, from[r], p.rows.n, p.rows.a, p.rows.b,
                       change, change + 2 * blocks);
    }
    bad.report(p, n, kernels.delta_encode(*f, p.rows, {dtype, at_row(x, p.first, stride, dtype), stride},
                                          {reference, packed}, from + p.first, to + p.first,
                                          at_row(seeds, p.first), payload + p.at));
  });
  const tw::OrdinaryFloats scope;
  for (int64_t r = 0; energies && r < rows; ++r)
    for (int k = 0; k < 2; ++k)
      energies[2 * r + k] =
          kernels.total(sums.data() + (2 * r + k) * 2 * blocks, ((lengths ? lengths[r] : n) + 255) / 256);
  return bad.get();
}

// The receiver's half: references `from`, moved by the payload, into `to`, and as `dtype` into y, if
// that is not null. Returns -1, or 0 with `to` and y undefined if the payload's parameters are invalid
// or a reference would not be finite.
TW_EXPORT int64_t tw_delta_decode(const tw_format* f, const uint8_t* payload, int64_t rows, int64_t n,
                                  const int64_t* lengths, int reference, const tw_format* packed,
                                  const void* const* from, void* const* to, int dtype, void* y, int64_t stride,
                                  int threads) {
  if (n == 0) rows = 0;
  First bad;
  const auto& kernels = *levels().active;
  const bool streaming = rows * n * dtype_size(dtype) >= kStreamingBytes;
  for_pieces(*f, packed, rows, n, lengths, threads, INT64_MAX, [&](const Piece& p) {
    void* const out = y ? at_row(y, p.first, stride, dtype) : nullptr;
    bad.report(p, n, kernels.delta_decode(*f, p.rows, payload + p.at, {reference, packed}, from + p.first,
                                          to + p.first, {dtype, out, stride}, streaming));
  });
  if (y && lengths) clear_rest(y, rows, n, stride, lengths, dtype);
  return bad.get() < 0 ? -1 : 0;
}

// n values from x to y, at any addresses; one type is TW_BF16, the other that or TW_F32. Returns -1, or 0
// with y undefined if a value is not finite as bfloat16.
TW_EXPORT int64_t tw_cast(int from, const void* x, int to, void* y, int64_t n, int threads) {
  First bad;
  const auto cast = levels().active->cast;
  const bool streaming = n * dtype_size(to) >= kStreamingBytes;
  const int64_t pieces = std::max<int64_t>(n / kValuesPerPiece, n > 0);
  tw::Pool::instance().run(pieces, threads, [&](int64_t k) {
    const int64_t first = k * kValuesPerPiece, count = k + 1 < pieces ? kValuesPerPiece : n - first;
    if (!cast({from, at_row(x, first, 1, from), 0}, {to, at_row(y, first, 1, to), 0}, count, streaming)) bad.report(0);
  });
  return bad.get();
}

// Groups of 16 bytes, each byte two of 16 levels as `pairs` has them, times the group's bfloat16 scale.
// Loads bound it, so that one loop serves every level of the instruction set.
TW_EXPORT void tw_widen_nibbles(const uint8_t* codes, const uint16_t* scales, const uint64_t* pairs, float* y,
                                int64_t groups) {
  typedef uint64_t Two __attribute__((vector_size(16)));
  typedef float Four __attribute__((vector_size(16)));
  for (int64_t g = 0; g < groups; ++g) {
    const uint32_t bits = uint32_t{scales[g]} << 16;
    float scale;
    __builtin_memcpy(&scale, &bits, sizeof scale);
#pragma GCC unroll 8
    for (int k = 0; k < 8; ++k, codes += 2, y += 4) {
      const Four values = (Four)Two{pairs[codes[0]], pairs[codes[1]]} * scale;
      __builtin_memcpy(y, &values, sizeof values);
    }
  }
}

// Groups of 20 or 24 `bytes`, in the two planes that nibbles.py describes, times the group's bfloat16 scale.
// Each code is moved to the top of a word, which extends its sign on every instruction set.
TW_EXPORT void tw_widen_planes(const uint8_t* planes, const uint16_t* scales, float* y, int64_t groups, int64_t bytes) {
  typedef uint32_t Words __attribute__((vector_size(16)));
  typedef int32_t Signed __attribute__((vector_size(16)));
  typedef float Four __attribute__((vector_size(16)));
  const int extra = bytes == 24 ? 2 : 1;
  const uint32_t mask = extra == 2 ? 0x03030303 : 0x01010101;
  for (int64_t g = 0; g < groups; ++g, planes += bytes) {
    const uint32_t bits = uint32_t{scales[g]} << 16;
    float scale;
    __builtin_memcpy(&scale, &bits, sizeof scale);
    Words nibbles;
    uint32_t first, last;
    __builtin_memcpy(&nibbles, planes, sizeof nibbles);
    __builtin_memcpy(&first, planes + 16, sizeof first);
    __builtin_memcpy(&last, planes + bytes - 4, sizeof last);
    const Words rest = extra == 2 ? Words{first, last, first >> 2, last >> 2}
                                  : Words{first, first >> 1, first >> 2, first >> 3};
#pragma GCC unroll 2
    for (int half = 0; half < 2; ++half, y += 16) {
      const Words codes = (nibbles << (4 - 4 * half) & 0xF0F0F0F0) | (rest >> 4 * half & mask) << (4 - extra);
      Four byte[4];  // The values of each word's first byte, of its second, and so on.
#pragma GCC unroll 4
      for (int k = 0; k < 4; ++k) byte[k] = __builtin_convertvector((Signed)(codes << (24 - 8 * k)) >> 24, Four) * scale;
#pragma GCC unroll 4
      for (int word = 0; word < 4; ++word) {
        const Four values = {byte[0][word], byte[1][word], byte[2][word], byte[3][word]};
        __builtin_memcpy(y + 4 * word, &values, sizeof values);
      }
    }
  }
}

static const tw::TopKKernels& topk_kernels() { return levels().active->topk(); }

#include "attention_api.h"
#include "expect_api.h"
#include "expected_api.h"
#include "linear_api.h"
#include "tile_api.h"
#include "tokens_api.h"
#include "weighting_api.h"
#include "topk_api.h"
#include "weight_api.h"

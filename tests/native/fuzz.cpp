// Feeds the kernels what no codec would: damaged and made-up payloads, and floats of any bits.
//
//   fuzz SECONDS SEED [ITERATION [LAST]]
//
// Every input goes to every level of the instruction set, and all have to agree on the answer. The
// buffers are of exactly the right size: past their end (or before their start) lies memory that
// must not be touched, a page that is not there or, in the build with sanitizers, a red zone.
// Iterations are numbered and draw from (SEED, number) alone, so the one that a crash names can be
// run again by itself. Arguments that never come from outside (formats, sizes) are always valid.
// With LAST, a line for every iteration up to it says what came of it: machines are compared by those.
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <initializer_list>
#include <string>
#include <vector>

#include "attention_types.h"
#include "expected_types.h"
#include "fuzz_input.h"
#include "weight_types.h"

extern "C" {
int64_t tw_tokens_norms(const tw::Tokens* x, float* factors, float* energies, int64_t threads);
int64_t tw_entropy_encode(const tw::EntropyModel* model, const tw::Tokens* x, tw::EntropyStreams* streams, int64_t threads);
int64_t tw_entropy_decode(const tw::EntropyModel* model, const tw::EntropyStreams* streams, const tw::Tokens* y,
                          int64_t threads);
int64_t tw_weighting_inspect(const tw::References*, const tw::Sample*, float* largest, int64_t threads);
int64_t tw_weighting_weigh(const tw::Tokens* x, const tw::References*, const tw::Weighting*, const tw::Tokens* z,
                           int64_t threads);
int64_t tw_weighting_restore(const tw::Tokens* z, const float* steps, const tw::References*, const tw::Weighting*,
                             void* const* after, const tw::Sample*, const tw::Tokens* y, int64_t threads);
void tw_tokenwise_encode(const tw::Tokens* x, const float* factors, const uint8_t* bits, int64_t seed, float* scales,
                         uint8_t* planes);
void tw_tokenwise_decode(const uint8_t* planes, const float* scales, const uint8_t* bits, int64_t seed,
                         const tw::Tokens* y);
int tw_level_count();
const char* tw_level_name(int index);
int tw_set_level(const char* name);
int64_t tw_encode(const tw_format*, int dtype, const void* x, int64_t rows, int64_t n, int64_t stride,
                  const int64_t* lengths, const int64_t* seeds, uint8_t* payload, int threads);
int64_t tw_decode(const tw_format*, const uint8_t* payload, int dtype, void* y, int64_t rows, int64_t n,
                  int64_t stride, const int64_t* lengths, int threads);
int64_t tw_delta_encode(const tw_format*, int dtype, const void* x, int64_t rows, int64_t n, int64_t stride,
                        const int64_t* lengths, int reference, const tw_format* packed, const void* const* from,
                        void* const* to, const int64_t* seeds, uint8_t* payload, float* energies, int threads);
int64_t tw_delta_decode(const tw_format*, const uint8_t* payload, int64_t rows, int64_t n, const int64_t* lengths,
                        int reference, const tw_format* packed, const void* const* from, void* const* to, int dtype,
                        void* y, int64_t stride, int threads);
int64_t tw_topk_encode(int64_t rows, const int64_t* sizes, const int64_t* kept, const int64_t* widths,
                       int64_t modulus, int32_t dtype, const void* x, int64_t stride, uint8_t* out, int64_t capacity,
                       void* values, int64_t values_stride, int64_t* starts);
int32_t tw_topk_put_values(int64_t rows, const int64_t* sizes, const int64_t* kept, const int64_t* widths,
                           int64_t modulus, int32_t dtype, const uint8_t* coded, const int64_t* starts, uint8_t* out);
int32_t tw_topk_take_values(int64_t rows, const int64_t* sizes, const int64_t* kept, const int64_t* widths,
                            int64_t modulus, int32_t dtype, const uint8_t* payload, int64_t nbytes, uint8_t* coded);
int32_t tw_topk_decode(int64_t rows, const int64_t* sizes, const int64_t* kept, const int64_t* widths,
                       int64_t modulus, int32_t dtype, const uint8_t* payload, int64_t nbytes, const void* values,
                       int64_t values_stride, void* y, int64_t stride, int64_t width);
int64_t tw_tile_encode(int bits, int dtype, const void* x, int64_t rows, int64_t n, int64_t stride,
                       const int64_t* lengths, uint8_t* payload, int threads);
int64_t tw_tile_decode(int bits, const uint8_t* payload, int dtype, void* y, int64_t rows, int64_t n, int64_t stride,
                       const int64_t* lengths, int threads);
int64_t tw_expected_encode(const tw_format*, const tw_known*, int dtype, const void* x, const tw_becomes*,
                           int64_t ordinary, uint8_t* payload, float* energies, int threads);
int64_t tw_expected_decode(const tw_format*, const tw_known*, const uint8_t* payload, const tw_becomes*, int dtype,
                           void* y, int threads);
void tw_measure_columns(const tw::WideMatrix* x, float* largest, int threads);
void tw_quantize_matrix(const tw::WideMatrix* x, const float* importance, const tw::HeldMatrix* held, int threads);
int tw_has_attention();
void tw_attend(const tw::Attention* a, int is_backward, int threads);
int tw_has_product();
void tw_add_product(const tw::HeldMatrix* held, const float* x, float* y, int64_t tokens, int threads);
}

namespace {

// Calls visit(first) at every level; `first` for the one whose results the others have to match.
template <class F>
void at_every_level(const F& visit) {
  for (int k = 0; k < tw_level_count(); ++k) {
    require(tw_set_level(tw_level_name(k)), "no such level");
    visit(k == 0);
  }
}

// A payload that a peer might send: encoded and damaged, plausible, or any bytes.
void fill_payload(Random& random, const tw_format& f, const Shape& s, Memory& payload) {
  fill_bytes(random, payload.data(), payload.nbytes());
  if (random.once_in(5)) return;
  plausible(random, f, s, payload.data());
  if (random.once_in(2)) {
    Memory x(random, s.nbytes(), 4);
    fill_values(random, x.data(), s.values(), s.dtype);
    const std::vector<int64_t> seeds = draw_seeds(random, s.rows);
    tw_encode(&f, s.dtype, x.data(), s.rows, s.n, s.stride, s.given(), seeds.data(), payload.data(), s.threads);
  }
  damage(random, payload.data(), payload.nbytes());
}

// The rows' bytes of `y` must be those of `first`; what is between rows must be as it was.
bool same_rows(const Shape& s, const uint8_t* y, const uint8_t* first) {
  for (int64_t r = 0; r < s.rows; ++r) {
    const int64_t at = r * s.stride * itemsize(s.dtype), nbytes = s.n * itemsize(s.dtype);
    if (std::memcmp(y + at, first + at, static_cast<size_t>(nbytes))) return false;
  }
  return true;
}
constexpr uint8_t kGap = 0xA5;
bool gaps_untouched(const Shape& s, const uint8_t* y) {
  for (int64_t r = 0; r + 1 < s.rows; ++r)
    for (int64_t i = (r * s.stride + s.n) * itemsize(s.dtype); i < (r + 1) * s.stride * itemsize(s.dtype); ++i)
      if (y[i] != kGap) return false;
  return true;
}

bool same(const Memory& a, const Memory& b) {
  return std::memcmp(a.data(), b.data(), static_cast<size_t>(a.nbytes())) == 0;
}

// What came of this iteration, in one number.
uint64_t digest_now;

void note(const void* p, int64_t nbytes) {
  for (int64_t i = 0; i < nbytes; i += 8) {
    uint64_t word = 0;
    std::memcpy(&word, static_cast<const uint8_t*>(p) + i, static_cast<size_t>(std::min<int64_t>(8, nbytes - i)));
    digest_now = (digest_now ^ word) * 0x9E3779B97F4A7C15u;
    digest_now ^= digest_now >> 32;
  }
}

// Notes the answer and, if the input was accepted, the results; returns whether it was.
bool noted(int64_t answer, bool accepted, std::initializer_list<const Memory*> results) {
  note(&answer, sizeof answer);
  for (const Memory* memory : results)
    if (accepted) note(memory->data(), memory->nbytes());
  return accepted;
}

bool fuzz_decode(Random& random) {
  const tw_format f = draw_format(random);
  const Shape s = draw_shape(random);
  Memory payload(random, payload_nbytes(f, s), 1), y(random, s.nbytes(), 4), first(random, s.nbytes(), 4);
  fill_payload(random, f, s, payload);
  int64_t answer = 0;
  at_every_level([&](bool is_first) {
    std::memset(y.data(), kGap, static_cast<size_t>(y.nbytes()));
    const int64_t found =
        tw_decode(&f, payload.data(), s.dtype, y.data(), s.rows, s.n, s.stride, s.given(), s.threads);
    require(found == -1 || found == 0, "tw_decode: an answer that is none");
    require(gaps_untouched(s, y.data()), "tw_decode: wrote between rows");
    if (is_first) answer = found, std::memcpy(first.data(), y.data(), static_cast<size_t>(y.nbytes()));
    require(found == answer, "tw_decode: levels disagree about validity");
    require(found >= 0 || same_rows(s, y.data(), first.data()), "tw_decode: levels decode differently");
  });
  return noted(answer, answer < 0, {&first});
}

bool fuzz_encode(Random& random) {
  const tw_format f = draw_format(random);
  const Shape s = draw_shape(random);
  Memory x(random, s.nbytes(), 4), payload(random, payload_nbytes(f, s), 1), first(random, payload.nbytes(), 1);
  fill_values(random, x.data(), s.values(), s.dtype);
  const std::vector<int64_t> seeds = draw_seeds(random, s.rows);
  int64_t answer = 0;
  at_every_level([&](bool is_first) {
    const int64_t place =
        tw_encode(&f, s.dtype, x.data(), s.rows, s.n, s.stride, s.given(), seeds.data(), payload.data(), s.threads);
    require(place >= -1 && place < std::max<int64_t>(1, s.rows * s.n), "tw_encode: a place that is none");
    if (is_first) answer = place, std::memcpy(first.data(), payload.data(), static_cast<size_t>(payload.nbytes()));
    require(place == answer, "tw_encode: levels disagree about codability");
    require(place >= 0 || same(payload, first), "tw_encode: levels encode differently");
  });
  return noted(answer, answer < 0, {&first});
}

// References: float32, bfloat16, or an integer format.
struct Reference {
  int dtype;
  bool is_packed;
  tw_format packed;
  const tw_format* format() const { return is_packed ? &packed : nullptr; }
  int64_t nbytes(int64_t n) const { return is_packed ? row_nbytes(packed, n) : n * itemsize(dtype); }
};

Reference draw_reference(Random& random) {
  Reference how = {static_cast<int>(random.below(2)), random.once_in(2), draw_format(random)};
  if (how.is_packed) {
    how.dtype = TW_F32;
    if (random.once_in(2)) how.packed = {random.of({4, 8}), random.once_in(3) ? TW_SYMMETRIC : 0, 128};
    how.packed.flags &= ~TW_STOCHASTIC;
  }
  return how;
}

// Each row's reference on its own, before and after.
struct References {
  std::vector<Memory*> before, after, first;
  std::vector<void*> from, to;

  References(Random& random, const Reference& how, const Shape& s, bool in_place) {
    for (int64_t r = 0; r < s.rows; ++r) {
      const int64_t n = s.lengths[static_cast<size_t>(r)], nbytes = how.nbytes(n), align = how.is_packed ? 1 : 4;
      before.push_back(new Memory(random, nbytes, align));
      after.push_back(new Memory(random, nbytes, align));
      first.push_back(new Memory(random, nbytes, align));
      Shape row = s;
      row.rows = 1;
      row.stride = row.n = n;
      row.lengths = {n};
      row.ragged = false;
      row.dtype = how.dtype;
      if (how.is_packed)
        fill_payload(random, how.packed, row, *before.back());
      else
        fill_values(random, before.back()->data(), n, how.dtype);
      from.push_back(in_place ? after.back()->data() : before.back()->data());
      to.push_back(after.back()->data());
    }
  }
  ~References() {
    for (auto* all : {&before, &after, &first})
      for (Memory* one : *all) delete one;
  }
  // As before the first step.
  void reset() const {
    for (size_t r = 0; r < before.size(); ++r)
      std::memcpy(after[r]->data(), before[r]->data(), static_cast<size_t>(before[r]->nbytes()));
  }
  void remember() const {
    for (size_t r = 0; r < before.size(); ++r)
      std::memcpy(first[r]->data(), after[r]->data(), static_cast<size_t>(before[r]->nbytes()));
  }
  bool as_remembered() const {
    for (size_t r = 0; r < before.size(); ++r)
      if (!same(*after[r], *first[r])) return false;
    return true;
  }
  void note_remembered() const {
    for (const Memory* row : first) note(row->data(), row->nbytes());
  }
};

bool fuzz_delta_encode(Random& random) {
  const tw_format f = draw_format(random);
  const Shape s = draw_shape(random, false);
  const Reference how = draw_reference(random);
  const References references(random, how, s, random.once_in(2));
  Memory x(random, s.nbytes(), 4), payload(random, payload_nbytes(f, s), 1), first(random, payload.nbytes(), 1);
  Memory energies(random, s.rows * 8, 4), first_energies(random, s.rows * 8, 4);
  fill_values(random, x.data(), s.values(), s.dtype);
  const std::vector<int64_t> seeds = draw_seeds(random, s.rows);
  const bool wanted = random.once_in(2);
  int64_t answer = 0;
  at_every_level([&](bool is_first) {
    references.reset();
    std::memset(energies.data(), 0, static_cast<size_t>(energies.nbytes()));
    const int64_t place =
        tw_delta_encode(&f, s.dtype, x.data(), s.rows, s.n, s.stride, s.given(), how.dtype, how.format(),
                        references.from.data(), references.to.data(), seeds.data(), payload.data(),
                        wanted ? energies.as<float>() : nullptr, s.threads);
    if (is_first) {
      answer = place;
      references.remember();
      std::memcpy(first.data(), payload.data(), static_cast<size_t>(payload.nbytes()));
      std::memcpy(first_energies.data(), energies.data(), static_cast<size_t>(energies.nbytes()));
    }
    require(place == answer, "tw_delta_encode: levels disagree about codability");
    if (place >= 0) return;
    require(same(payload, first), "tw_delta_encode: levels encode differently");
    require(references.as_remembered(), "tw_delta_encode: levels move references differently");
    require(same(energies, first_energies), "tw_delta_encode: levels measure energies differently");
  });
  if (answer < 0) references.note_remembered();
  return noted(answer, answer < 0, {&first, &first_energies});
}

bool fuzz_delta_decode(Random& random) {
  const tw_format f = draw_format(random);
  const Shape s = draw_shape(random, false);
  const Reference how = draw_reference(random);
  const References references(random, how, s, random.once_in(2));
  Memory payload(random, payload_nbytes(f, s), 1), y(random, s.nbytes(), 4), first(random, s.nbytes(), 4);
  fill_payload(random, f, s, payload);
  const bool wanted = !random.once_in(3);
  int64_t answer = 0;
  at_every_level([&](bool is_first) {
    references.reset();
    std::memset(y.data(), kGap, static_cast<size_t>(y.nbytes()));
    const int64_t found = tw_delta_decode(&f, payload.data(), s.rows, s.n, s.given(), how.dtype, how.format(),
                                          references.from.data(), references.to.data(), s.dtype,
                                          wanted ? y.data() : nullptr, s.stride, s.threads);
    require(gaps_untouched(s, y.data()), "tw_delta_decode: wrote between rows");
    if (is_first) {
      answer = found;
      references.remember();
      std::memcpy(first.data(), y.data(), static_cast<size_t>(y.nbytes()));
    }
    require(found == answer, "tw_delta_decode: levels disagree about validity");
    if (found >= 0) return;
    require(references.as_remembered(), "tw_delta_decode: levels move references differently");
    require(same_rows(s, y.data(), first.data()), "tw_delta_decode: levels decode differently");
  });
  if (answer < 0) references.note_remembered();
  return noted(answer, answer < 0, {&first});
}

// Bytes of a row of the codec tile, as native/tile.py says.
int64_t tile_nbytes(int bits, int64_t n) {
  const int64_t tiles = n / 32, left = n % 32;
  if (n == 0) return 0;
  return 2 + (n + 31) / 32 + 4 * (tiles ? bits * tiles - (tiles + 5) / 4 : 0) + (left + 7) / 8 * bits;
}
int64_t tile_nbytes(int bits, const Shape& s) {
  int64_t total = 0;
  for (int64_t n : s.lengths) total += tile_nbytes(bits, n);
  return total;
}

void fill_tiles(Random& random, int bits, const Shape& s, Memory& payload) {
  fill_bytes(random, payload.data(), payload.nbytes());
  if (random.once_in(5)) return;
  Memory x(random, s.nbytes(), 4);
  fill_values(random, x.data(), s.values(), s.dtype);
  if (random.once_in(3)) {  // any bytes, but for the greatest scale of each row
    int64_t at = 0;
    for (int64_t n : s.lengths) {
      const uint16_t top = static_cast<uint16_t>(random.within(0, 0x7FF));
      if (n) std::memcpy(payload.data() + at, &top, 2);
      at += tile_nbytes(bits, n);
    }
  } else {
    tw_tile_encode(bits, s.dtype, x.data(), s.rows, s.n, s.stride, s.given(), payload.data(), s.threads);
  }
  damage(random, payload.data(), payload.nbytes());
}

// What both ends know of a message: tables, ids of which tables may lack some, and references.
struct Expected {
  static constexpr tw_format kPacked = {8, 0, 128};
  Shape shape;
  int64_t positions, width;
  std::vector<Memory*> memory;
  std::vector<const int64_t*> ids;
  std::vector<const float*> tables;
  std::vector<int64_t> sizes;
  std::vector<const void*> from, source;
  std::vector<void*> to;
  tw_known known = {};

  explicit Expected(Random& random) : positions(random.within(1, 12)), width(random.within(1, 200)) {
    shape.rows = random.within(1, 3), shape.n = shape.stride = positions * width;
    shape.dtype = static_cast<int>(random.below(2)), shape.threads = static_cast<int>(random.within(1, 2));
    shape.ragged = false, shape.lengths.assign(static_cast<size_t>(shape.rows), shape.n);
    for (int64_t k = random.within(1, 3); k > 0; --k) {
      sizes.push_back(random.within(1, 5));
      tables.push_back(floats(random, sizes.back() * width));
      memory.push_back(new Memory(random, 8 * shape.rows * positions, 8));
      auto* const some = reinterpret_cast<int64_t*>(memory.back()->data());
      for (int64_t i = 0; i < shape.rows * positions; ++i) some[i] = random.within(0, 8) - 2;
      ids.push_back(some);
    }
    known = {shape.rows, shape.n, width, static_cast<int64_t>(ids.size()), ids.data(), tables.data(), sizes.data()};
    known.scale = known.factor = random.once_in(2) ? 1.0f : 0.25f;
    if (random.once_in(2)) {
      known.packed = &kPacked;
      const int64_t nbytes = row_nbytes(kPacked, shape.n);
      for (int64_t r = 0; r < shape.rows; ++r) {
        const float* const values = floats(random, shape.n);
        memory.push_back(new Memory(random, nbytes, 1));
        fill_bytes(random, memory.back()->data(), nbytes);
        tw_encode(&kPacked, TW_F32, values, 1, shape.n, shape.n, nullptr, nullptr, memory.back()->data(), 1);
        from.push_back(memory.back()->data());
        memory.push_back(new Memory(random, nbytes, 1));
        to.push_back(memory.back()->data());
      }
      known.from = from.data();
    }
    if (random.once_in(2)) draw_map(random);
  }
  ~Expected() {
    for (Memory* one : memory) delete one;
  }
  Expected(const Expected&) = delete;

  // One that leads from the references, or from something else.
  void draw_map(Random& random) {
    if (from.empty() || random.once_in(2)) {
      const float* const values = ordinary(random, shape.rows * shape.n);
      for (int64_t r = 0; r < shape.rows; ++r) source.push_back(values + r * shape.n);
      known.source = source.data();
      memory.push_back(new Memory(random, 4 * shape.rows * shape.n, 4));
      known.seen = memory.back()->as<float>();
    }
    known.leads = 1, known.centre_count = random.once_in(3) ? 0 : static_cast<int32_t>(ids.size());
    known.centres = tables.data(), known.centre_sizes = sizes.data();
    if (random.once_in(2)) {
      known.every = random.within(1, 5);
      memory.push_back(new Memory(random, 4 * ((shape.rows * positions + known.every - 1) / known.every) * width, 4));
      known.shown = memory.back()->as<float>();
    }
    if (random.once_in(4)) return;
    memory.push_back(new Memory(random, width * (width + 1), 1));
    uint8_t* const codes = memory.back()->data();
    for (int64_t i = 0; i < width * (width + 1); ++i) codes[i] = static_cast<uint8_t>(random.within(0, 254) - 127);
    for (int64_t i = 0; i < width; ++i) codes[i] = static_cast<uint8_t>(random.within(0, 20) - 20);
    known.exponents = reinterpret_cast<const int8_t*>(codes), known.codes = known.exponents + width;
  }

  // So many of them, ordinary or, seldom, of any bits.
  const float* floats(Random& random, int64_t count) {
    const float* const found = ordinary(random, count);
    if (random.once_in(8)) fill_values(random, memory.back()->data(), count, TW_F32);
    return found;
  }
  const float* ordinary(Random& random, int64_t count) {
    memory.push_back(new Memory(random, 4 * count, 4));
    auto* const found = reinterpret_cast<float*>(memory.back()->data());
    for (int64_t i = 0; i < count; ++i) found[i] = static_cast<float>(random.within(0, 2000) - 1000) / 512.0f;
    return found;
  }
};

bool fuzz_expected(Random& random) {
  tw_format f = draw_format(random);
  f.flags &= ~TW_STOCHASTIC;
  const Expected e(random);
  const Shape& s = e.shape;
  const int64_t values = 4 * s.rows * s.n;
  const bool tiled = random.once_in(3);
  if (tiled) f = {static_cast<int32_t>(random.within(3, 8)), TW_TILE, 0};
  Memory rows(random, tiled ? tile_nbytes(f.bits, s) : payload_nbytes(f, s), 1);
  Memory payload(random, s.rows + rows.nbytes(), 1);
  Memory x(random, s.nbytes(), 4), y(random, values, 4), lesson(random, values, 4), energies(random, 8 * s.rows, 4);
  Memory first(random, payload.nbytes(), 1), first_y(random, values, 4), first_lesson(random, values, 4);
  fill_values(random, x.data(), s.rows * s.n, s.dtype);
  const bool sends = random.once_in(2), weighed = random.once_in(2);
  const int64_t ordinary = random.once_in(2) ? 0 : random.within(1, s.rows * e.positions);
  if (!sends) {
    tiled ? fill_tiles(random, f.bits, s, rows) : fill_payload(random, f, s, rows);
    fill_bytes(random, payload.data(), s.rows);
    std::memcpy(payload.data() + s.rows, rows.data(), static_cast<size_t>(rows.nbytes()));
  }
  const tw_becomes out = {reinterpret_cast<float*>(y.data()), e.to.empty() ? nullptr : e.to.data(),
                          reinterpret_cast<float*>(lesson.data())};
  int64_t answer = 0;
  at_every_level([&](bool is_first) {
    const int64_t found =
        sends ? tw_expected_encode(&f, &e.known, s.dtype, x.data(), &out, ordinary, payload.data(),
                                   weighed ? energies.as<float>() : nullptr, s.threads)
              : tw_expected_decode(&f, &e.known, payload.data(), &out, s.dtype, x.data(), s.threads);
    require(found >= -2 && found < s.rows * s.n, "tw_expected: an answer that is none");
    if (is_first) {
      answer = found;
      for (auto [to, from] : {std::pair{&first, &payload}, {&first_y, &y}, {&first_lesson, &lesson}})
        std::memcpy(to->data(), from->data(), static_cast<size_t>(from->nbytes()));
    }
    // of values that are not finite a level may find that they are far away first
    require((found == -1) == (answer == -1), "tw_expected: levels disagree about validity");
    if (found != -1) return;
    require(same(payload, first), "tw_expected: levels encode differently");
    require(same(y, first_y) && same(lesson, first_lesson), "tw_expected: levels decode differently");
  });
  return noted(answer == -1 ? -1 : 0, answer == -1, {&first, &first_y, &first_lesson});
}

// Rows for top-k, whose values are coded apart (in `widths` bytes) or are in the payload as they are.
struct TopK {
  Shape shape;
  std::vector<int64_t> kept, widths;
  int64_t modulus, capacity = 0, coded = 0, most_kept = 0;
  bool apart;

  explicit TopK(Random& random) : shape(draw_shape(random)), apart(random.once_in(2)) {
    static const int64_t moduli[] = {0, 2, 3, 4, 6, 8, 12, 16, 64, 1024, 1 << 20};
    modulus = random.of(moduli);
    const int64_t part = random.of<int64_t>({1, 2, 4, 8, 10, 50, 1000});
    for (int64_t n : shape.lengths) {
      const int64_t k = n ? (random.once_in(3) ? random.within(1, n) : (n + part - 1) / part) : 0;
      kept.push_back(k);
      widths.push_back(apart ? random.within(0, 3 * k + 6) : k * itemsize(shape.dtype));
      coded += widths.back();
      capacity += widths.back() + positions(n, k);
      most_kept = k > most_kept ? k : most_kept;
    }
    if (!shape.ragged) shape.lengths.assign(shape.lengths.size(), shape.n);
  }
  // The most bytes that the positions take, as native/topk.py says.
  int64_t positions(int64_t n, int64_t k) const {
    const int64_t mask = (n + 7) / 8;
    if (modulus == 0 || n == 0) return mask;
    int bits = 0;
    const bool ternary = modulus % 3 == 0;
    for (int64_t power = ternary ? modulus / 3 : modulus; power > 1; power /= 2) ++bits;
    const int64_t code = (ternary ? (k + 4) / 5 : 0) + (k * bits + k + (n - k) / modulus + 7) / 8;
    return code < mask ? code : mask;
  }
  int64_t encode(const Memory& x, Memory& out, int64_t room, void* values, int64_t* starts) const {
    return tw_topk_encode(shape.rows, shape.lengths.data(), kept.data(), widths.data(), modulus, shape.dtype, x.data(),
                          shape.stride, out.data(), room, apart ? values : nullptr, most_kept, starts);
  }
};

bool fuzz_topk_encode(Random& random) {
  const TopK t(random);
  const Shape& s = t.shape;
  Memory x(random, s.nbytes(), 4), out(random, t.capacity, 1), first(random, t.capacity, 1);
  Memory values(random, s.rows * t.most_kept * itemsize(s.dtype), 4), coded(random, t.coded, 1);
  Memory starts(random, (s.rows + 1) * 8, 8);
  fill_values(random, x.data(), s.values(), s.dtype);
  fill_bytes(random, coded.data(), coded.nbytes());
  int64_t answer = 0;
  at_every_level([&](bool is_first) {
    std::memset(out.data(), 0, static_cast<size_t>(out.nbytes()));
    const int64_t written = t.encode(x, out, t.capacity, values.data(), starts.as<int64_t>());
    require(written >= -1 && written <= t.capacity, "tw_topk_encode: an answer that is none");
    if (t.apart && written >= 0)
      tw_topk_put_values(s.rows, s.lengths.data(), t.kept.data(), t.widths.data(), t.modulus, s.dtype, coded.data(),
                         starts.as<int64_t>(), out.data());
    if (is_first) answer = written, std::memcpy(first.data(), out.data(), static_cast<size_t>(out.nbytes()));
    require(written == answer, "tw_topk_encode: levels disagree about codability");
    require(written < 0 || std::memcmp(out.data(), first.data(), static_cast<size_t>(written)) == 0,
            "tw_topk_encode: levels encode differently");
    if (t.capacity > 0)
      require(t.encode(x, out, random.below(t.capacity), values.data(), starts.as<int64_t>()) <= t.capacity,
              "tw_topk_encode: more than its room");
  });
  if (answer >= 0) note(first.data(), answer);
  return noted(answer, answer >= 0, {});
}

bool fuzz_topk_decode(Random& random) {
  const TopK t(random);
  const Shape& s = t.shape;
  int64_t nbytes = t.capacity;
  Memory room(random, t.capacity, 1);
  fill_bytes(random, room.data(), t.capacity);
  Memory values(random, s.rows * t.most_kept * itemsize(s.dtype), 4);
  if (!random.once_in(6)) {  // encoded, else any bytes
    Memory x(random, s.nbytes(), 4), starts(random, (s.rows + 1) * 8, 8);
    fill_values(random, x.data(), s.values(), s.dtype);
    const int64_t written = t.encode(x, room, t.capacity, values.data(), starts.as<int64_t>());
    nbytes = written >= 0 ? written : nbytes;
    if (!random.once_in(3)) damage(random, room.data(), nbytes);
  }
  if (t.apart && random.once_in(2)) fill_values(random, values.data(), s.rows * t.most_kept, s.dtype);
  const int64_t whole = nbytes;
  if (random.once_in(4)) nbytes = random.within(nbytes > 9 ? nbytes - 9 : 0, nbytes + 9);
  Memory payload(random, nbytes, 1), coded(random, t.coded, 1), first_coded(random, t.coded, 1);
  fill_bytes(random, payload.data(), nbytes);
  std::memcpy(payload.data(), room.data(), static_cast<size_t>(nbytes < whole ? nbytes : whole));
  Memory y(random, s.nbytes(), 4), first(random, s.nbytes(), 4);
  int32_t answer = 0, taken = 0;
  at_every_level([&](bool is_first) {
    std::memset(y.data(), kGap, static_cast<size_t>(y.nbytes()));
    const int32_t took = tw_topk_take_values(s.rows, s.lengths.data(), t.kept.data(), t.widths.data(), t.modulus,
                                             s.dtype, payload.data(), nbytes, coded.data());
    const int32_t good =
        tw_topk_decode(s.rows, s.lengths.data(), t.kept.data(), t.widths.data(), t.modulus, s.dtype, payload.data(),
                       nbytes, t.apart ? values.data() : nullptr, t.most_kept, y.data(), s.stride, s.n);
    require(gaps_untouched(s, y.data()), "tw_topk_decode: wrote between rows");
    if (is_first) {
      answer = good, taken = took;
      std::memcpy(first.data(), y.data(), static_cast<size_t>(y.nbytes()));
      std::memcpy(first_coded.data(), coded.data(), static_cast<size_t>(coded.nbytes()));
    }
    require(good == answer && took == taken, "tw_topk_decode: levels disagree about validity");
    require(!took || same(coded, first_coded), "tw_topk_take_values: levels take different values");
    require(!good || same_rows(s, y.data(), first.data()), "tw_topk_decode: levels decode differently");
  });
  noted(taken, taken != 0, {&first_coded});
  return noted(answer, answer != 0, {&first});
}

bool fuzz_tile_encode(Random& random) {
  const Shape s = draw_shape(random);
  const int bits = static_cast<int>(random.within(3, 8));
  Memory x(random, s.nbytes(), 4), payload(random, tile_nbytes(bits, s), 1), first(random, payload.nbytes(), 1);
  fill_values(random, x.data(), s.values(), s.dtype);
  int64_t answer = 0;
  at_every_level([&](bool is_first) {
    std::memset(payload.data(), kGap, static_cast<size_t>(payload.nbytes()));
    const int64_t place =
        tw_tile_encode(bits, s.dtype, x.data(), s.rows, s.n, s.stride, s.given(), payload.data(), s.threads);
    if (is_first) answer = place, std::memcpy(first.data(), payload.data(), static_cast<size_t>(payload.nbytes()));
    require(place == answer, "tw_tile_encode: levels disagree about codability");
    require(place >= 0 || same(payload, first), "tw_tile_encode: levels encode differently");
  });
  return noted(answer, answer < 0, {&first});
}

bool fuzz_tile_decode(Random& random) {
  const Shape s = draw_shape(random);
  const int bits = static_cast<int>(random.within(3, 8));
  Memory payload(random, tile_nbytes(bits, s), 1), y(random, s.nbytes(), 4), first(random, s.nbytes(), 4);
  fill_tiles(random, bits, s, payload);
  int64_t answer = 0;
  at_every_level([&](bool is_first) {
    std::memset(y.data(), kGap, static_cast<size_t>(y.nbytes()));
    const int64_t found =
        tw_tile_decode(bits, payload.data(), s.dtype, y.data(), s.rows, s.n, s.stride, s.given(), s.threads);
    require(gaps_untouched(s, y.data()), "tw_tile_decode: wrote between rows");
    if (is_first) answer = found, std::memcpy(first.data(), y.data(), static_cast<size_t>(y.nbytes()));
    require(found == answer, "tw_tile_decode: levels disagree about validity");
    require(same_rows(s, y.data(), first.data()), "tw_tile_decode: levels decode differently");
  });
  return noted(answer, answer < 0, {&first});
}

// Tokens of made-up values, and their factors if all are finite.
struct DrawnTokens {
  const int dtype;
  const int64_t count, width;
  Memory memory;
  const tw::Tokens tokens;
  std::vector<float> factors, energies;
  bool is_finite;

  explicit DrawnTokens(Random& random)
      : dtype(static_cast<int>(random.below(3))), count(random.within(1, 9)), width(64 * random.within(1, 11)),
        memory(random, count * width * itemsize(dtype), 4), tokens{dtype, memory.data(), count, width},
        factors(count), energies(count) {
    fill_values(random, memory.data(), count * width, dtype);
    is_finite = tw_tokens_norms(&tokens, factors.data(), energies.data(), 1);
  }
};

// Runs `work` at every level, and requires that it leaves the same answer and the same `results`.
template <class F>
bool alike_at_every_level(const char* complaint, std::initializer_list<const Memory*> results, const F& work) {
  std::vector<uint8_t> first;
  bool answer = false;
  at_every_level([&](bool is_first) {
    const bool accepted = work();
    std::vector<uint8_t> found;
    for (const Memory* memory : results)
      if (accepted) found.insert(found.end(), memory->data(), memory->data() + memory->nbytes());
    if (is_first) answer = accepted, first = found;
    require(accepted == answer && found == first, complaint);
  });
  return noted(answer, answer, results);
}

// A round trip with equal slots for all symbols, with or without dither, of which the words may be damaged.
bool fuzz_entropy(Random& random) {
  static std::vector<int32_t> codes, symbols;
  for (int k = static_cast<int>(codes.size()); k < 28 * 257; ++k)
    codes.push_back(k % 257 % 256 ? k % 257 * 16 | 16 << 12 : INT32_MIN | 16 << 12);
  for (uint32_t k = static_cast<uint32_t>(symbols.size()); k < 28 * 4096; ++k)
    symbols.push_back(static_cast<int32_t>(k % 16 | 16 << 12 | (k / 16 + 128) << 24));
  const DrawnTokens x(random);
  if (!x.is_finite) return false;
  const int64_t values = x.count * x.width, block_tokens = random.within(1, 4);
  const int64_t room = random.once_in(8) ? random.within(96, values + 96) : values + 64 * x.count + 96;
  std::vector<int32_t> tokens(x.count), channels(x.width);
  for (int32_t& one : tokens) one = static_cast<int32_t>(random.within(-128, 127));
  for (int32_t& one : channels) one = static_cast<int32_t>(random.below(16));
  std::vector<int64_t> block_words(x.count);
  Memory words(random, 2 * room, 2), escapes(random, 4 * room, 4), y(random, x.memory.nbytes(), 4);
  tw::EntropyStreams coded{};
  const float inverse = std::min(x.factors[0], 1e30f) * 64;
  tw::EntropyModel model{0.5f, inverse, 0, tokens.data(), channels.data(), codes.data(), nullptr, nullptr, nullptr};
  std::vector<float> steps(x.count), inverses(x.count), shares(x.count);
  if (random.once_in(2)) {
    for (int64_t t = 0; t < x.count; ++t) {
      inverses[t] = inverse * static_cast<float>(random.within(1, 8));
      steps[t] = 1.0f / inverses[t];
      shares[t] = static_cast<float>(random.below(5)) / 4;
    }
    model.seed = random.below(int64_t{1} << 32);
    model.steps = steps.data();
    model.inverses = inverses.data();
    model.shares = shares.data();
  }
  const bool fits = alike_at_every_level("tw_entropy_encode: levels disagree", {&words, &escapes}, [&] {
    std::memset(escapes.data(), 0, static_cast<size_t>(escapes.nbytes()));
    std::memset(words.data(), 0, static_cast<size_t>(words.nbytes()));
    coded = {words.as<uint16_t>(), room, escapes.as<float>(), room, block_words.data(), block_tokens};
    return tw_entropy_encode(&model, &x.tokens, &coded, 1) != 0;
  });
  if (!fits) return false;
  const int64_t used = coded.word_count;
  Memory received(random, 2 * used, 1);
  std::memcpy(received.data(), coded.words, static_cast<size_t>(2 * used));
  const bool is_damaged = random.once_in(2);
  if (is_damaged && random.once_in(4)) {  // Another boundary between the first block and the last.
    const int64_t moved = random.within(0, block_words[0]);
    block_words[0] -= moved;
    block_words[(x.count - 1) / block_tokens] += moved;
  } else if (is_damaged) {
    received.data()[random.below(2 * used)] ^= static_cast<uint8_t>(random.within(1, 255));
  }
  tw::EntropyStreams streams = coded;
  streams.words = received.as<uint16_t>();
  model.table = symbols.data();
  const tw::Tokens target{x.dtype, y.data(), x.count, x.width};
  const bool accepted = alike_at_every_level("tw_entropy_decode: levels disagree", {&y},
                                             [&] { return tw_entropy_decode(&model, &streams, &target, 1) != 0; });
  require(accepted || is_damaged, "tw_entropy_decode: refuses what was encoded");
  return accepted;
}

// Weighs and restores a row with padding, whose reference has any bytes. It may be longer than a chunk.
bool fuzz_weighting(Random& random) {
  static constexpr tw_format kPacked[] = {{8, 0, 128}, {4, 0, 128}};
  const bool is_packed = random.once_in(2);
  const Reference how = {is_packed ? TW_F32 : static_cast<int>(random.below(2)), is_packed, kPacked[random.below(2)]};
  const int dtype = static_cast<int>(random.below(3));
  const int64_t width = 32 * random.within(1, 20), positions = random.within(1, random.once_in(8) ? 200 : 9);
  const int64_t count = random.within(1, positions), length = count * width;
  Memory x(random, positions * width * itemsize(dtype), 4), y(random, x.nbytes(), 4), z(random, 4 * length, 4);
  Memory before(random, how.nbytes(length), 4), after(random, before.nbytes(), 4), sampled(random, 8 * width, 4);
  Memory largest(random, 4 * count, 4);
  fill_values(random, x.data(), positions * width, dtype);
  fill_values(random, z.data(), length, TW_F32);
  if (!is_packed)
    fill_values(random, before.data(), length, how.dtype);
  else if (random.once_in(4) || tw_encode(&how.packed, TW_F32, z.data(), 1, length, length, nullptr, nullptr, before.data(), 1) >= 0)
    fill_bytes(random, before.data(), before.nbytes());
  const void* const stored = random.once_in(4) ? nullptr : before.data();
  void* const renewed = after.data();
  const std::vector<int64_t> slots(count, stored ? -1 : random.within(-1, 0));
  const std::vector<float> tokens(count, 0.5f), channels(width, 1.5f);
  const int64_t places[] = {random.below(count), count - 1};
  const float steps[] = {0.25f, 4.0f};
  const tw::References references{1, positions, width, &length, how.dtype, how.format(), &stored};
  const tw::Weighting by{slots.data(), channels.data(), channels.data(), tokens.data(), channels.data()};
  const tw::Sample sample{places, 2, sampled.as<float>()};
  const tw::Tokens input{dtype, x.data(), positions, width}, output{dtype, y.data(), positions, width};
  const tw::Tokens weighted{TW_F32, z.data(), count, width};
  return alike_at_every_level("weighting: levels disagree", {&z, &y, &after, &sampled}, [&] {
    return tw_weighting_inspect(&references, &sample, largest.as<float>(), 1) &&
           tw_weighting_weigh(&input, &references, &by, &weighted, 1) &&
           tw_weighting_restore(&weighted, steps, &references, &by, &renewed, &sample, &output, 1);
  });
}

bool fuzz_tokenwise(Random& random) {
  const DrawnTokens x(random);
  if (!x.is_finite) return false;
  std::vector<uint8_t> bits(x.count);
  int64_t sent = 0, total = 0;
  for (uint8_t& one : bits) total += one = static_cast<uint8_t>(random.below(9)), sent += one > 0;
  Memory planes(random, total * x.width / 8, 1), scales(random, 4 * sent * __builtin_popcountll(x.width), 4);
  Memory y(random, x.memory.nbytes(), 4);
  const int64_t seed = random.below(int64_t{1} << 32);
  const tw::Tokens target{x.dtype, y.data(), x.count, x.width};
  return alike_at_every_level("tokenwise: levels disagree", {&planes, &scales, &y}, [&] {
    tw_tokenwise_encode(&x.tokens, x.factors.data(), bits.data(), seed, scales.as<float>(), planes.data());
    tw_tokenwise_decode(planes.data(), scales.as<float>(), bits.data(), seed, &target);
    return true;
  });
}

// The buffers of a frozen matrix, of any bytes but for their columns and levels.
struct DrawnMatrix {
  int64_t format, outputs, inputs, groups, column_count;
  Memory codes, scales, columns, outliers, levels;
  tw::HeldMatrix held;

  DrawnMatrix(Random& random, int64_t format_)
      : format(format_), outputs(random.within(1, random.once_in(20) ? 400 : 40)), inputs(random.within(1, 700)),
        groups(outputs * ((inputs - 1) / tw::group_size(format) + 1)),
        column_count(format == tw::kPlainBf16 ? 0 : random.below(4)),
        codes(random, format == tw::kPlainBf16 ? 2 * outputs * inputs : groups * tw::group_bytes(format), 2),
        scales(random, groups * (format == tw::kMxfp4 ? 1 : 2), 2), columns(random, 8 * column_count, 8),
        outliers(random, 2 * outputs * column_count, 2), levels(random, 64, 4),
        held{format,        outputs, inputs, column_count, codes.data(), scales.data(), columns.as<int64_t>(),
             outliers.as<uint16_t>(), levels.as<float>()} {
    for (const Memory* memory : {&codes, &scales, &outliers}) fill_bytes(random, memory->data(), memory->nbytes());
    for (int64_t k = 0; k < column_count; ++k) columns.as<int64_t>()[k] = random.below(inputs);
    for (int k = 0; k < 16; ++k) levels.as<float>()[k] = static_cast<float>(k - 7) / 8;
  }
};

bool fuzz_quantize(Random& random) {
  const DrawnMatrix m(random, random.within(tw::kInt8, tw::kNf4));
  const int dtype = static_cast<int>(random.below(3)), threads = static_cast<int>(random.within(1, 2));
  const int64_t gap = random.below(3);
  tw::WideMatrix x{nullptr, dtype, m.outputs, m.inputs, m.inputs + gap, 1};
  if (random.once_in(2)) x.output_stride = 1, x.input_stride = m.outputs + gap;
  const int64_t count = (m.outputs - 1) * x.output_stride + (m.inputs - 1) * x.input_stride + 1;
  const int64_t width = m.groups / m.outputs * tw::group_size(m.format);
  Memory values(random, count * itemsize(dtype), 4), largest(random, 4 * m.inputs, 4), importance(random, 4 * width, 4);
  fill_values(random, values.data(), count, dtype);
  x.values = values.data();
  for (int64_t j = 0; j < width; ++j) importance.as<float>()[j] = static_cast<float>(random.below(1025)) / 1024;
  return alike_at_every_level("quantize: levels disagree", {&largest, &m.codes, &m.scales, &m.outliers}, [&] {
    float* const first = largest.as<float>();
    tw_measure_columns(&x, first, threads);
    if (!std::all_of(first, first + m.inputs, [](float value) { return std::isfinite(value); })) return false;
    tw_quantize_matrix(&x, importance.as<float>(), &m.held, threads);
    return true;
  });
}

// Its results are not noted, since not every machine has the product.
bool fuzz_product(Random& random) {
  const DrawnMatrix m(random, random.within(tw::kInt8, tw::kPlainBf16));
  const int64_t tokens = random.below(10);
  Memory x(random, 4 * tokens * m.inputs, 4), y(random, 4 * tokens * m.outputs, 4);
  fill_values(random, x.data(), tokens * m.inputs, TW_F32);
  std::vector<float> expected;
  at_every_level([&](bool is_first) {
    if (!tw_has_product()) return;
    float* const found = y.as<float>();
    std::fill_n(found, tokens * m.outputs, 0.0f);
    tw_add_product(&m.held, x.as<float>(), found, tokens, static_cast<int>(random.within(1, 2)));
    if (is_first) expected.assign(found, found + tokens * m.outputs);
    const auto is_same = [](float a, float b) { return a == b || (std::isnan(a) && std::isnan(b)); };
    require(std::equal(expected.begin(), expected.end(), found, is_same), "tw_add_product: levels disagree");
  });
  return true;
}

// Its results are not noted either. Any access beyond a tensor is the fault that this looks for.
bool fuzz_attention(Random& random) {
  const int64_t groups = random.within(1, 2), heads = groups * random.within(1, 2);
  const int64_t positions = random.within(1, 70), features = 16 * random.within(1, 5);
  const int64_t values = heads * positions * features;
  Memory x(random, 2 * values, 2), keys(random, 2 * values / groups, 2), y(random, 2 * values, 2);
  Memory gradient(random, 2 * values, 2), mask(random, positions * positions, 1);
  Memory log_sums(random, 4 * heads * positions, 4);
  fill_values(random, x.data(), values, TW_BF16);
  fill_values(random, keys.data(), values / groups, TW_BF16);
  for (int64_t j = 0; j < positions * positions; ++j) mask.data()[j] = static_cast<uint8_t>(random.below(2));
  const auto of = [&](const Memory& m) { return tw::Strided{m.data(), 0, positions * features, features}; };
  const tw::Strided visible = {random.once_in(2) ? mask.data() : nullptr, 0, 0, positions};
  const tw::Attention a = {1, heads, groups, positions, features, random.below(2), 0.1, visible,
                           of(x), of(keys), of(keys), of(y), log_sums.as<float>(),
                           of(x), of(gradient), of(gradient), of(gradient)};
  const int threads = static_cast<int>(random.within(1, 2));
  at_every_level([&](bool) {
    for (int is_backward = 0; is_backward < 2 && tw_has_attention(); ++is_backward) tw_attend(&a, is_backward, threads);
  });
  return true;
}

// Returns whether the input was accepted.
struct Target {
  const char* name;
  bool (*run)(Random&);
  int64_t runs, accepted;
};
Target targets[] = {
    {"encode", fuzz_encode, 0, 0},
    {"decode", fuzz_decode, 0, 0},
    {"delta_encode", fuzz_delta_encode, 0, 0},
    {"delta_decode", fuzz_delta_decode, 0, 0},
    {"topk_encode", fuzz_topk_encode, 0, 0},
    {"topk_decode", fuzz_topk_decode, 0, 0},
    {"tile_encode", fuzz_tile_encode, 0, 0},
    {"tile_decode", fuzz_tile_decode, 0, 0},
    {"expected", fuzz_expected, 0, 0},
    {"entropy", fuzz_entropy, 0, 0},
    {"tokenwise", fuzz_tokenwise, 0, 0},
    {"weighting", fuzz_weighting, 0, 0},
    {"quantize", fuzz_quantize, 0, 0},
    {"product", fuzz_product, 0, 0},
    {"attention", fuzz_attention, 0, 0},
};
constexpr uint64_t kTargets = sizeof targets / sizeof *targets;

void run(uint64_t iteration) {
  iteration_now = iteration;
  digest_now = 0;
  Random random(seed_now, iteration);
  Target& target = targets[iteration % kTargets];
  target.accepted += target.run(random);
  ++target.runs;
}

}  // namespace

int main(int argc, char** argv) {
  if (argc < 3 || argc > 5) {
    std::fprintf(stderr, "usage: fuzz SECONDS SEED [ITERATION [LAST]]\n");
    return 2;
  }
  const double seconds = std::atof(argv[1]);
  seed_now = std::strtoull(argv[2], nullptr, 10);
  std::string levels;
  for (int k = 0; k < tw_level_count(); ++k) levels += std::string(" ") + tw_level_name(k);
#ifdef SANITIZED
  const char* const how = "with sanitizers";
  signal(SIGABRT, on_signal);
#else
  const char* const how = "between guard pages";
  for (int number : {SIGSEGV, SIGILL, SIGFPE, SIGABRT}) signal(number, on_signal);
#ifndef _WIN32
  signal(SIGBUS, on_signal);
#endif
#endif
  std::printf("fuzz: %s, levels%s, seed %llu\n", how, levels.c_str(), static_cast<unsigned long long>(seed_now));
  std::fflush(stdout);
  if (argc == 4) {
    run(std::strtoull(argv[3], nullptr, 10));
    std::printf("fuzz: iteration %s is fine\n", argv[3]);
    return 0;
  }
  if (argc == 5) {
    const uint64_t last = std::strtoull(argv[4], nullptr, 10);
    for (uint64_t k = std::strtoull(argv[3], nullptr, 10); k <= last; ++k) {
      run(k);
      std::printf("%llu %s %016llx\n", static_cast<unsigned long long>(k), targets[k % kTargets].name,
                  static_cast<unsigned long long>(digest_now));
    }
    return 0;
  }
  const auto start = std::chrono::steady_clock::now();
  const auto elapsed = [&] {
    return std::chrono::duration<double>(std::chrono::steady_clock::now() - start).count();
  };
  uint64_t iteration = 0;
  do run(iteration++);
  while (elapsed() < seconds);
  std::printf("fuzz: %llu inputs in %.0f s, each at every level; of them (accepted)",
              static_cast<unsigned long long>(iteration), elapsed());
  for (const Target& target : targets)
    std::printf(" %s %lld (%lld)", target.name, static_cast<long long>(target.runs),
                static_cast<long long>(target.accepted));
  std::printf("\n");
  return 0;
}

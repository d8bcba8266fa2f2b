// The kernels of integer formats, compiled once for each level of the instruction set.
//
// Rows of float32 and of bfloat16 values are coded as they lie, and so are their changes from references
// of the same type. Everything else (other types, mixed ones, rotated rows, encoded references) is turned
// into floats span by span.
#include "names.h"

#include <optional>

#include "level.h"
#include "pack.h"
#include "spans.h"
#include "transform.h"

namespace tw {
namespace TW_NS {

const AttentionKernels& attention_table();  // in attention.cpp
const LinearKernels& linear_table();  // in linear.cpp
const WeightKernels& weight_table();  // in weights.cpp
const ExpectKernels& expect_table();  // in others.cpp, like those that follow
const TileKernels& tile_table();
const TokenKernels& token_table();
const TopKKernels& topk_table();
bool cast(Source x, Target y, int64_t n, bool streaming);

namespace {

template <class E>
const typename E::T* as(const void* p) { return static_cast<const typename E::T*>(p); }
template <class E>
typename E::T* as(void* p) { return static_cast<typename E::T*>(p); }

template <class E>
const typename E::T* row_of(Source x, int64_t r) { return as<E>(x.p) + r * x.stride; }
template <class E>
typename E::T* row_of(Target y, int64_t r) { return as<E>(y.p) + r * y.stride; }

// Calls f(E{}) for the element type that `dtype` names.
template <class F>
auto with_dtype(int dtype, const F& f) {
  switch (dtype) {
    case TW_BF16: return f(B16{});
    case TW_F16: return f(H16{});
    default: return f(F32{});
  }
}

int64_t row_nbytes(const tw_format& f, int64_t n) { return Row(f, n).nbytes(); }

// Calls step(r, row) for every row, row being its place in the payload.
template <class Byte, class Step>
int64_t for_each_row(const tw_format& f, Rows rows, Byte* payload, const Step& step) {
  const int64_t width = row_nbytes(f, rows.n);
  for (int64_t r = 0; r < rows.count; ++r) {
    const int64_t bad = step(r, payload + r * width);
    if (bad >= 0) return r * rows.n + bad;
  }
  return -1;
}

int64_t seed_of(const int64_t* seeds, int64_t r) { return seeds ? seeds[r] : 0; }

// Values.

template <class E>
int64_t encode_as(const tw_format& f, Rows rows, Source x, const int64_t* seeds, uint8_t* payload) {
  Encoder<Values<E, std::is_same<E, B16>::value>, Nowhere> encoder(f, rows.n);
  Nowhere nowhere;
  return for_each_row(f, rows, payload, [&](int64_t r, uint8_t* row) {
    return encoder.run({row_of<E>(x, r)}, nowhere, seed_of(seeds, r), row, rows.a, rows.b);
  });
}

int64_t encode(const tw_format& f, Rows rows, Source x, const int64_t* seeds, uint8_t* payload) {
  if (!is_rotated(f) && x.dtype == TW_F32) return encode_as<F32>(f, rows, x, seeds, payload);
  if (!is_rotated(f) && x.dtype == TW_BF16) return encode_as<B16>(f, rows, x, seeds, payload);
  SpanEncoder encoder(f, rows.n);
  return for_each_row(f, rows, payload, [&](int64_t r, uint8_t* row) {
    return with_dtype(x.dtype, [&](auto e) {
      const Values<decltype(e), false> values{row_of<decltype(e)>(x, r)};
      return for_spans(f, f, rows.n, rows.a, rows.b, [&](int64_t a, int64_t b) {
        return encoder.run(floats_of(values), a, b, seed_of(seeds, r), row, room_for(kRotatedSlot, a, b));
      });
    });
  });
}

bool can_stream(const tw_format& f, Rows rows, Target y) {
  const int lanes = y.dtype == TW_F32 ? W : 2 * W;
  const bool aligned = reinterpret_cast<uintptr_t>(y.p) % (4 * W) == 0 && (rows.count == 1 || y.stride % lanes == 0);
  return aligned && Row(f, rows.n).group % lanes == 0;
}

// Decodes rows into the sinks that sink_of gives; `finish` is called with each one after its row.
template <class SinkOf, class Finish>
int64_t decode_rows(const tw_format& f, Rows rows, const uint8_t* payload, const SinkOf& sink_of, const Finish& finish) {
  const Decoder<decltype(sink_of(0))> decoder(f, rows.n);
  return for_each_row(f, rows, payload, [&](int64_t r, const uint8_t* row) -> int64_t {
    if (!valid_from(f, rows, row)) return 0;
    auto sink = sink_of(r);
    decoder.run(rows.a, rows.b, row, sink);
    return finish(sink);
  });
}

template <class E, bool streaming>
int64_t decode_as(const tw_format& f, Rows rows, const uint8_t* payload, Target y) {
  typedef Write<E, streaming> Sink;
  return decode_rows(
      f, rows, payload, [&](int64_t r) { return Sink{row_of<E>(y, r)}; }, [](const Sink&) -> int64_t { return -1; });
}

int64_t decode(const tw_format& f, Rows rows, const uint8_t* payload, Target y, bool streaming) {
  if (!is_rotated(f) && y.dtype == TW_BF16)
    return (streaming && can_stream(f, rows, y) ? decode_as<B16, true> : decode_as<B16, false>)(f, rows, payload, y);
  if (!is_rotated(f) && y.dtype == TW_F32)
    return (streaming && can_stream(f, rows, y) ? decode_as<F32, true> : decode_as<F32, false>)(f, rows, payload, y);
  const SpanDecoder decoder(f, rows.n);
  return for_each_row(f, rows, payload, [&](int64_t r, const uint8_t* row) -> int64_t {
    if (!valid_from(f, rows, row)) return 0;
    return for_spans(f, f, rows.n, rows.a, rows.b, [&](int64_t a, int64_t b) -> int64_t {
      float* const floats = room_for(kRotatedSlot, a, b);
      decoder.run(row, a, b, floats);
      with_dtype(y.dtype, [&](auto e) {
        typedef decltype(e) E;
        put_floats(floats, a, b, Write<E, false>{row_of<E>(y, r)});
      });
      return -1;
    });
  });
}

// Changes, which move the references that they are from.

template <class E, class M>
int64_t delta_encode_as(const tw_format& f, Rows rows, Source x, const void* const* from, void* const* to,
                        const int64_t* seeds, uint8_t* payload) {
  Encoder<Change<E, M, std::is_same<E, B16>::value>, Move<M, Nowhere>> encoder(f, rows.n);
  return for_each_row(f, rows, payload, [&](int64_t r, uint8_t* row) {
    const Values<E, false> values{row_of<E>(x, r)};
    Move<M, Nowhere> sink{as<M>(from[r]), as<M>(to[r]), {}};
    const int64_t bad = encoder.run({values.x, as<M>(from[r])}, sink, seed_of(seeds, r), row, rows.a, rows.b);
    return bad >= 0 || sink.finite(rows.a, rows.b) ? bad : worst_of(floats_of(values), rows.a, rows.b);
  });
}

template <class E>
void widen(const typename E::T* x, int64_t a, int64_t b, float* floats) {
  const Values<E, false> values{x};
  copy_floats<Values<E, false>>(&values, a, b - a, floats + a);
}

// Values [a, b) of row r as floats: float16 is not taken where there is a reference.
const float* floats_of_row(Source x, int64_t r, int64_t a, int64_t b) {
  if (x.dtype != TW_BF16) return row_of<F32>(x, r);
  float* const values = room_for(kValueSlot, a, b);
  widen<B16>(row_of<B16>(x, r), a, b, values);
  return values;
}

// References as floats: those that they are, or that they stand for.
class References {
 public:
  References(Reference how, int64_t n) : packed_(how.packed), direct_(!how.packed && how.dtype == TW_F32) {
    if (packed_) decoder_.emplace(*packed_, n), encoder_.emplace(*packed_, n);
  }
  // Values [a, b) of one.
  const float* read(const void* from, int64_t a, int64_t b) const {
    if (direct_) return as<F32>(from);
    float* const values = room_for(kReferenceSlot, a, b);
    if (packed_)
      decoder_->run(static_cast<const uint8_t*>(from), a, b, values);
    else
      widen<B16>(as<B16>(from), a, b, values);
    return values;
  }
  // Where a step is to leave what it makes of them.
  float* moved(void* to, int64_t a, int64_t b) const { return direct_ ? as<F32>(to) : room_for(kReferenceSlot, a, b); }
  // Stores those: -1, or the place of one that cannot be.
  int64_t keep(const float* values, int64_t a, int64_t b, void* to) {
    if (direct_) return -1;
    const Values<F32, false> source{values};
    if (packed_) return encoder_->run(floats_of(source), a, b, 0, static_cast<uint8_t*>(to), room_for(kRotatedSlot, a, b));
    const bool finite = put_floats(values, a, b, Keep<B16Reference>{as<B16>(to)}).finite(a, b);
    return finite ? -1 : worst_of(floats_of(source), a, b);
  }

 private:
  const tw_format* const packed_;
  const bool direct_;
  std::optional<SpanDecoder> decoder_;
  std::optional<SpanEncoder> encoder_;
};

typedef Change<F32, F32Reference, false> FloatChange;
typedef Move<F32Reference, Nowhere> FloatMove;

// Calls step(r, row, a, b, x, from, to) for the spans of rows, with their values and references as floats.
template <class Step>
int64_t delta_encode_spans(const tw_format& f, Rows rows, Source x, Reference reference, const void* const* from,
                           void* const* to, uint8_t* payload, const Step& step) {
  References references(reference, rows.n);
  return for_each_row(f, rows, payload, [&](int64_t r, uint8_t* row) {
    const auto run = [&](int64_t a, int64_t b) {
      float* const moved = references.moved(to[r], a, b);
      const float *const values = floats_of_row(x, r, a, b), *const before = references.read(from[r], a, b);
      const int64_t bad = step(r, row, a, b, values, before, moved);
      return bad < 0 ? references.keep(moved, a, b, to[r]) : bad;
    };
    return for_spans(f, reference.packed ? *reference.packed : f, rows.n, rows.a, rows.b, run);
  });
}

int64_t delta_encode(const tw_format& f, Rows rows, Source x, Reference reference, const void* const* from,
                     void* const* to, const int64_t* seeds, uint8_t* payload) {
  if (!is_rotated(f) && !reference.packed && x.dtype == reference.dtype)
    return (x.dtype == TW_BF16 ? delta_encode_as<B16, B16Reference> : delta_encode_as<F32, F32Reference>)(
        f, rows, x, from, to, seeds, payload);
  const auto checked = [](const FloatMove& sink, const float* x, int64_t a, int64_t b) -> int64_t {
    return sink.finite(a, b) ? -1 : worst_of(floats_of(Values<F32, false>{x}), a, b);
  };
  if (!is_rotated(f)) {
    Encoder<FloatChange, FloatMove> encoder(f, rows.n, true);
    const auto step = [&](int64_t r, uint8_t* row, int64_t a, int64_t b, const float* x, const float* from, float* to) {
      FloatMove sink{from, to, {}};
      const int64_t bad = encoder.run({x, from}, sink, seed_of(seeds, r), row, a, b);
      return bad < 0 ? checked(sink, x, a, b) : bad;
    };
    return delta_encode_spans(f, rows, x, reference, from, to, payload, step);
  }
  SpanEncoder encoder(f, rows.n);
  const SpanDecoder decoder(f, rows.n);
  const auto step = [&](int64_t r, uint8_t* row, int64_t a, int64_t b, const float* x, const float* from, float* to) {
    const FloatChange change{x, from};
    float* const floats = room_for(kRotatedSlot, a, b);
    const int64_t bad = encoder.run(floats_of(change), a, b, seed_of(seeds, r), row, floats);
    if (bad >= 0) return bad;
    decoder.run(row, a, b, floats);
    return checked(put_floats(floats, a, b, FloatMove{from, to, {}}), x, a, b);
  };
  return delta_encode_spans(f, rows, x, reference, from, to, payload, step);
}

// Calls f(next_of), which gives what a row's new values go to: y, if there is one.
template <class F>
int64_t with_next(const tw_format& f, Rows rows, Target y, bool streaming, const F& run) {
  if (!y.p) return run([](int64_t) { return Nowhere{}; });
  if (y.dtype == TW_BF16) return run([&](int64_t r) { return Write<B16, false>{row_of<B16>(y, r)}; });
  if (streaming && can_stream(f, rows, y)) return run([&](int64_t r) { return Write<F32, true>{row_of<F32>(y, r)}; });
  return run([&](int64_t r) { return Write<F32, false>{row_of<F32>(y, r)}; });
}

template <class M>
int64_t delta_decode_as(const tw_format& f, Rows rows, const uint8_t* payload, const void* const* from,
                        void* const* to, Target y, bool streaming) {
  return with_next(f, rows, y, streaming, [&](auto next_of) {
    typedef Move<M, decltype(next_of(0))> Sink;
    return decode_rows(
        f, rows, payload, [&](int64_t r) { return Sink{as<M>(from[r]), as<M>(to[r]), next_of(r)}; },
        [&](const Sink& sink) -> int64_t { return sink.finite(rows.a, rows.b) ? -1 : rows.a; });
  });
}

int64_t delta_decode_spans(const tw_format& f, Rows rows, const uint8_t* payload, Reference reference,
                           const void* const* from, void* const* to, Target y) {
  References references(reference, rows.n);
  const SpanDecoder decoder(f, rows.n);
  return for_each_row(f, rows, payload, [&](int64_t r, const uint8_t* row) -> int64_t {
    if (!valid_from(f, rows, row)) return 0;
    const auto run = [&](int64_t a, int64_t b) -> int64_t {
      float *const floats = room_for(kRotatedSlot, a, b), *const moved = references.moved(to[r], a, b);
      const float* const before = references.read(from[r], a, b);
      decoder.run(row, a, b, floats);
      return with_next(f, rows, y, false, [&](auto next_of) -> int64_t {
        typedef Move<F32Reference, decltype(next_of(0))> Sink;
        const bool finite = put_floats(floats, a, b, Sink{before, moved, next_of(r)}).finite(a, b);
        return finite ? references.keep(moved, a, b, to[r]) : a;
      });
    };
    return for_spans(f, reference.packed ? *reference.packed : f, rows.n, rows.a, rows.b, run);
  });
}

int64_t delta_decode(const tw_format& f, Rows rows, const uint8_t* payload, Reference reference,
                     const void* const* from, void* const* to, Target y, bool streaming) {
  if (is_rotated(f) || reference.packed) return delta_decode_spans(f, rows, payload, reference, from, to, y);
  return (reference.dtype == TW_BF16 ? delta_decode_as<B16Reference> : delta_decode_as<F32Reference>)(
      f, rows, payload, from, to, y, streaming);
}

// Sums of squares.

void energies(int dtype, const void* x, Reference reference, const void* from, int64_t n, int64_t start, int64_t end,
              float* change, float* value) {
  const References references(reference, n);
  const tw_format blocks = {8, 0, kBlock}, &f = reference.packed ? *reference.packed : blocks;
  for_spans(f, f, n, start, end, [&](int64_t a, int64_t b) -> int64_t {
    const float* const values = floats_of_row({dtype, x, 0}, 0, a, b);
    const Values<F32, false> as_they_are{values};
    const FloatChange changed{values, references.read(from, a, b)};
    for (int64_t i = a; i < b; i += kBlock) {
      const int64_t until = std::min(i + kBlock, b);
      change[i / kBlock] = Summing(floats_of(changed), i, until, {1.0f, 0.0f, true}).total();
      value[i / kBlock] = Summing(floats_of(as_they_are), i, until, {1.0f, 0.0f, true}).total();
    }
    return -1;
  });
}

// float `fold` needs a power of two: zeros pad.
float total(float* sums, int64_t count) {
  const int64_t width = padded_width(count);
  for (int64_t k = count; k < width; ++k) sums[k] = 0.0f;
  return count ? fold(sums, width) : 0.0f;
}

}  // namespace
}  // namespace TW_NS
}  // namespace tw

extern "C" const tw::Kernels* TW_JOIN(tw_kernels_, TW_LEVEL)() {
  using namespace tw::TW_NS;
  static const tw::Kernels table = {TW_STRING(TW_LEVEL), row_nbytes, encode,     decode,    delta_encode,
                                    delta_decode,        energies,   total,      topk_table, tile_table,
                                    expect_table,        cast,       token_table, linear_table,
                                    weight_table,        attention_table};
  return &table;
}

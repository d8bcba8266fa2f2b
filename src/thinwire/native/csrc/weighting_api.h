// The exported functions of weighted schemes: included by dispatch.cpp, which defines TW_EXPORT.
//
// They work on a few tokens at a time, whose references stay in the cache as floats. All results but the
// weighted changes would otherwise need passes over a float32 copy of the whole message.
#pragma once

#include "tokens_api.h"

namespace {

// Some consecutive valid tokens of a row.
struct Chunk {
  int64_t row, position, count;
  int64_t token;  // the index of the first one among all valid tokens
  int64_t place;  // and among all positions
  tw::Rows values;
};

constexpr int64_t kChunkValues = 1 << 15;  // They stay in the second cache.

// Calls work(chunk, memory for its floats) for all valid tokens, and returns whether all calls returned true.
template <class F>
bool for_chunks(const tw::References& references, int64_t threads, const F& work) {
  const int64_t width = references.width;
  const int64_t unit = 256 / std::gcd<int64_t>(width, 256);  // tokens that are whole blocks of a packed reference
  const int64_t most = unit * std::max<int64_t>(1, kChunkValues / (unit * width));
  std::vector<Chunk> chunks;
  int64_t token = 0;
  for (int64_t row = 0; row < references.rows; ++row) {
    const int64_t length = references.lengths[row], valid = length / width;
    for (int64_t position = 0; position < valid; position += most) {
      const int64_t count = std::min(most, valid - position);
      const tw::Rows values = {1, length, position * width, (position + count) * width};
      chunks.push_back({row, position, count, token, row * references.positions + position, values});
      token += count;
    }
  }
  return all_pieces(static_cast<int64_t>(chunks.size()), token * width, threads, [&](int64_t k) {
    return work(chunks[k], thread_memory<float, kChunkMemory>(chunks[k].count * width));
  });
}

// The address at which a row would begin if m were its values from `first` on.
float* row_around(float* m, int64_t first) {
  return reinterpret_cast<float*>(reinterpret_cast<uintptr_t>(m) - static_cast<uintptr_t>(first) * sizeof *m);
}

// Reads a chunk's references into m, or zeros if its row has none. Returns whether they are valid.
bool read_references(const tw::References& references, const Chunk& chunk, float* m) {
  const auto& kernels = *levels().active;
  const void* const stored = references.stored[chunk.row];
  const int64_t first = chunk.values.a, n = chunk.values.b - first;
  if (!stored) {
    std::memset(m, 0, n * sizeof *m);
  } else if (references.packed) {
    const tw::Target target = {TW_F32, row_around(m, first), 0};
    return kernels.decode(*references.packed, chunk.values, static_cast<const uint8_t*>(stored), target, false) < 0;
  } else if (references.dtype == TW_BF16) {
    return kernels.cast({TW_BF16, at_row(stored, first, 1, TW_BF16), 0}, {TW_F32, m, 0}, n, false);
  } else {
    std::memcpy(m, at_row(stored, first, 1, TW_F32), n * sizeof *m);
  }
  return true;
}

// The same, unless the chunk is predicted by means; all tokens of a row are predicted alike.
bool read_prediction(const tw::References& references, const tw::Weighting& by, const Chunk& chunk, float* m) {
  return by.slots[chunk.token] >= 0 || read_references(references, chunk, m);
}

// Writes m to a chunk's part of `stored`, in the format of `references`. Returns whether that holds them.
bool write_references(const tw::References& references, const Chunk& chunk, float* m, void* stored) {
  const auto& kernels = *levels().active;
  const int64_t first = chunk.values.a, n = chunk.values.b - first;
  if (references.packed) {
    const tw::Source source = {TW_F32, row_around(m, first), 0};
    return kernels.encode(*references.packed, chunk.values, source, nullptr, static_cast<uint8_t*>(stored)) < 0;
  }
  if (references.dtype == TW_BF16) return kernels.cast({TW_F32, m, 0}, {TW_BF16, at_row(stored, first, 1, TW_BF16), 0}, n, false);
  std::memcpy(at_row(stored, first, 1, TW_F32), m, n * sizeof *m);
  return true;
}

void copy_sample(const tw::Sample& sample, const Chunk& chunk, const float* m, int64_t width) {
  const int64_t* const end = sample.places + sample.count;
  for (auto place = std::lower_bound(sample.places, end, chunk.place); place < end && *place < chunk.place + chunk.count; ++place)
    std::memcpy(sample.values + (place - sample.places) * width, m + (*place - chunk.place) * width, width * sizeof *m);
}

tw::Weighting weighting_of(const Chunk& chunk, tw::Weighting by) {
  by.slots += chunk.token;
  by.tokens += chunk.token;
  return by;
}

bool is_streamed(const tw::Tokens& x) { return x.count * x.width * dtype_size(x.dtype) >= kStreamingBytes; }

}  // namespace

// Takes a sample of the references, and the largest magnitude of each position; both are left as they are
// where there is no reference. This and the next function return whether the references are valid.
TW_EXPORT int64_t tw_weighting_inspect(const tw::References* references, const tw::Sample* sample, float* largest,
                                       int64_t threads) {
  return for_chunks(*references, threads, [&](const Chunk& chunk, float* m) {
    if (!references->stored[chunk.row]) return true;
    if (!read_references(*references, chunk, m)) return false;
    levels().active->expect().largest(m, chunk.count, references->width, largest + chunk.place);
    copy_sample(*sample, chunk, m, references->width);
    return true;
  });
}

// x has all positions, and z the valid tokens.
TW_EXPORT int64_t tw_weighting_weigh(const tw::Tokens* x, const tw::References* references, const tw::Weighting* by,
                                     const tw::Tokens* z, int64_t threads) {
  return for_chunks(*references, threads, [&](const Chunk& chunk, float* m) {
    if (!read_prediction(*references, *by, chunk, m)) return false;
    float* const weighted = static_cast<float*>(z->values) + chunk.token * z->width;
    token_kernels().weigh(part_of(*x, chunk.place, chunk.count), m, weighting_of(chunk, *by), weighted, is_streamed(*z));
    return true;
  });
}

// Writes the new values to each row of `after` that is not null, to the sample, and to all positions of y unless
// that is null. Returns whether the references were valid, and all values are finite and could be stored.
TW_EXPORT int64_t tw_weighting_restore(const tw::Tokens* z, const float* steps, const tw::References* references,
                                       const tw::Weighting* by, void* const* after, const tw::Sample* sample,
                                       const tw::Tokens* y, int64_t threads) {
  if (y) {
    const int64_t n = references->positions * references->width;
    clear_rest(y->values, references->rows, n, n, references->lengths, static_cast<int>(y->dtype));
  }
  return for_chunks(*references, threads, [&](const Chunk& chunk, float* m) {
    if (!read_prediction(*references, *by, chunk, m)) return false;
    if (!token_kernels().restore(part_of(*z, chunk.token, chunk.count), steps, weighting_of(chunk, *by), m)) return false;
    copy_sample(*sample, chunk, m, z->width);
    if (y) token_kernels().narrow(m, part_of(*y, chunk.place, chunk.count), is_streamed(*y));
    return !after[chunk.row] || write_references(*references, chunk, m, after[chunk.row]);
  });
}

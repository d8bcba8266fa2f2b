// What the levels of the instruction set and their callers share about the codecs entropy and tokenwise.
// native/entropy.py and native/tokenwise.py define the arithmetic, and the meaning of each argument.
#pragma once

#include <cstdint>

struct tw_format;  // level.h

namespace tw {

// `count` tokens of `width` values, one after the other; the width is a multiple of 64.
struct Tokens {
  int64_t dtype;
  void* values;
  int64_t count, width;
};

// The probability model of a message: a value's class is the sum of its token's and its channel's.
struct EntropyModel {
  float step, inverse;
  int64_t seed;  // of the dither
  const int32_t* tokens;
  const int32_t* channels;
  const int32_t* table;                    // by class, and by symbol or slot
  const float *steps, *inverses, *shares;  // of each token with dither, else null
};

// The coded words of blocks of `block_tokens` tokens, and the values that no symbol stands for.
struct EntropyStreams {
  uint16_t* words;
  int64_t word_count;
  float* escapes;
  int64_t escape_count;
  int64_t* block_words;
  int64_t block_tokens;
};

// The words of the 32 states at the start of a block. Each value adds at most one more.
constexpr int64_t kStateWords = 64;
// The words that a kernel may touch beyond those of a block.
constexpr int64_t kWordPadding = 32;

// The numbers of words and of escapes of a block.
struct BlockSize {
  int64_t words, escapes;
};

// These three have the fields of their namesakes, and of Prediction and Factors, in native/weighting.py.
struct References {
  int64_t rows, positions, width;
  const int64_t* lengths;
  int64_t dtype;
  const tw_format* packed;  // if not null, it replaces the dtype
  const void* const* stored;
};
struct Sample {
  const int64_t* places;
  int64_t count;
  float* values;
};
struct Weighting {
  const int64_t* slots;
  const float *table, *mean, *tokens, *channels;
};

// A kernel takes a part of a message's tokens; `first` is the index of that part's first token.
struct TokenKernels {
  bool (*norms)(const Tokens& x, float* factors, float* energies);
  void (*magnitudes)(const Tokens& x, int64_t first, const float* factors, int32_t* by_token, int32_t* by_channel);
  int64_t (*entropy_cost)(const Tokens& x, const EntropyModel& model, int64_t stride);
  // Writes a block so that it ends at `words` and `escapes`, before which there is room for the most it can take.
  BlockSize (*entropy_encode)(const Tokens& x, int64_t first, const EntropyModel& model, uint16_t* words, float* escapes);
  // Decodes a block but for its escapes, whose places it lists. Returns their number, or -1 if it is damaged.
  int64_t (*entropy_decode)(const uint16_t* words, int64_t word_count, const EntropyModel& model, const Tokens& y,
                            int64_t first, int32_t* places);
  void (*put_escapes)(const float* escapes, const int32_t* places, int64_t count, const Tokens& y);
  void (*tokenwise_encode)(const Tokens& x, const float* factors, const uint8_t* bits, uint32_t seed, float* scales,
                           uint8_t* planes);
  void (*tokenwise_decode)(const uint8_t* planes, const float* scales, const uint8_t* bits, uint32_t seed,
                           const Tokens& y);
  // m holds the references as floats. `streaming`: the result is written past the caches.
  void (*weigh)(const Tokens& x, const float* m, const Weighting& by, float* z, bool streaming);
  bool (*restore)(const Tokens& z, const float* steps, const Weighting& by, float* m);
  void (*narrow)(const float* m, const Tokens& y, bool streaming);
};

}  // namespace tw

// What the levels of the instruction set and their callers share about the codecs entropy and tokenwise.
// native/entropy.py and native/tokenwise.py define the arithmetic, and the meaning of each argument.
#pragma once

#include <cstdint>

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

// The fields of Prediction and of Factors in native/weighting.py.
struct Weighting {
  const int64_t *places, *slots;
  const float *table, *mean, *tokens, *channels;
};

struct TokenKernels {
  bool (*norms)(const Tokens& x, float* factors, float* energies);
  void (*magnitudes)(const Tokens& x, const float* factors, int32_t* by_token, int32_t* by_channel);
  int64_t (*entropy_cost)(const Tokens& x, const EntropyModel& model, int64_t stride);
  bool (*entropy_encode)(const Tokens& x, const EntropyModel& model, EntropyStreams& streams);
  bool (*entropy_decode)(const EntropyStreams& streams, const EntropyModel& model, const Tokens& y);
  void (*tokenwise_encode)(const Tokens& x, const float* factors, const uint8_t* bits, uint32_t seed, float* scales,
                           uint8_t* planes);
  void (*tokenwise_decode)(const uint8_t* planes, const float* scales, const uint8_t* bits, uint32_t seed,
                           const Tokens& y);
  void (*weigh)(const Tokens& x, const Tokens& y, const Weighting& by, const Tokens& z);
  bool (*restore)(const Tokens& z, const float* steps, const Weighting& by, const Tokens& y);
};

}  // namespace tw

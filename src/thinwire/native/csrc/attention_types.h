// What the levels of the instruction set and their callers share about attention.
// native/attention.py mirrors Strided and Attention.
#pragma once

#include <cstdint>

namespace tw {

// A tensor [rows, heads, positions, last], whose last dimension is contiguous. The strides count values.
struct Strided {
  void* values;
  int64_t row, head, position;
};

// Self-attention in bfloat16. Query head h attends with key and value head h / groups.
struct Attention {
  int64_t rows, heads, groups, positions;
  int64_t features;  // a multiple of 16
  int64_t is_causal;
  double scale;
  Strided mask;  // a byte for each key, which is visible unless that is 0; null values: no mask
  Strided query, key, value, output;
  float* log_sums;  // [rows, heads, positions], which the forward pass writes for the backward pass
  // The gradients. Those of keys and values have a head for each query head.
  Strided of_output, of_query, of_key, of_value;
};

// Each function computes one head of one row. Levels without AVX-512 have none.
struct AttentionKernels {
  void (*forward)(const Attention& a, int64_t row, int64_t head);
  void (*backward)(const Attention& a, int64_t row, int64_t head);
};

}  // namespace tw

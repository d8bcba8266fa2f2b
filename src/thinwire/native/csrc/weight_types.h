// What the levels of the instruction set and their callers share about frozen weights.
// models/weight_encoding.py defines the formats, and native/held_matrix.py mirrors HeldMatrix.
#pragma once

#include <cstdint>

namespace tw {

// The formats in which a matrix is held, numbered as in native/held_matrix.py. kPlainBf16 is only multiplied.
enum WeightFormat { kInt8, kInt6, kInt5, kNf4, kMxfp4, kPlainBf16 };

// How many values share a scale, and how many bytes their codes take.
constexpr int group_size(int64_t format) { return format == kInt8 ? 64 : 32; }
constexpr int group_bytes(int64_t format) {
  if (format == kInt6) return 24;
  if (format == kInt5) return 20;
  return format == kNf4 || format == kMxfp4 ? 16 : 64;
}

// A matrix that is to be quantized. Its strides count values, and one of them is 1.
struct WideMatrix {
  const void* values;
  int64_t dtype, outputs, inputs, output_stride, input_stride;
};

// The contiguous buffers of a QuantizedLinear. A kPlainBf16 matrix has its values in `codes`, and no other buffer.
struct HeldMatrix {
  int64_t format, outputs, inputs, column_count;
  uint8_t* codes;
  void* scales;  // bfloat16, or a byte for kMxfp4
  const int64_t* columns;
  uint16_t* outliers;
  const float* levels;  // the 16 values of codes of four bits
};

// Each function works on the rows [first, end).
struct WeightKernels {
  // Raises each of `largest` [inputs] to the greatest magnitude in its column. A NaN is greater than all.
  void (*measure_columns)(const WideMatrix& x, int64_t first, int64_t end, float* largest);
  // `importance` has a value for each input, padded to whole groups. Only kInt6 and kInt5 read it.
  void (*quantize)(const WideMatrix& x, const float* importance, const HeldMatrix& held, int64_t first, int64_t end);
  // Adds x [tokens, inputs] times the transposed matrix to y [tokens, outputs]. Levels without AVX2 have none.
  void (*add_product)(const HeldMatrix& held, const float* x, float* y, int64_t tokens, int64_t first, int64_t end);
};

}  // namespace tw

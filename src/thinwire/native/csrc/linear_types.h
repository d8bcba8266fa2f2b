// What the levels of the instruction set and their callers share about HALP for linear models.
// native/linear.py defines the arithmetic, and the meaning of each argument.
#pragma once

#include <cstdint>

namespace tw {

// `count` samples of `width` features, one after the other.
struct Samples {
  const int8_t* values;
  int64_t count, width;
};

// One period of steps. The offset and the bias are in units of `grid`, and start at zero.
struct Period {
  const int64_t* rows;    // the sample of each step
  int64_t steps;
  const double* margins;  // by sample, at the centre; null for least squares
  const float* drift;     // by feature
  const float* decay;     // by feature
  double grid, rate, bias_rate, bias_drift;
};

struct LinearKernels {
  void (*products)(const Samples& x, const int16_t* offset, double* products);  // null: the squared norms
  void (*weighted_sum)(const Samples& x, const int16_t* weights, double* sum);
  double (*steps)(const Samples& x, const Period& period, int16_t* offset);  // returns the bias
};

}  // namespace tw

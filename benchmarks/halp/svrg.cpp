// The rival of HALP: SVRG for linear models in float32 and float64, built with -O3 -march=native -ffast-math.
// Like HALP it stores the centre's products and prefetches samples; its full gradient is a single pass.
#include <cmath>
#include <cstdint>
#include <vector>

namespace {

template <class T>
T sigmoid(T margin) { return 1 / (1 + std::exp(-margin)); }

// Also prefetches `next`, a cache line for each one that it reads. The width is a multiple of 64.
template <class T>
T dot(const T* __restrict x, const T* __restrict w, const T* next, int64_t width) {
  typedef T Vector __attribute__((vector_size(32), aligned(sizeof(T))));
  constexpr int64_t lanes = 32 / sizeof(T);
  Vector sums[4] = {};
  for (int64_t j = 0; j < width; j += 4 * lanes) {
    __builtin_prefetch(next + j);
    __builtin_prefetch(next + j + 2 * lanes);
    for (int k = 0; k < 4; ++k) sums[k] += *(const Vector*)(x + j + k * lanes) * *(const Vector*)(w + j + k * lanes);
  }
  const Vector sum = sums[0] + sums[1] + sums[2] + sums[3];
  T total = 0;
  for (int k = 0; k < lanes; ++k) total += sum[k];
  return total;
}

template <class T>
void period(const T* x, const double* y, int64_t count, int64_t width, bool logistic, double penalty, double rate,
            const int64_t* rows, int64_t steps, T* __restrict w) {
  std::vector<T> predictions(count), margins(count), drift(width), offset(width);
  T *__restrict g = drift.data(), *__restrict z = offset.data();
  for (int64_t i = 0; i < count; ++i) {
    const T* __restrict row = x + i * width;
    margins[i] = dot(row, w, row + (i + 1 < count) * width, width);
    predictions[i] = logistic ? sigmoid(margins[i]) : margins[i];
    const T residual = predictions[i] - y[i];
    for (int64_t j = 0; j < width; ++j) g[j] += residual * row[j];
  }
  for (int64_t j = 0; j < width; ++j) g[j] = rate * (g[j] / count + penalty * w[j]);
  const T kept = 1 - rate * penalty;
  for (int64_t t = 0; t < steps; ++t) {
    const T* __restrict row = x + rows[t] * width;
    T change = dot(row, z, x + rows[t + (t + 1 < steps)] * width, width);
    if (logistic) change = sigmoid(margins[rows[t]] + change) - predictions[rows[t]];
    const T factor = rate * change;
    for (int64_t j = 0; j < width; ++j) z[j] = kept * z[j] - factor * row[j] - g[j];
  }
  for (int64_t j = 0; j < width; ++j) w[j] += z[j];
}

}  // namespace

extern "C" void svrg_period(int64_t bytes, const void* x, const double* y, int64_t count, int64_t width,
                            int64_t logistic, double penalty, double rate, const int64_t* rows, int64_t steps,
                            void* w) {
  if (bytes == 4)
    period((const float*)x, y, count, width, logistic, penalty, rate, rows, steps, (float*)w);
  else
    period((const double*)x, y, count, width, logistic, penalty, rate, rows, steps, (double*)w);
}

// HALP for linear models, compiled once for each level of the instruction set.
//
// Most loops are plain integer arithmetic, which CMakeLists.txt has the compiler vectorize. On x86-64 they become
// pmaddwd and pmulhrsw on 16-bit lanes.
#include <algorithm>
#include <cmath>
#include <cstring>
#include <vector>

#ifdef __AVX2__
#include <immintrin.h>
#endif

#include "linear_types.h"
#include "names.h"

namespace tw {
namespace TW_NS {
namespace {

constexpr int16_t kReach = 16383;  // of the offset
constexpr int16_t kStride = 8191;  // of each of the two terms of a step, so that their sum with it fits 16 bits
constexpr int64_t kRefresh = 64;   // steps that share one value of the penalty's gradient
constexpr int64_t kSummed = 1024;  // products of 8 and 15 bits whose sum fits 32 bits
constexpr int64_t kRows = 256;     // the same for 8 and 16 bits
constexpr int64_t kTogether = 4;   // rows that share one load and store of their sum
constexpr int64_t kAhead = 3;      // steps by which samples are prefetched

template <class T>
int64_t dot(const int8_t* __restrict x, const T* __restrict z, int64_t width) {
  int64_t total = 0;
  for (int64_t first = 0; first < width; first += kSummed) {
    const int64_t end = std::min(width, first + kSummed);
    int32_t sum = 0;
    for (int64_t j = first; j < end; ++j) sum += int16_t{x[j]} * int16_t{z[j]};
    total += sum;
  }
  return total;
}

void prefetch(const int8_t* x, int64_t width) {
  for (int64_t j = 0; j < width; j += 64) __builtin_prefetch(x + j);
}

void products(const Samples& x, const int16_t* offset, double* out) {
  for (int64_t i = 0; i < x.count; ++i) {
    const int8_t* const row = x.values + i * x.width;
    if (i + kAhead < x.count) prefetch(row + kAhead * x.width, x.width);
    out[i] = static_cast<double>(offset ? dot(row, offset, x.width) : dot(row, row, x.width));
  }
}

// Adds up to kTogether rows, each times its weight. Compilers do not find pmaddwd for pairs of rows.
void add_rows(const int8_t* __restrict x, const int16_t* weights, int64_t count, int64_t width,
              int32_t* __restrict sum) {
  int64_t done = 0;
#ifdef __AVX2__
  for (; count == kTogether && done + 16 <= width; done += 16) {
    auto* const at = reinterpret_cast<__m256i*>(sum + done);
    __m256i low = _mm256_loadu_si256(at), high = _mm256_loadu_si256(at + 1);
    for (int i = 0; i < kTogether; i += 2) {
      int32_t both;
      std::memcpy(&both, weights + i, sizeof both);
      const __m256i pair = _mm256_set1_epi32(both);
      const __m128i a = _mm_loadu_si128(reinterpret_cast<const __m128i*>(x + i * width + done));
      const __m128i b = _mm_loadu_si128(reinterpret_cast<const __m128i*>(x + (i + 1) * width + done));
      low = _mm256_add_epi32(low, _mm256_madd_epi16(_mm256_cvtepi8_epi16(_mm_unpacklo_epi8(a, b)), pair));
      high = _mm256_add_epi32(high, _mm256_madd_epi16(_mm256_cvtepi8_epi16(_mm_unpackhi_epi8(a, b)), pair));
    }
    _mm256_storeu_si256(at, low);
    _mm256_storeu_si256(at + 1, high);
  }
#endif
  for (int64_t i = 0; i < count; ++i)
    for (int64_t j = done; j < width; ++j) sum[j] += int16_t{x[i * width + j]} * weights[i];
}

void weighted_sum(const Samples& x, const int16_t* weights, double* out) {
  std::vector<int32_t> sum(x.width);
  std::fill(out, out + x.width, 0.0);
  for (int64_t first = 0; first < x.count; first += kRows) {
    std::fill(sum.begin(), sum.end(), 0);
    for (int64_t i = first; i < std::min(x.count, first + kRows); i += kTogether) {
      const int8_t* const rows = x.values + i * x.width;
      if (i + 2 * kTogether <= x.count) prefetch(rows + kTogether * x.width, kTogether * x.width);
      add_rows(rows, weights + i, std::min(kTogether, x.count - i), x.width, sum.data());
    }
    for (int64_t j = 0; j < x.width; ++j) out[j] += sum[j];
  }
}

// The part of a step that all samples share, as a whole number and a fraction of 15 bits.
void split_drift(const Period& p, const int16_t* __restrict z, int64_t width, int16_t* __restrict whole,
                 int16_t* __restrict fraction) {
  for (int64_t j = 0; j < width; ++j) {
    const float drift = p.drift[j] + p.decay[j] * z[j];
    const auto fixed = static_cast<int32_t>(std::min(std::max(drift, -1.0f * kStride), 1.0f * kStride) * 32768.0f);
    whole[j] = static_cast<int16_t>(fixed >> 15);
    fraction[j] = static_cast<int16_t>(fixed & 32767);
  }
}

void move(const int8_t* __restrict x, int16_t factor, const int16_t* __restrict whole,
          const int16_t* __restrict fraction, int16_t dither, int64_t width, int16_t* __restrict z) {
  for (int64_t j = 0; j < width; ++j) {
    const auto wide = static_cast<int16_t>(x[j] * 256);
    const auto change = static_cast<int16_t>((((wide * factor) >> 14) + 1) >> 1);
    const auto moved = static_cast<int16_t>(z[j] - change - whole[j] - (fraction[j] > dither));
    z[j] = std::min<int16_t>(std::max<int16_t>(moved, -kReach), kReach);
  }
}

double sigmoid(double margin) { return 1.0 / (1.0 + std::exp(std::min(-margin, 700.0))); }

double steps(const Samples& x, const Period& p, int16_t* z) {
  std::vector<int16_t> whole(x.width), fraction(x.width);
  double bias = 0.0;
  for (int64_t t = 0; t < p.steps; ++t) {
    if (t + kAhead < p.steps) {
      prefetch(x.values + p.rows[t + kAhead] * x.width, x.width);
      if (p.margins) __builtin_prefetch(p.margins + p.rows[t + kAhead]);
    }
    if (t % kRefresh == 0) split_drift(p, z, x.width, whole.data(), fraction.data());
    const int8_t* const row = x.values + p.rows[t] * x.width;
    double change = static_cast<double>(dot(row, z, x.width)) + bias;
    if (p.margins) {
      const double margin = p.margins[p.rows[t]];
      change = (sigmoid(margin + p.grid * change) - sigmoid(margin)) / p.grid;
    }
    const double factor = std::floor(128.0 * p.rate * change + 0.5);
    const auto dither = static_cast<int16_t>(t * 20251 & 32767);  // the golden ratio spreads them evenly
    move(row, static_cast<int16_t>(std::fmin(std::fmax(factor, -kStride), kStride)), whole.data(), fraction.data(),
         dither, x.width, z);
    bias -= p.bias_rate * change + p.bias_drift;
  }
  return bias;
}

}  // namespace

const LinearKernels& linear_table() {
  static const LinearKernels table = {products, weighted_sum, steps};
  return table;
}

}  // namespace TW_NS
}  // namespace tw

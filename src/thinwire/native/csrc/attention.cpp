// Self-attention of bfloat16 tensors, computed in float32. It needs AVX-512.
//
// The scores are computed in tiles of kQueries by kKeys, and a tile in which no query sees a key is skipped. As in
// FlashAttention (arXiv 2205.14135), the backward pass computes the probabilities again. Unlike a codec, this need not
// give the same bits on other machines, so its arithmetic is fused. The results do not depend on the threads.
#include "names.h"

#include <algorithm>

#include "attention_types.h"
#include "scratch.h"
#include "simd.h"

namespace tw {
namespace TW_NS {

#if defined(__AVX512F__)

namespace {

constexpr int64_t kQueries = 32;
constexpr int kVectors = 4;                // A product keeps 4 rows of 4 vectors in registers.
constexpr int64_t kKeys = kVectors * W;    // One bit for each makes a uint64_t.
constexpr float kNegligible = -50.0f;      // Lower exponents would make subnormal products, which are slow.

constexpr int64_t round_up(int64_t n) { return (n + kKeys - 1) / kKeys * kKeys; }

TW_INLINE vf fused(vf a, vf b, vf c) { return _mm512_fmadd_ps(a, b, c); }
TW_INLINE vf load_bf16(const uint16_t* p) { return reinterpret_cast<vf>(__builtin_convertvector(load<vh>(p), vu) << 16); }
TW_INLINE void store_bf16(uint16_t* p, vf x) {
  const vu bits = reinterpret_cast<vu>(x);
  store(p, __builtin_convertvector((bits + 0x7FFF + (bits >> 16 & 1)) >> 16, vh));  // to nearest even
}

// Returns exp(x) in the lanes that are `visible`, within 4e-6 of it, and 0 in the others.
TW_INLINE vf exponential(vf x, __mmask16 visible) {
  const vf power = _mm512_roundscale_ps(x * 1.44269504f, _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC);
  const vf rest = fused(power, splat(-0.693147181f), x);
  vf series = splat(1.0f / 120);
  TW_UNROLLED for (const float term : {1.0f / 24, 1.0f / 6, 0.5f, 1.0f, 1.0f}) series = fused(series, rest, splat(term));
  // The comparison keeps a NaN.
  return _mm512_maskz_scalef_ps(_mm512_mask_cmp_ps_mask(visible, x, splat(kNegligible), _CMP_NLT_UQ), series, power);
}

// Four perfect shuffles transpose 16 vectors.
TW_INLINE void transpose(vf* x) {
  const vi low = {0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23};
  TW_UNROLLED for (int round = 0; round < 4; ++round) {
    vf mixed[W];
    TW_UNROLLED for (int i = 0; i < W / 2; ++i) {
      mixed[2 * i] = _mm512_permutex2var_ps(x[i], reinterpret_cast<__m512i>(low), x[i + W / 2]);
      mixed[2 * i + 1] = _mm512_permutex2var_ps(x[i], reinterpret_cast<__m512i>(low + W / 2), x[i + W / 2]);
    }
    std::copy_n(mixed, W, x);
  }
}

// A matrix of floats. Only the left factor of a product may have a `column` stride other than 1.
struct Matrix {
  float* values;
  int64_t row, column = 1;
  float* at(int64_t i, int64_t j = 0) const { return values + i * row + j * column; }
  Matrix from(int64_t i, int64_t j = 0) const { return {at(i, j), row, column}; }
  Matrix transposed() const { return {values, column, row}; }
};

// Writes or adds a [rows, inner] times b [inner, columns] to c. Rows are a multiple of 4, and columns of kKeys.
template <bool kAdds>
void multiply(Matrix a, Matrix b, Matrix c, int64_t rows, int64_t inner, int64_t columns = kKeys) {
  for (int64_t j = 0; j < columns; j += kKeys)
    for (int64_t i = 0; i < rows; i += 4) {
      vf sums[4][kVectors];
      TW_UNROLLED for (int r = 0; r < 4; ++r)
        TW_UNROLLED for (int v = 0; v < kVectors; ++v) sums[r][v] = kAdds ? load<vf>(c.at(i + r) + j + v * W) : vf{};
      for (int64_t k = 0; k < inner; ++k)
        TW_UNROLLED for (int r = 0; r < 4; ++r)
          TW_UNROLLED for (int v = 0; v < kVectors; ++v)
            sums[r][v] = fused(splat(*a.at(i + r, k)), load<vf>(b.at(k) + j + v * W), sums[r][v]);
      TW_UNROLLED for (int r = 0; r < 4; ++r)
        TW_UNROLLED for (int v = 0; v < kVectors; ++v) store(c.at(i + r) + j + v * W, sums[r][v]);
    }
}

// One head of one row: its tensors, and this thread's memory for their copies in float32.
class Head {
 public:
  const int64_t positions, features, padded_positions, padded_features;

  Head(const Attention& a, int64_t row, int64_t head)
      : positions(a.positions), features(a.features), padded_positions(round_up(positions)),
        padded_features(round_up(features)), a_(a), row_(row), head_(head) {
    // No pass takes more than five matrices of all positions, and five of a tile's queries.
    const int64_t floats = 5 * (padded_positions + kQueries) * padded_features;
    free_ = static_cast<float*>(scratch(kTileSlot, floats * sizeof(float)));
  }

  Matrix allocate(int64_t rows, int64_t columns) {
    free_ += rows * columns;
    return {free_ - rows * columns, columns};
  }

  // Returns memory for `load_columns`. It has a matrix [features, kKeys] for each tile of keys.
  Matrix allocate_columns() { return allocate(padded_positions / kKeys * features, kKeys); }
  Matrix select_tile(Matrix columns, int64_t key) const { return columns.from(key / kKeys * features, key % kKeys); }

  float* log_sums() const { return a_.log_sums + (row_ * a_.heads + head_) * positions; }

  uint16_t* locate(const Strided& x, int64_t position, int64_t groups = 1) const {
    return static_cast<uint16_t*>(x.values) + row_ * x.row + head_ / groups * x.head + position * x.position;
  }

  // Widens `count` positions from `first` on to rows, which are padded with zeros both ways.
  void load_rows(const Strided& x, int64_t groups, int64_t first, int64_t count, Matrix to, float factor = 1) const {
    for (int64_t i = 0; i < count; ++i)
      for (int64_t j = 0; j < padded_features; j += W) {
        const bool exists = first + i < positions && j < features;
        store(to.at(i, j), exists ? load_bf16(locate(x, first + i, groups) + j) * factor : vf{});
      }
  }

  void load_columns(const Strided& x, Matrix to) const {
    for (int64_t first = 0; first < padded_positions; first += W)
      for (int64_t j = 0; j < features; j += W) {
        vf square[W];
        for (int i = 0; i < W; ++i) square[i] = first + i < positions ? load_bf16(locate(x, first + i, a_.groups) + j) : vf{};
        transpose(square);
        for (int i = 0; i < W; ++i) store(select_tile(to, first).at(j + i), square[i]);
      }
  }

  void store_row(const float* from, float factor, const Strided& x, int64_t position) const {
    for (int64_t j = 0; j < features; j += W) store_bf16(locate(x, position) + j, load<vf>(from + j) * factor);
  }

  void store_columns(Matrix from, const Strided& x) const {
    for (int64_t first = 0; first < positions; first += W)
      for (int64_t j = 0; j < features; j += W) {
        vf square[W];
        for (int i = 0; i < W; ++i) square[i] = load<vf>(select_tile(from, first).at(j + i));
        transpose(square);
        for (int i = 0; i < std::min<int64_t>(W, positions - first); ++i) store_bf16(locate(x, first + i) + j, square[i]);
      }
  }

  // Writes the keys that each query of a tile sees as bits, and returns whether any query sees any.
  bool find_visible(int64_t first, int64_t key, uint64_t* visible) const {
    uint64_t any = 0;
    for (int64_t i = 0; i < kQueries; ++i) {
      const int64_t query = first + i;
      const int64_t end = query >= positions ? 0 : a_.is_causal ? query + 1 : positions;
      uint64_t bits = _bzhi_u64(~uint64_t{0}, std::clamp<int64_t>(end - key, 0, kKeys));
      if (const Strided& mask = a_.mask; mask.values && bits) {
        const int64_t offset = row_ * mask.row + head_ * mask.head + query * mask.position + key;
        const __m512i bytes = _mm512_maskz_loadu_epi8(bits, static_cast<const uint8_t*>(mask.values) + offset);
        bits = _mm512_test_epi8_mask(bytes, bytes);
      }
      visible[i] = bits;
      any |= bits;
    }
    return any != 0;
  }

 private:
  const Attention& a_;
  const int64_t row_, head_;
  float* free_;
};

TW_INLINE __mmask16 select_lanes(uint64_t visible, int v) { return static_cast<__mmask16>(visible >> v * W); }

void forward(const Attention& a, int64_t row, int64_t number) {
  Head head(a, row, number);
  const int64_t width = head.padded_features;
  const Matrix keys = head.allocate_columns();
  const Matrix values = head.allocate(head.padded_positions, width);
  const Matrix queries = head.allocate(kQueries, width);
  const Matrix outputs = head.allocate(kQueries, width);
  const Matrix all_scores = head.allocate(head.padded_positions / kKeys * kQueries, kKeys);
  head.load_columns(a.key, keys);
  head.load_rows(a.value, a.groups, 0, head.padded_positions, values);
  uint64_t visible[kQueries];
  for (int64_t first = 0; first < a.positions; first += kQueries) {
    head.load_rows(a.query, 1, first, kQueries, queries, static_cast<float>(a.scale));

    // Compute the scores, and find each query's largest.
    vf largest[kQueries];
    std::fill_n(largest, kQueries, splat(-INFINITY));
    for (int64_t key = 0; key < a.positions; key += kKeys) {
      if (!head.find_visible(first, key, visible)) continue;
      const Matrix scores = all_scores.from(key / kKeys * kQueries);
      multiply<false>(queries, head.select_tile(keys, key), scores, kQueries, a.features);
      for (int i = 0; i < kQueries; ++i)
        TW_UNROLLED for (int v = 0; v < kVectors; ++v)
          largest[i] = _mm512_mask_max_ps(largest[i], select_lanes(visible[i], v), largest[i], load<vf>(scores.at(i, v * W)));
    }
    for (vf& lanes : largest) lanes = splat(_mm512_reduce_max_ps(lanes));

    // Add the values up, each times the exponential of its score.
    vf sums[kQueries] = {};
    std::fill_n(outputs.values, kQueries * width, 0.0f);
    for (int64_t key = 0; key < a.positions; key += kKeys) {
      if (!head.find_visible(first, key, visible)) continue;
      const Matrix scores = all_scores.from(key / kKeys * kQueries);
      for (int i = 0; i < kQueries; ++i)
        TW_UNROLLED for (int v = 0; v < kVectors; ++v) {
          const vf weights = exponential(load<vf>(scores.at(i, v * W)) - largest[i], select_lanes(visible[i], v));
          store(scores.at(i, v * W), weights);
          sums[i] += weights;
        }
      multiply<true>(scores, values.from(key), outputs, kQueries, kKeys, width);
    }

    for (int64_t i = 0; i < std::min(kQueries, a.positions - first); ++i) {
      const float sum = _mm512_reduce_add_ps(sums[i]);
      head.store_row(outputs.at(i), sum == 0 ? 0 : 1 / sum, a.output, first + i);  // A query may see nothing.
      head.log_sums()[first + i] = largest[i][0] + std::log(sum);
    }
  }
}

void backward(const Attention& a, int64_t row, int64_t number) {
  Head head(a, row, number);
  const int64_t width = head.padded_features;
  const float scale = static_cast<float>(a.scale);
  const Matrix keys = head.allocate_columns();
  const Matrix values = head.allocate_columns();
  const Matrix of_keys = head.allocate_columns();
  const Matrix of_values = head.allocate_columns();
  const Matrix key_rows = head.allocate(head.padded_positions, width);
  const Matrix queries = head.allocate(kQueries, width);
  const Matrix of_queries = head.allocate(kQueries, width);
  const Matrix of_outputs = head.allocate(kQueries, width);
  const Matrix weights = head.allocate(kQueries, kKeys);
  const Matrix of_scores = head.allocate(kQueries, kKeys);
  head.load_columns(a.key, keys);
  head.load_columns(a.value, values);
  head.load_rows(a.key, a.groups, 0, head.padded_positions, key_rows);
  for (const Matrix& sums : {of_keys, of_values}) std::fill_n(sums.values, head.padded_positions * a.features, 0.0f);
  uint64_t visible[kQueries];
  for (int64_t first = 0; first < a.positions; first += kQueries) {
    const int64_t count = std::min(kQueries, a.positions - first);
    head.load_rows(a.query, 1, first, kQueries, queries, scale);
    head.load_rows(a.of_output, 1, first, kQueries, of_outputs);
    std::fill_n(of_queries.values, kQueries * width, 0.0f);

    // The gradient of a softmax subtracts the weighted mean of the gradients of its results.
    float means[kQueries] = {};
    float log_sums[kQueries] = {};
    std::copy_n(head.log_sums() + first, count, log_sums);
    for (int64_t i = 0; i < count; ++i) {
      vf sum = {};
      for (int64_t j = 0; j < a.features; j += W)
        sum = fused(load_bf16(head.locate(a.output, first + i) + j), load<vf>(of_outputs.at(i, j)), sum);
      means[i] = _mm512_reduce_add_ps(sum);
    }

    for (int64_t key = 0; key < a.positions; key += kKeys) {
      if (!head.find_visible(first, key, visible)) continue;
      multiply<false>(queries, head.select_tile(keys, key), weights, kQueries, a.features);
      multiply<false>(of_outputs, head.select_tile(values, key), of_scores, kQueries, a.features);
      for (int i = 0; i < kQueries; ++i)
        TW_UNROLLED for (int v = 0; v < kVectors; ++v) {
          const vf weight = exponential(load<vf>(weights.at(i, v * W)) - log_sums[i], select_lanes(visible[i], v));
          store(weights.at(i, v * W), weight);
          store(of_scores.at(i, v * W), weight * (load<vf>(of_scores.at(i, v * W)) - means[i]));
        }
      multiply<true>(of_scores, key_rows.from(key), of_queries, kQueries, kKeys, width);
      multiply<true>(queries.transposed(), of_scores, head.select_tile(of_keys, key), a.features, kQueries);
      multiply<true>(of_outputs.transposed(), weights, head.select_tile(of_values, key), a.features, kQueries);
    }
    for (int64_t i = 0; i < count; ++i) head.store_row(of_queries.at(i), scale, a.of_query, first + i);
  }
  head.store_columns(of_keys, a.of_key);
  head.store_columns(of_values, a.of_value);
}

}  // namespace

#else

constexpr auto forward = nullptr;
constexpr auto backward = nullptr;

#endif

const AttentionKernels& attention_table() {
  static const AttentionKernels table = {forward, backward};
  return table;
}

}  // namespace TW_NS
}  // namespace tw

// The exported functions of frozen weights: included by dispatch.cpp, which defines TW_EXPORT.
// WeightKernels has their arguments. No matrix is empty.
#pragma once

#include "weight_types.h"

namespace {

// Divides the rows of a matrix into at most `most_pieces` pieces, each of `least_values` values or more.
struct RowPieces {
  // Pieces start at multiples of this, so that threads share no cache line of a transposed matrix or of an output.
  static constexpr int64_t kAlignment = 32;
  int64_t outputs, rows, count;

  RowPieces(int64_t outputs_, int64_t inputs, int64_t least_values, int64_t most_pieces) : outputs(outputs_) {
    const int64_t wanted = std::max<int64_t>(1, std::min(outputs * inputs / least_values, most_pieces));
    rows = (outputs + wanted * kAlignment - 1) / (wanted * kAlignment) * kAlignment;
    count = (outputs + rows - 1) / rows;
  }

  // Calls work(piece, first row, end row) for each piece.
  template <class F>
  void run(int threads, const F& work) const {
    tw::Pool::instance().run(count, threads, [&](int64_t k) { work(k, k * rows, std::min(outputs, (k + 1) * rows)); });
  }
};

}  // namespace

// Writes the greatest magnitude of each column into `largest` [inputs]. It is not finite if a value is not.
TW_EXPORT void tw_measure_columns(const tw::WideMatrix* x, float* largest, int threads) {
  const auto measure = levels().active->weights().measure_columns;
  const RowPieces pieces(x->outputs, x->inputs, 4 * kValuesPerPiece, threads);
  std::vector<float> by_piece(pieces.count * x->inputs);
  pieces.run(threads, [&](int64_t k, int64_t first, int64_t end) {
    measure(*x, first, end, &by_piece[k * x->inputs]);
  });
  std::fill_n(largest, x->inputs, 0.0f);
  measure({by_piece.data(), TW_F32, pieces.count, x->inputs, x->inputs, 1}, 0, pieces.count, largest);
}

// Fills the codes, scales and outliers of `held`, whose columns are chosen. All values of x are finite, and the
// format is one of kInt8, kInt6, kInt5 and kNf4.
TW_EXPORT void tw_quantize_matrix(const tw::WideMatrix* x, const float* importance, const tw::HeldMatrix* held,
                                  int threads) {
  const auto quantize = levels().active->weights().quantize;
  const RowPieces pieces(x->outputs, x->inputs, kValuesPerPiece, 32 * threads);
  pieces.run(threads, [&](int64_t, int64_t first, int64_t end) { quantize(*x, importance, *held, first, end); });
}

// Whether the level in use multiplies tokens with codes.
TW_EXPORT int tw_has_product() { return levels().active->weights().add_product != nullptr; }

// Adds x [tokens, inputs] times the transposed matrix to y [tokens, outputs]. tw_has_product has said yes, though
// perhaps at another level.
TW_EXPORT void tw_add_product(const tw::HeldMatrix* held, const float* x, float* y, int64_t tokens, int threads) {
  // A piece takes about 50 microseconds or more, and so does waking a thread.
  constexpr int64_t kProductsPerPiece = 1 << 19;
  if (tokens == 0) return;
  const auto add_product = (tw_has_product() ? levels().active : levels().all[0])->weights().add_product;
  const RowPieces pieces(held->outputs, held->inputs * tokens, kProductsPerPiece, threads > 1 ? 4 * threads : 1);
  pieces.run(threads, [&](int64_t, int64_t first, int64_t end) { add_product(*held, x, y, tokens, first, end); });
}

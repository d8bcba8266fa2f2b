// The kernels of what is no integer format, compiled once for each level of the instruction set: tile, top-k,
// bf16, the codecs with a budget, and what both ends expect.
#include "names.h"

#include "cast.h"
#include "entropy.h"
#include "expect.h"
#include "tile.h"
#include "tokenwise.h"
#include "topk_entry.h"
#include "weighting.h"

namespace tw {
namespace TW_NS {

const TileKernels& tile_table() {
  static const TileKernels table = {tile::row_nbytes, tile::encode, tile::valid_row, tile::decode};
  return table;
}

const TokenKernels& token_table() {
  static const TokenKernels table = {tokens::norms,    entropy::magnitudes, entropy::cost,     entropy::encode,
                                     entropy::decode,  entropy::put_escapes, tokenwise::encode, tokenwise::decode,
                                     weighting::weigh, weighting::restore,  weighting::narrow};
  return table;
}

const TopKKernels& topk_table() {
  static const TopKKernels table = {topk::encode, topk::put_values, topk::take_values, topk::decode};
  return table;
}

const ExpectKernels& expect_table() {
  using namespace expectation;
  static const ExpectKernels table = {expect, lanes, pair,   lead,  weigh, stand, largest,
                                      learn,  lesson, widen, scale, land};
  return table;
}

}  // namespace TW_NS
}  // namespace tw

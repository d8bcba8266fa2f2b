// The kernels of frozen weights, compiled once for each level of the instruction set.
#include "names.h"

#include "weight_encoding.h"
#include "weight_products.h"

namespace tw {
namespace TW_NS {

const WeightKernels& weight_table() {
  static const WeightKernels table = {weights::measure_columns, weights::quantize, products::kAddProduct};
  return table;
}

}  // namespace TW_NS
}  // namespace tw

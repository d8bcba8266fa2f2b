// The exported functions of HALP for linear models: included by dispatch.cpp, which defines TW_EXPORT.
// LinearKernels has their arguments.
#pragma once

#include "linear_types.h"

TW_EXPORT void tw_linear_products(const tw::Samples* x, const int16_t* offset, double* products) {
  levels().active->linear().products(*x, offset, products);
}

TW_EXPORT void tw_linear_weighted_sum(const tw::Samples* x, const int16_t* weights, double* sum) {
  levels().active->linear().weighted_sum(*x, weights, sum);
}

TW_EXPORT double tw_linear_steps(const tw::Samples* x, const tw::Period* period, int16_t* offset) {
  const tw::OrdinaryFloats scope;
  return levels().active->linear().steps(*x, *period, offset);
}

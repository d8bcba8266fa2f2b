// The exported functions of attention: included by dispatch.cpp, which defines TW_EXPORT.
#pragma once

#include "attention_types.h"

// Whether the level in use has attention.
TW_EXPORT int tw_has_attention() { return levels().active->attention().forward != nullptr; }

// Runs the forward or the backward pass. tw_has_attention has said yes, though perhaps at another level.
TW_EXPORT void tw_attend(const tw::Attention* a, int is_backward, int threads) {
  const tw::AttentionKernels& kernels = levels().all[0]->attention();
  const auto pass = is_backward ? kernels.backward : kernels.forward;
  tw::Pool::instance().run(a->rows * a->heads, threads, [&](int64_t k) { pass(*a, k / a->heads, k % a->heads); });
}

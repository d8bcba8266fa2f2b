// The exported functions of the codecs entropy and tokenwise: included by dispatch.cpp, which defines
// TW_EXPORT. TokenKernels has their arguments.
#pragma once

#include "tokens_types.h"

TW_EXPORT int64_t tw_tokens_norms(const tw::Tokens* x, float* factors, float* energies) {
  const tw::OrdinaryFloats scope;
  return levels().active->tokens().norms(*x, factors, energies);
}

TW_EXPORT void tw_entropy_magnitudes(const tw::Tokens* x, const float* factors, int32_t* by_token, int32_t* by_channel) {
  const tw::OrdinaryFloats scope;
  levels().active->tokens().magnitudes(*x, factors, by_token, by_channel);
}

TW_EXPORT int64_t tw_entropy_cost(const tw::EntropyModel* model, const tw::Tokens* x, int64_t stride) {
  const tw::OrdinaryFloats scope;
  return levels().active->tokens().entropy_cost(*x, *model, stride);
}

TW_EXPORT int64_t tw_entropy_encode(const tw::EntropyModel* model, const tw::Tokens* x, tw::EntropyStreams* streams) {
  const tw::OrdinaryFloats scope;
  return levels().active->tokens().entropy_encode(*x, *model, *streams);
}

TW_EXPORT int64_t tw_entropy_decode(const tw::EntropyModel* model, const tw::EntropyStreams* streams,
                                    const tw::Tokens* y) {
  const tw::OrdinaryFloats scope;
  return levels().active->tokens().entropy_decode(*streams, *model, *y);
}

TW_EXPORT void tw_tokenwise_encode(const tw::Tokens* x, const float* factors, const uint8_t* bits, int64_t seed,
                                   float* scales, uint8_t* planes) {
  const tw::OrdinaryFloats scope;
  levels().active->tokens().tokenwise_encode(*x, factors, bits, static_cast<uint32_t>(seed), scales, planes);
}

TW_EXPORT void tw_tokenwise_decode(const uint8_t* planes, const float* scales, const uint8_t* bits, int64_t seed,
                                   const tw::Tokens* y) {
  const tw::OrdinaryFloats scope;
  levels().active->tokens().tokenwise_decode(planes, scales, bits, static_cast<uint32_t>(seed), *y);
}

TW_EXPORT void tw_weighting_weigh(const tw::Tokens* x, const tw::Tokens* y, const tw::Weighting* by,
                                  const tw::Tokens* z) {
  const tw::OrdinaryFloats scope;
  levels().active->tokens().weigh(*x, *y, *by, *z);
}

TW_EXPORT int64_t tw_weighting_restore(const tw::Tokens* z, const float* steps, const tw::Weighting* by,
                                       const tw::Tokens* y) {
  const tw::OrdinaryFloats scope;
  return levels().active->tokens().restore(*z, steps, *by, *y);
}

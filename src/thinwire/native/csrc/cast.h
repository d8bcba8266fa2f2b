// The codec bf16: a cast, and in the same pass the search for values that are not finite.
#pragma once

#include <type_traits>

#include "level.h"
#include "values.h"

namespace tw {
namespace TW_NS {
namespace casting {

constexpr int kAhead = 2048;                       // bytes that are fetched early
constexpr int32_t kRoundsToInfinity = 0x7F7F8000;  // the least float32 that does, as bfloat16

// Casts 2 W values; a lane of the result is negative if one of them is not finite as bfloat16.
template <class From, class To, bool streaming>
TW_INLINE vi cast_pair(const char* x, char* y) {
  const vi first = load<vi>(x);
  if constexpr (std::is_same<From, F32>::value) {
    const vi second = load<vi>(x + 4 * W);
    put<streaming>(y, B16::rounded2<false>({float_of(first), float_of(second)}));
    return (kRoundsToInfinity - 1 - (first & INT32_MAX)) | (kRoundsToInfinity - 1 - (second & INT32_MAX));
  } else {
    if constexpr (std::is_same<To, F32>::value) {
      put<streaming>(y, load_halves(x) << 16);
      put<streaming>(y + 4 * W, load_halves(x + 2 * W) << 16);
    } else {
      put<streaming>(y, first);
    }
    const vi carried = (first & 0x7F807F80) + 0x00800080;  // into the sign, from an exponent of all ones
    return carried | (carried << 16);
  }
}

template <class From, class To, bool streaming>
bool cast_values(const char* x, char* y, int64_t n) {
  constexpr int from = sizeof(typename From::T), to = sizeof(typename To::T);
  vi bad{};
  for (; n >= 2 * W; n -= 2 * W, x += 2 * W * from, y += 2 * W * to) {
    __builtin_prefetch(x + kAhead);
    bad |= cast_pair<From, To, streaming>(x, y);
  }
  char rest[2 * W * from] = {}, done[2 * W * to];
  std::memcpy(rest, x, n * from);
  bad |= cast_pair<From, To, false>(rest, done);
  std::memcpy(y, done, n * to);
  return !any_negative(bad);
}

template <bool streaming>
bool cast_as(Source x, Target y, int64_t n) {
  const auto run = x.dtype == TW_F32   ? cast_values<F32, B16, streaming>
                   : y.dtype == TW_F32 ? cast_values<B16, F32, streaming>
                                       : cast_values<B16, B16, streaming>;
  return run(static_cast<const char*>(x.p), static_cast<char*>(y.p), n);
}

}  // namespace casting

bool cast(Source x, Target y, int64_t n, bool streaming) {
  const bool aligned = reinterpret_cast<uintptr_t>(y.p) % (4 * W) == 0;
  return streaming && aligned ? casting::cast_as<true>(x, y, n) : casting::cast_as<false>(x, y, n);
}

}  // namespace TW_NS
}  // namespace tw

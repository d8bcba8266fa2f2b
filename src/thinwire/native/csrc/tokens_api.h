// The exported functions of the codecs entropy and tokenwise: included by dispatch.cpp, which defines
// TW_EXPORT. TokenKernels has their arguments.
#pragma once

#include <numeric>
#include <utility>

#include "tokens_types.h"

namespace {

// A message of fewer values is coded before another thread would have woken up.
constexpr int64_t kValuesForThreads = 1 << 19;

const tw::TokenKernels& token_kernels() { return levels().active->tokens(); }

enum MemoryUse { kBlockMemory, kChunkMemory };

// Memory for `count` numbers, aligned to 64 bytes, that this thread keeps between calls.
template <class T, MemoryUse>
T* thread_memory(int64_t count) {
  static thread_local std::vector<T> memory;
  const size_t size = static_cast<size_t>(count) + 64 / sizeof(T);
  if (memory.size() < size) memory.resize(size);
  return memory.data() + -reinterpret_cast<uintptr_t>(memory.data()) % 64 / sizeof(T);
}

// Calls work(k) for `count` pieces of `values` in all, until one returns false. Returns whether none did.
template <class F>
bool all_pieces(int64_t count, int64_t values, int64_t threads, const F& work) {
  std::atomic<bool> is_fine{true};
  tw::Pool::instance().run(count, values < kValuesForThreads ? 1 : static_cast<int>(threads), [&](int64_t k) {
    if (is_fine.load(std::memory_order_relaxed) && !work(k)) is_fine.store(false, std::memory_order_relaxed);
  });
  return is_fine.load();
}

// Up to `count` tokens of x, from `first` on.
tw::Tokens part_of(const tw::Tokens& x, int64_t first, int64_t count) {
  return {x.dtype, at_row(x.values, first, x.width, static_cast<int>(x.dtype)), std::min(count, x.count - first), x.width};
}

int64_t count_blocks(const tw::Tokens& x, int64_t block_tokens) { return (x.count + block_tokens - 1) / block_tokens; }

// The same as all_pieces with work(block, index of its first token), for blocks of `block_tokens` tokens.
template <class F>
bool all_blocks(const tw::Tokens& x, int64_t block_tokens, int64_t threads, const F& work) {
  return all_pieces(count_blocks(x, block_tokens), x.count * x.width, threads,
                    [&](int64_t k) { return work(part_of(x, k * block_tokens, block_tokens), k * block_tokens); });
}

// The tokens in a piece of a pass that does little with each value.
int64_t tokens_per_piece(const tw::Tokens& x) { return std::max<int64_t>(1, 4 * kValuesPerPiece / x.width); }

// A stream to which threads append their blocks as they finish them, and which is then put in order.
template <class T>
class SharedStream {
 public:
  SharedStream(T* data, int64_t capacity, int64_t blocks) : data_(data), capacity_(capacity), spans_(blocks) {}

  // Returns whether there was room.
  bool append(int64_t block, const T* from, int64_t count) {
    const int64_t start = size_.fetch_add(count, std::memory_order_relaxed);
    if (start + count > capacity_) return false;
    std::copy_n(from, count, data_ + start);
    spans_[block] = {start, count};
    return true;
  }

  // Sorts the blocks by their numbers, and returns the size of all.
  int64_t finish() {
    const int64_t size = size_.load();
    if (std::is_sorted(spans_.begin(), spans_.end())) return size;  // as with one thread
    const std::vector<T> unsorted(data_, data_ + size);
    T* next = data_;
    for (const auto& [start, count] : spans_) next = std::copy_n(unsorted.data() + start, count, next);
    return size;
  }

 private:
  T* const data_;
  const int64_t capacity_;
  std::vector<std::pair<int64_t, int64_t>> spans_;
  std::atomic<int64_t> size_{0};
};

}  // namespace

TW_EXPORT int64_t tw_tokens_norms(const tw::Tokens* x, float* factors, float* energies, int64_t threads) {
  return all_blocks(*x, tokens_per_piece(*x), threads, [&](const tw::Tokens& part, int64_t first) {
    return token_kernels().norms(part, factors + first, energies + first);
  });
}

TW_EXPORT void tw_entropy_magnitudes(const tw::Tokens* x, const float* factors, int32_t* by_token, int32_t* by_channel,
                                     int64_t threads) {
  std::mutex mutex;
  all_blocks(*x, tokens_per_piece(*x), threads, [&](const tw::Tokens& part, int64_t first) {
    int32_t* const sums = thread_memory<int32_t, kBlockMemory>(part.width);
    std::fill_n(sums, part.width, 0);
    token_kernels().magnitudes(part, first, factors + first, by_token + first, sums);
    const std::lock_guard<std::mutex> hold(mutex);
    for (int64_t i = 0; i < part.width; ++i) by_channel[i] += sums[i];  // Integers add up alike in any order.
    return true;
  });
}

TW_EXPORT int64_t tw_entropy_cost(const tw::EntropyModel* model, const tw::Tokens* x, int64_t stride) {
  const tw::OrdinaryFloats scope;
  return token_kernels().entropy_cost(*x, *model, stride);
}

// The counts of the streams are those of their room before, and of their contents after. Returns whether they fit.
TW_EXPORT int64_t tw_entropy_encode(const tw::EntropyModel* model, const tw::Tokens* x, tw::EntropyStreams* streams,
                                    int64_t threads) {
  const int64_t block_tokens = streams->block_tokens, blocks = count_blocks(*x, block_tokens);
  SharedStream<uint16_t> words(streams->words, streams->word_count, blocks);
  SharedStream<float> escapes(streams->escapes, streams->escape_count, blocks);
  const bool fits = all_blocks(*x, block_tokens, threads, [&](const tw::Tokens& part, int64_t first) {
    const int64_t block = first / block_tokens, values = part.count * part.width;
    const int64_t most_words = tw::kWordPadding + tw::kStateWords + values;
    uint16_t* const words_end = thread_memory<uint16_t, kBlockMemory>(most_words) + most_words;
    float* const escapes_end = thread_memory<float, kBlockMemory>(values) + values;
    const tw::BlockSize size = token_kernels().entropy_encode(part, first, *model, words_end, escapes_end);
    streams->block_words[block] = size.words;
    return words.append(block, words_end - size.words, size.words) &&
           escapes.append(block, escapes_end - size.escapes, size.escapes);
  });
  if (!fits) return false;
  streams->word_count = words.finish();
  streams->escape_count = escapes.finish();
  return true;
}

// The words of the blocks add up to word_count, and may lie at any address.
TW_EXPORT int64_t tw_entropy_decode(const tw::EntropyModel* model, const tw::EntropyStreams* streams, const tw::Tokens* y,
                                    int64_t threads) {
  const int64_t block_tokens = streams->block_tokens, blocks = count_blocks(*y, block_tokens);
  std::vector<int64_t> starts(blocks + 1);
  std::partial_sum(streams->block_words, streams->block_words + blocks, starts.begin() + 1);
  // Where a block's escapes begin is known only when all blocks before it are decoded.
  std::vector<std::vector<int32_t>> escape_places(blocks);
  std::atomic<int64_t> escape_count{0};
  const bool is_valid = all_blocks(*y, block_tokens, threads, [&](const tw::Tokens& part, int64_t first) {
    const int64_t block = first / block_tokens, values = part.count * part.width, count = streams->block_words[block];
    if (count < tw::kStateWords || count > tw::kStateWords + values) return false;
    uint16_t* const words = thread_memory<uint16_t, kBlockMemory>(count + tw::kWordPadding);
    std::memcpy(words, reinterpret_cast<const char*>(streams->words) + 2 * starts[block], 2 * count);
    int32_t* const places = thread_memory<int32_t, kBlockMemory>(values);
    const int64_t escapes = token_kernels().entropy_decode(words, count, *model, part, first, places);
    if (escapes < 0 || escape_count.fetch_add(escapes) + escapes > streams->escape_count) return false;
    escape_places[block].assign(places, places + escapes);
    return true;
  });
  if (!is_valid || escape_count.load() != streams->escape_count) return false;
  const tw::OrdinaryFloats scope;
  const float* escapes = streams->escapes;
  for (int64_t block = 0; block < blocks; ++block) {
    const std::vector<int32_t>& places = escape_places[block];
    const int64_t count = static_cast<int64_t>(places.size());
    token_kernels().put_escapes(escapes, places.data(), count, part_of(*y, block * block_tokens, block_tokens));
    escapes += count;
  }
  return true;
}

TW_EXPORT void tw_tokenwise_encode(const tw::Tokens* x, const float* factors, const uint8_t* bits, int64_t seed,
                                   float* scales, uint8_t* planes) {
  const tw::OrdinaryFloats scope;
  token_kernels().tokenwise_encode(*x, factors, bits, static_cast<uint32_t>(seed), scales, planes);
}

TW_EXPORT void tw_tokenwise_decode(const uint8_t* planes, const float* scales, const uint8_t* bits, int64_t seed,
                                   const tw::Tokens* y) {
  const tw::OrdinaryFloats scope;
  token_kernels().tokenwise_decode(planes, scales, bits, static_cast<uint32_t>(seed), *y);
}

// Device memory is host memory behind an address that host code cannot follow.
#pragma once

#include <c10/core/CPUAllocator.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/impl/alloc_cpu.h>

#include <mutex>
#include <unordered_set>

#include "state.h"

namespace fake {

// Turns a host address into a device address, and back. With this bit set no page is ever mapped,
// so reading ends in SIGSEGV, and a system call in EFAULT.
inline void* translate(const void* address) {
  constexpr uintptr_t kUnmapped = uintptr_t{1} << 54;
  return address ? reinterpret_cast<void*>(reinterpret_cast<uintptr_t>(address) ^ kUnmapped) : nullptr;
}

class DeviceMemory final : public c10::DeviceAllocator {
 public:
  // Books `host` as memory of the device for as long as the result lives.
  c10::DataPtr adopt(c10::Storage host, c10::Device device) {
    Usage& usage = usage_[device.index()];
    const int64_t bytes = host.nbytes();
    check_room(bytes, device);
    usage.peak = std::max<int64_t>(usage.peak, usage.now += bytes);
    void* address = translate(host.data());
    auto release = [](void* booking) {
      std::unique_ptr<Booking> ended(static_cast<Booking*>(booking));
      ended->usage->now -= ended->host.nbytes();
    };
    return {address, new Booking{std::move(host), &usage}, release, device};
  }

  c10::DataPtr allocate(size_t bytes) override {
    const c10::Device device = claim(setup.type);
    check_room(bytes, device);
    return adopt(c10::Storage({}, bytes, c10::GetCPUAllocator()), device);
  }
  void copy_data(void* to, const void* from, size_t bytes) const override {
    std::memcpy(translate(to), translate(from), bytes);
  }

  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex index) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    for (auto* total : {&stats.allocated_bytes[0], &stats.reserved_bytes[0], &stats.active_bytes[0]}) {
      total->current = usage_[index].now;
      total->peak = usage_[index].peak;
    }
    return stats;
  }
  std::pair<size_t, size_t> getMemoryInfo(c10::DeviceIndex index) override {
    return {setup.capacity - usage_[index].now, setup.capacity};
  }
  void resetPeakStats(c10::DeviceIndex index) override { usage_[index].peak = usage_[index].now.load(); }
  void resetAccumulatedStats(c10::DeviceIndex) override {}
  void emptyCache(c10::MempoolId_t) override {}
  void recordStream(const c10::DataPtr&, c10::Stream) override {}
  bool initialized() override { return true; }

 private:
  struct Usage {
    std::atomic<int64_t> now, peak;
  };
  struct Booking {
    c10::Storage host;
    Usage* usage;
  };

  // Fails as the real device does: MPS has no exception class of its own.
  void check_room(int64_t bytes, c10::Device device) const {
    if (usage_[device.index()].now + bytes <= setup.capacity) return;
    char amount[64];
    std::snprintf(amount, sizeof amount, "Tried to allocate %.2f KiB", bytes / 1024.0);
    TORCH_CHECK(!device.is_mps(), "MPS backend out of memory. ", amount, " on private pool.");
    TORCH_CHECK_WITH(OutOfMemoryError, false, "CUDA out of memory. ", amount, ".");
  }

  Usage usage_[kMostDevices];
};

class PinnedMemory final : public c10::Allocator {
 public:
  c10::DataPtr allocate(size_t bytes) override;
  void copy_data(void* to, const void* from, size_t bytes) const override { std::memcpy(to, from, bytes); }
  bool holds(const void* address) {
    std::scoped_lock held(lock_);
    return blocks_.contains(address);
  }

 private:
  std::mutex lock_;
  std::unordered_set<const void*> blocks_;
};

// Neither is ever destroyed, since tensors outlive static objects.
inline DeviceMemory& device_memory = *new DeviceMemory;
inline PinnedMemory& pinned_memory = *new PinnedMemory;

inline c10::DataPtr PinnedMemory::allocate(size_t bytes) {
  void* address = c10::alloc_cpu(std::max<size_t>(bytes, 1));
  std::scoped_lock held(lock_);
  blocks_.insert(address);
  auto release = [](void* block) {
    std::scoped_lock held(pinned_memory.lock_);
    pinned_memory.blocks_.erase(block);
    c10::free_cpu(block);
  };
  return {address, address, release, at::kCPU};
}

}  // namespace fake

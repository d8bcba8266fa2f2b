// Each device has one stream. Kernels compute at once, but copies that do not block complete as
// late as they may, and `Queue::occupy` keeps the device busy while the host goes on.
#pragma once

#include <ATen/ops/copy_native.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <chrono>
#include <deque>
#include <mutex>
#include <thread>

#include "state.h"

namespace fake {

using Clock = std::chrono::steady_clock;

// A position in a stream: the number of copies before it, and the time at which it is reached.
struct Position {
  c10::DeviceIndex device;
  uint64_t copies;
  Clock::time_point time;
};

class Queue {
 public:
  static Queue& of(c10::DeviceIndex index) {
    static Queue* queues = new Queue[kMostDevices];  // never destroyed, since they hold tensors
    return queues[index];
  }

  static Position end_of(c10::DeviceIndex index) {
    Queue& queue = of(index);
    std::scoped_lock held(queue.lock_);
    return {index, queue.completed_ + queue.copies_.size(), std::max(queue.idle_at_, Clock::now())};
  }

  static void wait(const Position& position, const char* kind, const std::string& op) {
    report(kind, op);
    std::this_thread::sleep_until(position.time);
    of(position.device).complete(position.copies);
  }

  void occupy(double seconds) {
    std::scoped_lock held(lock_);
    const auto duration = std::chrono::duration<double>(seconds);
    idle_at_ = std::max(idle_at_, Clock::now()) + std::chrono::duration_cast<Clock::duration>(duration);
  }

  // Until the copy completes, `target` holds NaNs.
  void download(const at::Tensor& target, const at::Tensor& values) {
    Copy copy{target, values.clone(), std::nullopt};
    std::memset(target.data_ptr(), 0xFF, target.nbytes());
    push(std::move(copy));
  }

  // MPS reads the source when the copy runs, and does not keep it alive.
  void upload(const at::Tensor& source) { push({{}, {}, source.storage().getWeakStorageImpl()}); }

  void complete(uint64_t count) {
    std::deque<Copy> done;  // freed after the lock, since freeing a tensor may wait for Python
    std::scoped_lock held(lock_);
    while (completed_ < count) {
      const Copy& copy = done.emplace_back(std::move(copies_.front()));
      copies_.pop_front();
      completed_++;
      TORCH_CHECK(!copy.source || !copy.source->expired(),
                  "the source of a non-blocking copy to the device was freed before the copy ran");
      if (copy.target.defined()) at::native::copy_(const_cast<at::Tensor&>(copy.target), copy.values);
    }
  }

 private:
  struct Copy {
    at::Tensor target, values;
    std::optional<c10::weak_intrusive_ptr<c10::StorageImpl>> source;
  };

  void push(Copy copy) {
    std::scoped_lock held(lock_);
    copies_.push_back(std::move(copy));
  }

  std::mutex lock_;
  std::deque<Copy> copies_;
  uint64_t completed_ = 0;
  Clock::time_point idle_at_;
};

inline void synchronize(c10::DeviceIndex index, const std::string& op) {
  Queue::wait(Queue::end_of(index), "sync", op);
}

// Devices, streams and events, as torch asks a backend for them. An event is a `Position`.
class Guard final : public c10::impl::DeviceGuardImplInterface {
  using Device = c10::Device;
  using Index = c10::DeviceIndex;
  using Stream = c10::Stream;

  static const Position& position(void* event) { return *static_cast<Position*>(event); }

 public:
  c10::DeviceType type() const override { return setup.type; }
  Index deviceCount() const noexcept override { return setup.devices; }
  Device getDevice() const override { return {setup.type, current_index}; }
  void setDevice(Device device) const override { current_index = claim(device).index(); }
  void uncheckedSetDevice(Device device) const noexcept override {
    if (device.has_index()) current_index = device.index();
  }
  Device exchangeDevice(Device device) const override {
    const Device before = getDevice();
    setDevice(device);
    return before;
  }

  Stream getStream(Device device) const override { return Stream(Stream::DEFAULT, claim(device)); }
  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream getNewStream(Device device, int) const override { return getStream(device); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const override { return stream; }
  bool isStreamCapturing(const Stream&) const override { return false; }
  void synchronizeStream(const Stream& stream) const override { synchronizeDevice(stream.device_index()); }
  void synchronizeDevice(Index index) const override {
    synchronize(index < 0 ? current_index : index, "synchronize");
  }

  void record(void** event, const Stream& stream, Index, c10::EventFlag) const override {
    destroyEvent(*event, 0);
    *event = new Position(Queue::end_of(stream.device_index()));
  }
  void destroyEvent(void* event, Index) const noexcept override { delete static_cast<Position*>(event); }
  void block(void*, const Stream&) const override {}
  void synchronizeEvent(void* event) const override {
    if (event) Queue::wait(position(event), "event", "synchronize");
  }
  bool queryEvent(void* event) const override {
    if (event && Clock::now() < position(event).time) return false;
    if (event) Queue::of(position(event).device).complete(position(event).copies);
    return true;
  }
  double elapsedTime(void* start, void* end, Index) const override {
    TORCH_CHECK(position(end).time <= Clock::now(), "Both events must be completed");
    return std::chrono::duration<double, std::milli>(position(end).time - position(start).time).count();
  }
};

}  // namespace fake

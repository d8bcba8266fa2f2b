// Operators: the CPU's kernels compute the values, after a check of the real device's rules.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/util/ScopeExit.h>

#include "memory.h"
#include "stream.h"

namespace fake {

inline at::Generator device_generator;

// Applies `change` to each tensor of an argument or result.
template <class Change>
void for_tensors(c10::IValue& value, Change change) {
  if (value.isTensor() && value.toTensor().defined()) {
    value = change(value.toTensor());
  } else if (value.isTensorList() || value.isOptionalTensorList()) {
    auto items = value.toList().copy();
    for (size_t i = 0; i < items.size(); i++) {
      c10::IValue item = items.get(i);
      for_tensors(item, change);
      items.set(i, item);
    }
    value = items;
  }
}

// The device tensors of one call, each paired with a host tensor on the same memory.
class Aliases {
 public:
  std::optional<c10::Device> device;

  void require(c10::Device other) {
    other = claim(other);
    TORCH_CHECK(!device || *device == other,
                "Expected all tensors to be on the same device, but found ", *device, " and ", other);
    device = other;
  }

  c10::Storage on_host(const c10::Storage& storage) {
    for (auto& pair : storages_)
      if (pair.device.is_alias_of(storage)) return pair.host;
    c10::DataPtr data(translate(storage.data()), at::kCPU);
    c10::Storage host({}, storage.nbytes(), std::move(data), c10::GetCPUAllocator(), true);
    return storages_.emplace_back(storage, host).host;
  }

  at::Tensor on_host(const at::Tensor& x) {
    if (x.device().type() != setup.type) return x;
    for (auto& pair : tensors_)
      if (pair.device.is_same(x)) return pair.host;
    return tensors_.emplace_back(x, view(x, on_host(x.storage()), c10::DispatchKey::CPU)).host;
  }

  at::Tensor on_device(const at::Tensor& x) {
    for (auto& pair : tensors_)
      if (pair.host.is_same(x)) return pair.device;
    TORCH_CHECK_TYPE(!device->is_mps() || x.scalar_type() != at::kDouble,
                     "Cannot convert a MPS Tensor to float64 dtype: the device has no float64");
    return view(x, on_device(x.storage()), setup.key);
  }

  // Carries over what `resize_`, `set_` and `out=` have done to the host tensors.
  void follow_changes() {
    for (auto& pair : storages_) {
      if (translate(pair.host.data()) == pair.device.data()) continue;
      pair.device.set_data_ptr_noswap(device_memory.adopt(pair.host, *device));
      pair.device.set_nbytes(pair.host.nbytes());
    }
    for (auto& [there, here] : tensors_) {
      c10::TensorImpl* changed = there.unsafeGetTensorImpl();
      const c10::Storage storage = on_device(here.storage());
      if (!storage.is_alias_of(there.storage())) changed->set_storage_keep_dtype(storage);
      if (!(there.sizes() == here.sizes() && there.strides() == here.strides() &&
            there.storage_offset() == here.storage_offset()))
        changed->set_sizes_and_strides(here.sizes(), here.strides(), here.storage_offset());
    }
  }

 private:
  template <class T>
  struct Pair {
    T device, host;
  };

  static at::Tensor view(const at::Tensor& like, c10::Storage storage, c10::DispatchKey key) {
    at::Tensor x = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), key, like.dtype());
    x.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
    x._set_neg(like.is_neg());
    x._set_conj(like.is_conj());
    return x;
  }

  c10::Storage on_device(const c10::Storage& storage) {
    for (auto& pair : storages_)
      if (pair.host.is_alias_of(storage)) return pair.device;
    c10::Storage there({}, storage.nbytes(), device_memory.adopt(storage, *device), &device_memory, true);
    return storages_.emplace_back(there, storage).device;
  }

  std::vector<Pair<c10::Storage>> storages_;
  std::vector<Pair<at::Tensor>> tensors_;
};

// One call of an operator on the device.
class Launch {
 public:
  Launch(const c10::OperatorHandle& op, torch::jit::Stack& stack)
      : op_(op), stack_(stack), name_(op.schema().name().substr(std::strlen("aten::"))) {
    // Indexing by integers has a shape that is known in advance, whatever its tag says.
    blocks_ = op.hasTag(at::Tag::data_dependent_output) ||
              (op.hasTag(at::Tag::dynamic_output_shape) && name_ != "index");
  }

  void run() {
    const auto& declared = op_.schema().arguments();
    c10::IValue* arguments = stack_.data() + stack_.size() - declared.size();
    for (size_t i = 0; i < declared.size(); i++) move_to_host(declared[i], arguments[i]);
    if (!aliases_.device) aliases_.require(setup.type);
    widen_softmax(arguments);
    const bool is_in_place = name_ == "addmm_" || name_ == "baddbmm_";
    const at::Tensor target = is_in_place ? arguments[0].toTensor() : at::Tensor();
    const auto half = widen_product(arguments, is_in_place);
    compute();
    if (half) round_results(*half);
    if (half && is_in_place) stack_.back() = target.copy_(stack_.back().toTensor());
    aliases_.follow_changes();
    for (auto result = stack_.end() - op_.schema().returns().size(); result != stack_.end(); ++result)
      for_tensors(*result, [&](const at::Tensor& x) { return aliases_.on_device(x); });
    if (!is_view_ && !name_.starts_with("empty") && name_ != "_local_scalar_dense") report("launch", name_);
    if (blocks_) synchronize(aliases_.device->index(), name_);
  }

 private:
  void move_to_host(const c10::Argument& declared, c10::IValue& value) {
    const bool is_written = declared.alias_info() && declared.alias_info()->isWrite();
    const bool is_index = declared.name() == "indices" && (name_ == "index" || name_ == "_index_put_impl_");
    is_view_ |= declared.alias_info() && !is_written;
    TORCH_CHECK(!value.isGenerator(), "Expected a generator of the device, but found one of the CPU");
    if (value.isStorage()) value = aliases_.on_host(value.toStorage());
    if (value.isDevice()) {
      aliases_.require(value.toDevice());
      value = c10::Device(at::kCPU);
    }
    for_tensors(value, [&](const at::Tensor& x) {
      if (x.device().type() == setup.type) {
        aliases_.require(x.device());
        blocks_ |= is_index && x.scalar_type() == at::kBool;  // the host needs the number of hits
      } else if (is_index) {
        report("to_device", name_, x.nbytes());
        blocks_ = true;
      } else {
        TORCH_CHECK(x.dim() == 0 && !is_written, "Expected all tensors to be on the same device, but ",
                    declared.name(), " of ", name_, " is on ", x.device());
      }
      return aliases_.on_host(x);
    });
  }

  // Under autocast CUDA's softmax takes half precision and returns float32; the CPU's cannot.
  void widen_softmax(c10::IValue* arguments) const {
    if ((name_ == "_softmax" || name_ == "_log_softmax") && arguments[2].toBool()) {
      arguments[0] = arguments[0].toTensor().to(at::kFloat);
      arguments[2] = false;
    } else if (name_.ends_with("softmax_backward_data")) {
      arguments[3] = arguments[0].toTensor().scalar_type();
    }
  }

  // Most CPUs multiply half precision slowly. Only the rounded results take memory of the device.
  std::optional<at::ScalarType> widen_product(c10::IValue* arguments, bool is_in_place) const {
    const bool is_product = name_ == "mm" || name_ == "addmm" || name_ == "bmm" || name_ == "baddbmm" ||
                            is_in_place || name_.starts_with("_scaled_dot_product_flash_attention_for_cpu");
    if (!is_product || !op_.schema().overload_name().empty()) return {};
    const at::ScalarType type = arguments[0].toTensor().scalar_type();
    if (type != at::kBFloat16 && type != at::kHalf) return {};
    auto wide = [&](const at::Tensor& x) {
      const bool is_attention = name_.starts_with("_scaled");  // which also takes float32 statistics
      TORCH_CHECK(is_attention || x.scalar_type() == type, "Expected the same dtype, but got ", type,
                  " and ", x.scalar_type());
      return x.to(at::kFloat);
    };
    for (size_t i = 0; i < op_.schema().arguments().size(); i++) for_tensors(arguments[i], wide);
    return type;
  }

  void round_results(at::ScalarType type) {
    const size_t count = op_.schema().returns().size();
    const size_t rounded = name_.ends_with("for_cpu") ? 1 : count;  // without those statistics
    for (size_t i = 0; i < rounded; i++)
      for_tensors(stack_[stack_.size() - count + i], [&](const at::Tensor& x) { return x.to(type); });
  }

  void compute() {
    auto call = [&] { op_.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack_); };
    if (!op_.hasTag(at::Tag::nondeterministic_seeded)) return call();
    // The CPU's kernels draw from the CPU's generator, which stands in for the device's meanwhile.
    auto exchange = [] {
      at::Generator host = at::detail::getDefaultCPUGenerator();
      const at::Tensor state = host.get_state();
      host.set_state(device_generator.get_state());
      device_generator.set_state(state);
    };
    exchange();
    auto restore = c10::make_scope_exit(exchange);
    call();
  }

  const c10::OperatorHandle& op_;
  torch::jit::Stack& stack_;
  const std::string name_;
  Aliases aliases_;
  bool blocks_, is_view_ = false;
};

inline void launch(const c10::OperatorHandle& op, torch::jit::Stack* stack) { Launch(op, *stack).run(); }

inline at::Tensor& copy(at::Tensor& target, const at::Tensor& source, bool non_blocking) {
  TORCH_CHECK_NOT_IMPLEMENTED(!source.is_meta(), "Cannot copy out of meta tensor; no data!");
  if (target.numel() == 0) return target;
  Aliases aliases;
  at::Tensor to = aliases.on_host(target), from = aliases.on_host(source);
  const c10::Device device = claim(source.is_cpu() ? target.device() : source.device());
  Queue& queue = Queue::of(device.index());
  // CUDA waits all the same for a copy to pageable memory.
  const bool is_deferred = non_blocking && target.is_cpu() && target.is_non_overlapping_and_dense() &&
                           (device.is_mps() || pinned_memory.holds(target.storage().data()));
  if (is_deferred) {
    queue.download(to, from);
  } else {
    at::native::copy_(to, from);
  }
  if (non_blocking && source.is_cpu() && device.is_mps()) queue.upload(source);
  report(target.is_cpu() ? "to_host" : source.is_cpu() ? "to_device" : "launch", "copy_", target.nbytes());
  if (target.is_cpu() ? !is_deferred : source.is_cpu() && !non_blocking) synchronize(device.index(), "copy_");
  return target;
}

}  // namespace fake

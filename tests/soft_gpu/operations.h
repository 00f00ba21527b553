// The GPU's kernels. Only allocating and copying are written here. Every other operation runs as
// the CPU's kernel, on host views of its arguments.
#pragma once

#include <ATen/core/dispatch/Dispatcher.h>

#include "memory.h"

namespace soft_gpu {

using c10::IValue;
using c10::OperatorHandle;
using std::optional;
using torch::jit::Stack;

inline Tensor empty(
    c10::IntArrayRef sizes, optional<at::ScalarType> dtype, optional<at::Layout>,
    optional<Device> device, optional<bool> is_pinned, optional<at::MemoryFormat> format) {
  TORCH_CHECK(!is_pinned.value_or(false), "Only dense CPU tensors can be pinned");
  c10::DeviceGuard guard(device.value_or(at::kCUDA));
  c10::DispatchKeySet keys(DispatchKey::CUDA);
  return at::detail::empty_generic(
      sizes, &gpu_allocator, keys, c10::dtype_or_default(dtype), format);
}

inline Tensor empty_strided(
    c10::IntArrayRef sizes, c10::IntArrayRef strides, optional<at::ScalarType> dtype,
    optional<at::Layout>, optional<Device> device, optional<bool> /*is_pinned*/) {
  c10::DeviceGuard guard(device.value_or(at::kCUDA));
  c10::DispatchKeySet keys(DispatchKey::CUDA);
  return at::detail::empty_strided_generic(
      sizes, strides, &gpu_allocator, keys, c10::dtype_or_default(dtype));
}

inline const Tensor& resize(
    const Tensor& tensor, c10::IntArrayRef sizes, optional<at::MemoryFormat> format) {
  if (tensor.sizes() != sizes) tensor.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  if (format) tensor.unsafeGetTensorImpl()->empty_tensor_restride(*format);
  reshape(tensor, tensor.sizes().vec(), tensor.strides().vec(), tensor.storage_offset());
  return tensor;
}

// As on a real GPU, a copy from or to the host is only queued if the host's memory is pinned.
inline Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  if (to.is_meta() || to.numel() == 0) return to;
  TORCH_CHECK_NOT_IMPLEMENTED(!from.is_meta(), "Cannot copy out of meta tensor; no data!");
  AsKernel as_kernel;
  int gpu = (from.is_cuda() ? from : to).device().index();
  use_gpu(gpu);
  Queue& queue = current_queue(gpu);
  auto push_copy = [&] {
    queue.push([to = host_view(to), from = host_view(from)] { to.copy_(from); });
  };
  if (to.device() == from.device()) {
    push_copy();
  } else if (to.is_cuda() && from.is_cuda()) {  // it orders the current streams of both GPUs
    current_queue(to.device().index()).run_all();
    push_copy();
    queue.run_all();
  } else if (non_blocking && pinned_block_at((to.is_cuda() ? from : to).storage().data())) {
    push_copy();
  } else if (to.is_cuda()) {
    queue.run_all();
    host_view(to).copy_(from);
    if (!non_blocking) report_wait("copy to device");
  } else {
    queue.run_all();
    to.copy_(host_view(from));
    report_wait("copy to host");
  }
  return to;
}

// Apply `change` to a tensor, or to those in a list. Other values stay as they are.
inline IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor()) return value.toTensor().defined() ? change(value.toTensor()) : value;
  if (!value.isList() || value.isIntList()) return value;
  c10::impl::GenericList changed(value.toList().elementType());
  for (const IValue& item : value.toListRef()) changed.push_back(map_tensors(item, change));
  return changed;
}

// One call of an operation, whose arguments are replaced by host views.
class HostCall {
 public:
  HostCall(const OperatorHandle& op, Stack& stack)
      : op_(op), name_(op.schema().name()), stack_(stack) {
    for (auto at = stack.end() - op.schema().arguments().size(); at != stack.end(); ++at) {
      if (at->isDevice() && at->toDevice().is_cuda()) {
        device_ = Device(at::kCUDA, gpu_of(at->toDevice()));
        *at = Device(at::kCPU);
      }
      *at = map_tensors(*at, [this](const Tensor& tensor) { return to_host(tensor); });
    }
  }

  void run() {
    c10::DeviceGuard guard(device_.value_or(Device(at::kCUDA, current_gpu)));
    use_gpu(current_gpu);
    // These two write the weights, so their order against Atoll's copies matters most.
    bool is_adam = name_.starts_with("aten::_fused_adam") && name_.ends_with("_");
    if (!has_host_tensor_ && (is_adam || name_ == "aten::add_")) {
      run_later();
    } else {
      run_now();
    }
  }

 private:
  struct Argument {
    Tensor on_gpu;
    Tensor view;
  };

  Tensor to_host(const Tensor& tensor) {
    bool takes_host_indices =
        name_.find("index") != name_.npos || name_.find("pack_padded") != name_.npos;
    bool is_allowed = tensor.is_cuda() ? !device_ || device_ == tensor.device()
                                       : takes_host_indices || tensor.dim() == 0;
    TORCH_CHECK(
        is_allowed, "Expected all tensors to be on the same device, but ", name_, " got one on ",
        tensor.device());
    if (!tensor.is_cuda()) {
      has_host_tensor_ = true;
      return tensor;
    }
    device_ = tensor.device();
    for (const Argument& argument : arguments_) {
      if (argument.on_gpu.is_same(tensor)) return argument.view;
    }
    return arguments_.emplace_back(tensor, host_view(tensor)).view;
  }

  Tensor to_gpu(const Tensor& result) const {
    for (const Argument& argument : arguments_) {
      if (argument.view.is_same(result)) return argument.on_gpu;
    }
    Tensor moved = empty_strided(result.sizes(), result.strides(), result.scalar_type(), {}, {}, {});
    if (result.numel() > 0) {
      memcpy(host_address(moved.storage().data()), result.const_data_ptr(), moved.storage().nbytes());
    }
    return moved;
  }

  // Only for operations that return nothing, or their first argument.
  void run_later() {
    Stack arguments = torch::jit::pop(stack_, op_.schema().arguments().size());
    current_queue(current_gpu).push([op = op_, arguments]() mutable { op.callBoxed(arguments); });
    if (!op_.schema().returns().empty()) stack_.push_back(arguments_[0].on_gpu);
  }

  void run_now() {
    current_queue(current_gpu).run_all();
    {
      AsKernel as_kernel;
      if (name_.starts_with("c10d::")) {  // their tensors may be in nested lists
        op_.callBoxedForDispatchKey(DispatchKey::CPU, stack_);
      } else {
        op_.callBoxed(stack_);
      }
    }
    for (const Argument& argument : arguments_) follow_resizing(argument);
    // On a real GPU, the host waits for a number, and for a shape that depends on the values.
    bool must_wait = op_.hasTag(at::Tag::dynamic_output_shape) && name_ != "aten::index";
    for (auto at = stack_.end() - op_.schema().returns().size(); at != stack_.end(); ++at) {
      must_wait |= at->isScalar() && name_ != "aten::_fused_sdp_choice";
      *at = map_tensors(*at, [this](const Tensor& result) { return to_gpu(result); });
    }
    if (must_wait) report_wait(name_.c_str());
  }

  // The kernel may have resized an `out=` argument, and so moved the view to new memory.
  static void follow_resizing(const Argument& argument) {
    const auto& [on_gpu, view] = argument;
    if (on_gpu.sizes() == view.sizes() && on_gpu.strides() == view.strides()) return;
    reshape(on_gpu, view.sizes(), view.strides(), view.storage_offset());
    if (view.numel() == 0) return;
    size_t size = std::min(view.storage().nbytes(), on_gpu.storage().nbytes());
    memmove(host_address(on_gpu.storage().data()), view.storage().data(), size);
  }

  const OperatorHandle& op_;
  const std::string& name_;
  Stack& stack_;
  std::vector<Argument> arguments_;
  optional<Device> device_;
  bool has_host_tensor_ = false;
};

inline void run_on_host_views(const OperatorHandle& op, Stack* stack) { HostCall(op, *stack).run(); }

// For views and other operations that read no values, and for those that only call others.
inline void run_unchanged(const OperatorHandle& op, Stack* stack) {
  op.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), stack);
}

inline void do_nothing(const OperatorHandle& op, Stack* stack) {
  torch::jit::drop(*stack, op.schema().arguments().size());
}

}  // namespace soft_gpu

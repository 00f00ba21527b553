// Puts the software GPU into torch's "cuda" slot, in place of what a CUDA build has there. See __init__.py.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/native/transformers/attention.h>
#include <pthread.h>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>
#include <torch/library.h>

#include "operations.h"

namespace at {

struct SoftHooks final : CUDAHooksInterface {
  SoftHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return soft_gpu::num_gpus > 0; }
  bool hasCUDA() const override { return soft_gpu::num_gpus > 0; }
  int getNumGPUs() const override { return soft_gpu::num_gpus; }
  DeviceIndex deviceCount() const override { return soft_gpu::num_gpus; }
  DeviceIndex getCurrentDevice() const override { return soft_gpu::current_gpu; }
  DeviceIndex current_device() const override { return soft_gpu::current_gpu; }
  bool hasPrimaryContext(DeviceIndex gpu) const override { return soft_gpu::used_gpus >> gpu & 1; }
  bool isPinnedPtr(const void* pointer) const override { return soft_gpu::pinned_block_at(pointer); }
  Allocator* getPinnedMemoryAllocator() const override { return &soft_gpu::pinned_allocator; }
  Allocator* getCUDADeviceAllocator() const override { return &soft_gpu::gpu_allocator; }
  Generator getNewGenerator(DeviceIndex) const override { return detail::createCPUGenerator(); }

  const Generator& getDefaultGenerator(DeviceIndex) const override {
    return detail::getDefaultCPUGenerator();
  }
};
// torch looks for this name once, while it is imported.
C10_REGISTER_CLASS_WITH_PRIORITY(CUDAHooksRegistry, CUDAHooks, c10::REGISTRY_PREFERRED, SoftHooks)

}  // namespace at

namespace soft_gpu {

template <c10::BoxedKernel::BoxedKernelFunction* kernel>
torch::CppFunction boxed() {
  return torch::CppFunction::makeFromBoxedFunction<kernel>();
}

// It is never destroyed, because that would remove its kernels.
torch::Library& new_library(const char* name, DispatchKey key = DispatchKey::CUDA) {
  return *new torch::Library(torch::Library::IMPL, name, key, __FILE__, __LINE__);
}

bool reads_no_values(const c10::FunctionSchema& schema) {
  const c10::AliasInfo* alias = schema.returns().empty() ? nullptr : schema.returns()[0].alias_info();
  bool is_view = alias && !alias->isWrite();
  return is_view || schema.name() == "aten::set_" || schema.name() == "aten::is_set_to";
}

void register_kernels() {
  torch::Library& aten = new_library("aten");
  torch::Library& autograd = new_library("aten", DispatchKey::AutogradCUDA);
  torch::Library& collectives = new_library("c10d");
  new_library("_").fallback(boxed<run_on_host_views>());
  // torch would prefer its generic kernels to that fallback, and some of those call each other.
  c10::Dispatcher& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    optional<OperatorHandle> op = dispatcher.findSchema(name);
    if (!op) continue;
    bool has_cpu_kernel = op->hasKernelForDispatchKey(DispatchKey::CPU);
    if (!has_cpu_kernel && !op->hasKernelForDispatchKey(DispatchKey::CUDA)) continue;
    std::string overload = c10::toString(name);
    if (name.name.starts_with("c10d::")) {
      collectives.impl(overload.c_str(), boxed<run_on_host_views>());
    } else if (name.name.starts_with("aten::")) {
      bool is_plain = !has_cpu_kernel || reads_no_values(op->schema());
      aten.impl(overload.c_str(), is_plain ? boxed<run_unchanged>() : boxed<run_on_host_views>());
      // A fused CUDA kernel, such as RMSNorm's, has a backward kernel that the CPU lacks.
      if (!has_cpu_kernel && op->hasKernelForDispatchKey(DispatchKey::CompositeImplicitAutograd)) {
        autograd.impl(overload.c_str(), boxed<run_unchanged>());
      }
    }
  }
  aten.impl("empty.memory_format", empty);
  aten.impl("empty_strided", empty_strided);
  aten.impl("resize_", resize);
  aten.impl("copy_", copy);
  aten.impl("record_stream", boxed<do_nothing>());
}

// DDP times its steps. The CUDA build's timer would call the real driver.
struct DdpTimer final : c10d::Timer {
  optional<int64_t> measureDifference(Event, Event) override { return std::nullopt; }
};

void after_fork_in_child() {
  mutex = new std::recursive_mutex;  // the old one belongs to the parent's thread
  is_bad_fork = used_gpus != 0;
}

// What Python calls.
extern "C" {

void plug_in(int count) {
  num_gpus = count;
  c10::impl::registerDeviceGuard(at::kCUDA, new Backend);
  c10::SetAllocator(at::kCUDA, &gpu_allocator);
  at::setHostAllocator(at::kCUDA, &pinned_allocator);
  c10d::TimerRegistry()->Register(
      at::kCUDA, [](Device) { return std::make_unique<DdpTimer>(); }, c10::REGISTRY_PREFERRED);
  at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(nullptr);  // so attention is plain math
  pthread_atfork([] { mutex->lock(); }, [] { mutex->unlock(); }, after_fork_in_child);
  register_kernels();
}

void call_on_wait(void (*callback)(const char* why)) { on_wait = callback; }
void resize_to(c10::StorageImpl* storage, int64_t size) { resize_storage(storage, size); }
int64_t bytes_used(int gpu) { return used_bytes[gpu]; }
int64_t most_bytes_used(int gpu) { return peak_bytes[gpu]; }
bool has_context(int gpu) { return used_gpus >> gpu & 1; }

}  // extern "C"

}  // namespace soft_gpu

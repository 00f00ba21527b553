// A GPU's memory, and pinned memory. Both are ordinary host memory. But a pointer into a GPU's
// memory has an extra bit that takes it out of the address space, so the host crashes if it reads it.
#pragma once

#include <ATen/EmptyTensor.h>
#include <ATen/core/CachingHostAllocator.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>

#include "streams.h"

namespace soft_gpu {

using at::Tensor;

constexpr uintptr_t DEVICE_BIT = 1ULL << 50;
constexpr size_t ALIGNMENT = 512;
constexpr int PINNED = -1;  // in place of a GPU

inline std::atomic<int64_t> used_bytes[MOST_GPUS];
inline std::atomic<int64_t> peak_bytes[MOST_GPUS];

inline void* host_address(const void* on_gpu) {
  return reinterpret_cast<void*>(reinterpret_cast<uintptr_t>(on_gpu) & ~DEVICE_BIT);
}

struct Block {
  std::shared_ptr<void> memory;  // queued work keeps it alive after its tensor is gone
  size_t size;
  int gpu;

  uintptr_t address() const { return reinterpret_cast<uintptr_t>(memory.get()); }
};

inline auto& pinned_blocks = *new std::map<uintptr_t, Block*>;  // by address

inline Block* new_block(size_t size, int gpu) {
  void* memory = aligned_alloc(ALIGNMENT, (size / ALIGNMENT + 1) * ALIGNMENT);
  memset(memory, 0xFF, size);  // NaN in every dtype, until something is written
  return new Block{{memory, free}, size, gpu};
}

inline void free_block(void* context) {
  auto* block = static_cast<Block*>(context);
  if (block->gpu == PINNED) {
    Lock lock(*mutex);
    pinned_blocks.erase(block->address());
  } else {
    used_bytes[block->gpu] -= block->size;
  }
  delete block;
}

// The pinned block that contains this address, or null.
inline Block* pinned_block_at(const void* pointer) {
  Lock lock(*mutex);
  auto address = reinterpret_cast<uintptr_t>(pointer);
  auto next = pinned_blocks.upper_bound(address);
  if (next == pinned_blocks.begin()) return nullptr;
  Block* block = std::prev(next)->second;
  return address < block->address() + block->size ? block : nullptr;
}

struct GpuAllocator final : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    int gpu = current_gpu;
    use_gpu(gpu);
    if (size == 0) return {nullptr, Device(at::kCUDA, gpu)};
    used_bytes[gpu] += size;
    peak_bytes[gpu] = std::max<int64_t>(peak_bytes[gpu], used_bytes[gpu]);
    Block* block = new_block(size, gpu);
    auto* pointer = reinterpret_cast<void*>(block->address() | DEVICE_BIT);
    return {pointer, block, free_block, Device(at::kCUDA, gpu)};
  }

  void copy_data(void* to, const void* from, size_t size) const override {
    current_queue(current_gpu).run_all();
    memcpy(host_address(to), host_address(from), size);
  }
};

struct PinnedAllocator final : at::HostAllocator {
  c10::DataPtr allocate(size_t size) override {
    TORCH_CHECK(!is_bad_fork, "the GPU was used in a forked process");
    Block* block = new_block(std::max<size_t>(size, 1), PINNED);
    Lock lock(*mutex);
    pinned_blocks[block->address()] = block;
    return {block->memory.get(), block, free_block, at::kCPU};
  }

  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }
  bool record_event(void*, void*, Stream) override { return true; }
  void empty_cache() override {}
  at::HostStats get_stats() override { return {}; }
  void reset_accumulated_stats() override {}
  void reset_peak_stats() override {}
};

inline GpuAllocator gpu_allocator;
inline PinnedAllocator pinned_allocator;

inline void resize_storage(c10::StorageImpl* storage, size_t size) {
  c10::DeviceGuard guard(storage->device());
  c10::DataPtr fresh = gpu_allocator.allocate(size);
  size_t kept = std::min(size, storage->nbytes());
  if (kept > 0) gpu_allocator.copy_data(fresh.get(), storage->data(), kept);
  storage->set_data_ptr_noswap(std::move(fresh));
  storage->set_nbytes(size);
}

// Give a tensor this shape, and enough memory for it.
inline void reshape(
    const Tensor& tensor, c10::IntArrayRef sizes, c10::IntArrayRef strides, int64_t offset) {
  size_t needed = at::detail::computeStorageNbytes(sizes, strides, tensor.itemsize(), offset);
  if (c10::multiply_integers(sizes) > 0 && needed > tensor.storage().nbytes()) {
    resize_storage(tensor.storage().unsafeGetStorageImpl(), needed);
  }
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(sizes, strides, offset);
}

// A CPU tensor on the memory of a GPU's tensor, or of a pinned one. It keeps that memory alive.
inline Tensor host_view(const Tensor& tensor) {
  const c10::DataPtr& data = tensor.storage().data_ptr();
  TORCH_CHECK(tensor.numel() == 0 || data.get(), "a tensor's device memory has been freed");
  auto* owner = new std::shared_ptr<void>;
  if (data.get()) {
    auto* on_gpu = static_cast<Block*>(data.get_context());
    *owner = (tensor.is_cuda() ? on_gpu : pinned_block_at(data.get()))->memory;
  }
  auto release = [](void* owner) { delete static_cast<std::shared_ptr<void>*>(owner); };
  c10::DataPtr on_host(host_address(data.get()), owner, release, at::kCPU);
  c10::Storage storage(
      {}, tensor.storage().nbytes(), std::move(on_host), c10::GetCPUAllocator(), /*resizable=*/true);
  Tensor view = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(DispatchKey::CPU), tensor.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(
      tensor.sizes(), tensor.strides(), tensor.storage_offset());
  return view;
}

}  // namespace soft_gpu

// GPUs, streams and events. Queued work runs as late as its stream allows: when the host waits for
// it, or when later work needs its result. So code that forgets to wait reads old values.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <atomic>
#include <chrono>
#include <deque>
#include <functional>
#include <map>
#include <mutex>

namespace soft_gpu {

using c10::Device;
using c10::DeviceIndex;
using c10::DispatchKey;
using c10::Stream;
using Clock = std::chrono::steady_clock;
using Lock = std::lock_guard<std::recursive_mutex>;

constexpr int MOST_GPUS = 16;
// How long after it was recorded an event is still incomplete, unless the host waits for it.
constexpr auto EVENT_LAG = std::chrono::milliseconds(5);

// Some of these are never destroyed, because torch frees tensors while the process exits.
inline auto* mutex = new std::recursive_mutex;
inline int num_gpus = 0;
inline std::atomic<int64_t> used_gpus = 0;  // a bit for each GPU on which we have a context
inline bool is_bad_fork = false;             // the parent had used a GPU
inline void (*on_wait)(const char* why) = nullptr;
inline thread_local int current_gpu = 0;
inline thread_local int64_t current_stream_ids[MOST_GPUS];

inline int gpu_of(Device device) { return device.has_index() ? device.index() : current_gpu; }

inline void use_gpu(int gpu) {
  TORCH_CHECK(!is_bad_fork, "the GPU was used in a forked process");
  TORCH_CHECK(gpu < num_gpus, "invalid device ordinal ", gpu);
  used_gpus |= 1 << gpu;
}

inline void report_wait(const char* why) {
  if (on_wait) on_wait(why);
}

// While this exists, operations skip autograd, autocast and Python's modes, as a kernel does.
struct AsKernel : c10::impl::ForceDispatchKeyGuard {
  AsKernel()
      : ForceDispatchKeyGuard(
            c10::DispatchKeySet(DispatchKey::BackendSelect),
            c10::autograd_dispatch_keyset_with_ADInplaceOrView | c10::autocast_dispatch_keyset) {}
};

// The work of one stream that hasn't run yet.
class Queue {
 public:
  void push(std::function<void()> work) {
    Lock lock(*mutex);
    pending_.push_back(std::move(work));
    num_pushed_++;
  }

  void run_until(uint64_t position) {
    Lock lock(*mutex);
    AsKernel as_kernel;
    while (num_done_ < position && !pending_.empty()) {
      auto work = std::move(pending_.front());
      pending_.pop_front();
      work();
      num_done_++;
    }
  }

  void run_all() { run_until(UINT64_MAX); }
  uint64_t end() const { return num_pushed_; }

 private:
  std::deque<std::function<void()>> pending_;
  uint64_t num_pushed_ = 0;
  uint64_t num_done_ = 0;
};

inline auto& queues = *new std::map<std::pair<int, int64_t>, Queue>;  // by GPU and stream ID

inline Queue& queue_of(const Stream& stream) {
  Lock lock(*mutex);
  return queues[{stream.device_index(), stream.id()}];
}

inline Stream stream_on(int gpu, int64_t id) {
  return Stream(Stream::UNSAFE, Device(at::kCUDA, gpu), id);
}

inline Queue& current_queue(int gpu) {
  return queue_of(stream_on(gpu, current_stream_ids[gpu]));
}

// A position in a stream.
struct Event {
  Queue* queue;
  uint64_t position;
  Clock::time_point recorded_at;
  bool was_awaited = false;

  void complete() const { queue->run_until(position); }
};

// torch's interface to the devices, streams and events of a backend. It passes events as void*.
struct Backend final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return at::kCUDA; }
  DeviceIndex deviceCount() const noexcept override { return num_gpus; }
  Device getDevice() const override { return Device(at::kCUDA, current_gpu); }
  void uncheckedSetDevice(Device device) const noexcept override { current_gpu = gpu_of(device); }

  void setDevice(Device device) const override {
    TORCH_CHECK(device.index() < num_gpus, "invalid device ordinal ", device.index());
    uncheckedSetDevice(device);
  }

  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    setDevice(device);
    return before;
  }

  void synchronizeDevice(DeviceIndex index) const override {
    int gpu = index < 0 ? current_gpu : index;
    {
      Lock lock(*mutex);
      for (auto& [key, queue] : queues) {
        if (key.first == gpu) queue.run_all();
      }
    }
    report_wait("device");
  }

  Stream getDefaultStream(Device device) const override { return stream_on(gpu_of(device), 0); }

  Stream getStream(Device device) const override {
    return stream_on(gpu_of(device), current_stream_ids[gpu_of(device)]);
  }

  Stream getNewStream(Device device, int /*priority*/) const override {
    static std::atomic<int64_t> next_id = 1;
    use_gpu(gpu_of(device));
    return stream_on(gpu_of(device), next_id++);
  }

  Stream getStreamFromGlobalPool(Device device, bool /*is_urgent*/) const override {
    return getNewStream(device, 0);
  }

  Stream exchangeStream(Stream stream) const override {
    int gpu = stream.device_index();
    return stream_on(gpu, std::exchange(current_stream_ids[gpu], stream.id()));
  }

  bool queryStream(const Stream& stream) const override {
    queue_of(stream).run_all();
    return true;
  }

  void synchronizeStream(const Stream& stream) const override {
    queue_of(stream).run_all();
    report_wait("stream");
  }

  void record(void** event, const Stream& stream, DeviceIndex gpu, c10::EventFlag) const override {
    TORCH_CHECK(gpu == -1 || gpu == stream.device_index(), "the event belongs to another device");
    use_gpu(stream.device_index());
    Lock lock(*mutex);
    if (!*event) *event = new Event;
    Queue& queue = queue_of(stream);
    *static_cast<Event*>(*event) = {&queue, queue.end(), Clock::now()};
  }

  // Make a stream wait for an event.
  void block(void* handle, const Stream& stream) const override {
    if (!handle) return;
    queue_of(stream).push([event = *static_cast<Event*>(handle)] { event.complete(); });
  }

  bool queryEvent(void* handle) const override {
    auto* event = static_cast<Event*>(handle);
    if (!event) return true;
    if (!event->was_awaited && Clock::now() < event->recorded_at + EVENT_LAG) return false;
    event->complete();
    return true;
  }

  void synchronizeEvent(void* handle) const override {
    if (auto* event = static_cast<Event*>(handle)) {
      event->complete();
      event->was_awaited = true;
    }
    report_wait("event");
  }

  double elapsedTime(void* first, void* second, DeviceIndex) const override {
    auto between = static_cast<Event*>(second)->recorded_at - static_cast<Event*>(first)->recorded_at;
    return std::chrono::duration<double, std::milli>(between).count();
  }

  void destroyEvent(void* handle, DeviceIndex) const noexcept override {
    delete static_cast<Event*>(handle);
  }
};

}  // namespace soft_gpu

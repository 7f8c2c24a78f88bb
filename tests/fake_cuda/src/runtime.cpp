// libcudart on a CPU. A stream is a thread with a queue, an event is a place in that queue, device memory is host memory.
// With the setting "rocm" it acts as HIP 7.2, whose sources (ROCm's clr) are cited below.
#include <dlfcn.h>
#include <execinfo.h>
#include <pthread.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <cstring>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <sstream>
#include <thread>
#include <vector>

#include "costs.h"
#include "fake.h"

using Lock = std::unique_lock<std::mutex>;

namespace {

constexpr int kDevices = 8;

// Threads of streams outlive main(), so nothing that they use is ever destroyed.
template <class T>
T& forever() {
  return *new T;
}

std::vector<std::string> split(const char* text) {
  std::vector<std::string> parts;
  std::stringstream all(text ? text : "");
  for (std::string part; std::getline(all, part, ',');) parts.push_back(part);
  return parts;
}

struct Table {
  std::mutex mutex;
  std::map<std::string, long> values{{"memory_mb", 81920}, {"multiprocessors", 132}, {"gpus_per_node", 1}, {"rccl_version", 22707},
                                     {"communicator_mb", 16}, {"connection_mb", 2}};
  std::map<std::string, fake::Clock::time_point> busy_until;  // Of each resource that is charged for.
  Table() {
    for (auto& pair : split(getenv("FAKE_CUDA"))) {
      size_t sign = pair.find('=');
      values[pair.substr(0, sign)] = std::stol(pair.substr(sign + 1));
    }
  }
}& table = forever<Table>();

}  // namespace

struct CUstream_st {
  int device, priority;
  std::atomic<bool> capturing{false};
  std::mutex mutex;
  std::condition_variable given, passed;
  std::deque<std::function<void()>> queue;
  uint64_t submitted = 0, done = 0;
  bool running = false;
  cudaStream_t hardware_queue = nullptr;  // On ROCm, the stream that runs this one's work.
  int users = 0;                          // If this is a hardware queue, how many streams use it.

  CUstream_st(int device, int priority) : device(device), priority(priority) {}

  void push(std::function<void()> work) {
    Lock lock(mutex);
    queue.push_back(std::move(work));
    submitted++;
    if (!running) std::thread([this] { run(); }).detach();
    running = true;
    given.notify_one();
  }

  // The thread ends when it is idle: torch makes more than a hundred streams for each device.
  void run() {
    pthread_setname_np(pthread_self(), "fake-stream");
    Lock lock(mutex);
    while (given.wait_for(lock, std::chrono::seconds(1), [this] { return !queue.empty(); })) {
      auto work = std::move(queue.front());
      queue.pop_front();
      lock.unlock();
      work();
      work = nullptr;
      lock.lock();
      done++;
      passed.notify_all();
    }
    running = false;
  }

  uint64_t end() {
    Lock lock(mutex);
    return submitted;
  }

  bool has_passed(uint64_t place) {
    Lock lock(mutex);
    return done >= place;
  }

  void wait(uint64_t place) {
    Lock lock(mutex);
    while (done < place && !fake::sticky_error(device)) passed.wait_for(lock, std::chrono::milliseconds(50));
  }
};

struct CUevent_st {
  int device;
  cudaStream_t stream = nullptr;
  uint64_t place = 0;
  bool spins = false;
  bool is_timed = false;
  std::shared_ptr<fake::Clock::time_point> passed_at;  // Shared with the stream, which may pass a destroyed event.
};

namespace {

struct Device {
  std::mutex context_lock;
  std::atomic<bool> has_context{false};
  std::atomic<int> sticky{0};
  std::vector<cudaStream_t> streams;  // The first one is the default stream.
  std::map<int, std::vector<cudaStream_t>> hardware_queues;  // By priority.
  size_t used_bytes = 0;
  int busy_multiprocessors = 0;
};

struct Allocation {
  size_t bytes;
  int device;  // Pinned host memory has -1.
  bool owned;
};

auto& registry = forever<std::mutex>();
auto& allocations = forever<std::map<const char*, Allocation>>();
Device* const devices = [] {
  auto* all = new Device[kDevices];
  for (int i = 0; i < kDevices; i++) all[i].streams.push_back(new CUstream_st(i, 0));
  return all;
}();
std::atomic<int> global_captures{0};
thread_local int current = 0;
thread_local cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;

// The driver reads the variable once, at its first call. "GPU-3" and "MIG-3" are names of device 3.
const std::vector<int>& visible() {
  static auto& list = *[] {
    auto* found = new std::vector<int>;
    const char* text = getenv("CUDA_VISIBLE_DEVICES");
    for (auto& name : split(text ? text : "0,1,2,3,4,5,6,7")) found->push_back(std::stoi(name.substr(name.find('-') + 1)));
    dlopen("libcuda.so.1", RTLD_LAZY);  // The real runtime loads the driver here.
    fake::add("driver_initialised");
    return found;
  }();
  return list;
}

// Nearly every call makes a context on the device of its thread, whatever device its arguments belong to.
cudaError_t enter() {
  visible();
  if (!devices[current].has_context.exchange(true)) fake::add("contexts", 1 << current);
  return fake::sticky_error(current);
}

// Such a call ends a capture of another thread, unless this thread has relaxed its capture mode.
void unsafe_during_capture(const char* call) {
  if (global_captures && capture_mode == cudaStreamCaptureModeGlobal)
    fake::violation(std::string(call) + " invalidates the capture of a graph");
}

Lock context(int device) { return fake::get("context_lock") ? Lock(devices[device].context_lock) : Lock(); }

bool is_default(cudaStream_t stream) { return !stream || stream == cudaStreamLegacy || stream == cudaStreamPerThread; }

cudaStream_t named(cudaStream_t stream) {
  Lock lock(registry);
  return is_default(stream) ? devices[current].streams[0] : stream;
}

// Returns the queue that runs a stream's work. HIP has GPU_MAX_HW_QUEUES queues for each priority, 4 by default, and a further
// stream shares the least used one (Device::acquireQueue in rocdevice.cpp, flags.hpp). Packets carry the barrier bit
// (rocvirtual.cpp), so a shared queue is serial. We assign a queue at a stream's first use, since the CUDA build of torch
// creates its whole pool of streams at once.
cudaStream_t resolve(cudaStream_t stream) {
  stream = named(stream);
  if (!fake::get("rocm")) return stream;
  Lock lock(registry);
  if (!stream->hardware_queue) {
    auto& device = devices[stream->device];
    auto& pool = device.hardware_queues[stream->priority];
    const char* limit = getenv("GPU_MAX_HW_QUEUES");
    auto least = std::min_element(pool.begin(), pool.end(), [](auto a, auto b) { return a->users < b->users; });
    if (pool.empty() || ((*least)->users && pool.size() < size_t(limit ? atoi(limit) : 4))) {
      auto* queue = new CUstream_st(stream->device, stream->priority);
      device.streams.push_back(queue->hardware_queue = queue);
      least = pool.insert(pool.end(), queue);
    }
    (*least)->users++;
    stream->hardware_queue = *least;
  }
  return stream->hardware_queue;
}

bool trains() {
  char name[16];
  return gettid() == getpid() || (!pthread_getname_np(pthread_self(), name, sizeof name) && !strncmp(name, "pt_autograd", 11));
}

void count_launch(cudaStream_t stream) {
  if (trains()) fake::add("launches");
  else if (is_default(stream)) fake::add("helper_launches_on_default_stream");
}

cudaError_t block_on(cudaStream_t stream, uint64_t place, const char* call) {
  enter();
  unsafe_during_capture(call);
  fake::add(trains() ? "host_syncs" : "helper_host_syncs");
  if (stream) stream->wait(place);
  if (long us = fake::get("sync_us")) usleep(us);
  return fake::sticky_error(stream ? stream->device : current);
}

const Allocation* allocation_of(const void* pointer) {
  Lock lock(registry);
  auto behind = allocations.upper_bound(static_cast<const char*>(pointer));
  if (behind == allocations.begin()) return nullptr;
  --behind;
  return pointer < behind->first + behind->second.bytes ? &behind->second : nullptr;
}

// Blocks the caller while the pages are locked. With the setting "context_lock", all other threads' launches wait too.
void pin(size_t bytes) {
  fake::add("pinned_bytes", bytes);
  fake::add("pinned_bytes_held", bytes);
  if (trains()) fake::add("pinned_bytes_by_trainer", bytes);
  if (!fake::get("pin_bytes_per_s")) return;
  auto held = context(current);
  std::this_thread::sleep_until(fake::book("pin", bytes));
}

cudaError_t allocate(void** pointer, size_t bytes, int device) {
  if (auto error = enter()) return error;
  unsafe_during_capture("an allocation");
  if (device < 0) pin(bytes);
  Lock lock(registry);
  if (device >= 0 && devices[device].used_bytes + bytes > size_t(fake::get("memory_mb")) << 20) return cudaErrorMemoryAllocation;
  *pointer = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  allocations[static_cast<char*>(*pointer)] = {bytes, device, true};
  if (device >= 0) devices[device].used_bytes += bytes;
  return cudaSuccess;
}

// Real kernels cannot run here. kernels.cpp computes in their place, so a launch means a result that is missing.
cudaError_t launch_real_kernel() {
  fake::violation("torch has launched a kernel that the rig does not compute");
  void* frames[16];
  backtrace_symbols_fd(frames, backtrace(frames, 16), STDERR_FILENO);
  return cudaErrorNotSupported;
}

}  // namespace

long fake::get(const std::string& name) {
  Lock lock(table.mutex);
  return table.values[name];
}

long fake::exchange(const std::string& name, long value) {
  Lock lock(table.mutex);
  std::swap(table.values[name], value);
  return value;
}

void fake::add(const std::string& name, long amount) {
  Lock lock(table.mutex);
  table.values[name] += amount;
}

fake::Clock::time_point fake::book(const std::string& resource, size_t bytes) {
  Lock lock(table.mutex);
  long rate = table.values[resource + "_bytes_per_s"];
  if (!rate) return {};
  std::chrono::microseconds duration(long(1e6 * bytes / rate));
  table.values[resource + "_charged_us"] += duration.count();
  auto& end = table.busy_until[resource];
  return end = std::max(end, Clock::now()) + duration;
}

void fake::violation(const std::string& sentence) {
  add("violations");
  fprintf(stderr, "fake CUDA: VIOLATION: %s\n", sentence.c_str());
}

void fake::launch(cudaStream_t stream, std::function<void()> work) {
  enter();
  count_launch(stream);
  long delay_us = get("jitter_us");
  stream = resolve(stream);
  auto held = context(stream->device);
  stream->push([delay_us, work = std::move(work)] {
    if (delay_us) usleep(random() % delay_us);
    work();
  });
}

bool fake::run_if_idle(cudaStream_t stream, const std::function<void()>& work) {
  auto resolved = resolve(stream);
  if (get("jitter_us") || !resolved->has_passed(resolved->end())) return false;
  enter();
  count_launch(stream);
  context(resolved->device);
  work();
  return true;
}

void fake::drain(cudaStream_t stream) { resolve(stream)->wait(resolve(stream)->end()); }

void fake::drain_device() {
  auto held = context(current);
  Lock lock(registry);
  std::vector<std::pair<cudaStream_t, uint64_t>> ends;
  for (auto stream : devices[current].streams) ends.emplace_back(stream, stream->end());
  lock.unlock();
  add("device_syncs_waiting");
  for (auto [stream, end] : ends) stream->wait(end);
  add("device_syncs_waiting", -1);
}

int fake::physical_device(int device) { return visible().at(device); }
cudaError_t fake::sticky_error(int device) { return cudaError_t(devices[device].sticky.load()); }

bool fake::take_multiprocessors(int device, int count) {
  Lock lock(registry);
  if (count > 0 && devices[device].busy_multiprocessors + count > get("multiprocessors")) return false;
  devices[device].busy_multiprocessors += count;
  return true;
}

bool fake::take_memory(int device, long megabytes) {
  Lock lock(registry);
  long bytes = megabytes * (1 << 20);
  if (bytes > 0 && long(devices[device].used_bytes) + bytes > get("memory_mb") << 20) return false;
  devices[device].used_bytes += bytes;
  add("library_mb", megabytes);
  return true;
}

template <class T, class V>
static cudaError_t answer(T* place, V value) {
  if (place) *place = value;
  return cudaSuccess;
}

extern "C" {

// --- for tests ---

long fake_get(const char* name) { return fake::get(name); }
void fake_set(const char* name, long value) { fake::exchange(name, value); }
void fake_poison(int device, int error) { devices[device].sticky = error; }

// A kernel that runs for as long as the setting "hold" is not 0.
void fake_hold(cudaStream_t stream) {
  resolve(stream)->push([] {
    while (fake::get("hold")) usleep(1000);
  });
}

// --- the driver and NVML ---

int cuDeviceGetCount(int* count) { return fake::get("driver_initialised") ? answer(count, visible().size()) : 3; }
int cuDevicePrimaryCtxGetState(int device, unsigned*, int* active) { return answer(active, devices[device].has_context.load()); }

// As in driver 580, NVML loads the driver without initialising it, and starts a thread that even nvmlShutdown does not end.
int nvmlInit() {
  static std::atomic<pid_t> owner{0};
  fake::add("nvml_inits");
  if (owner.exchange(getpid()) == getpid()) return 0;
  dlopen("libcuda.so.1", RTLD_LAZY);
  std::thread helper([] {
    while (true) pause();
  });
  pthread_setname_np(helper.native_handle(), "cuda00001c00008");
  helper.detach();
  return 0;
}
int nvmlInit_v2() { return nvmlInit(); }
int nvmlDeviceGetCount_v2(int* count) { return answer(count, kDevices); }

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  int (*succeed)() = [] { return 0; };
  *function = strcmp(name, "cuDevicePrimaryCtxGetState") ? (void*)succeed : (void*)cuDevicePrimaryCtxGetState;
  return answer(result, cudaDriverEntryPointSuccess);
}

// --- devices ---

cudaError_t cudaGetDeviceCount(int* count) { return answer(count, visible().size()); }
cudaError_t cudaGetDevice(int* device) { return answer(device, current); }
cudaError_t cudaDriverGetVersion(int* version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaRuntimeGetVersion(int* version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) { return answer(can, 0); }
cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) { return answer(value, 0); }
cudaError_t cudaGetLastError() { return fake::sticky_error(current); }
const char* cudaGetErrorName(cudaError_t error) { return cudaGetErrorString(error); }

const char* cudaGetErrorString(cudaError_t error) {
  if (error == cudaErrorIllegalAddress) return "an illegal memory access was encountered";
  return error == cudaErrorMemoryAllocation ? "out of memory" : "an error of the fake device";
}

cudaError_t cudaSetDevice(int device) {
  if (device < 0 || device >= int(visible().size())) return cudaErrorInvalidDevice;
  current = device;
  enter();
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  *properties = {};
  snprintf(properties->name, sizeof properties->name, "fake H100 %d", fake::physical_device(device));
  properties->totalGlobalMem = fake::get("memory_mb") << 20;
  properties->major = 9;
  properties->multiProcessorCount = fake::get("multiprocessors");
  properties->warpSize = 32;
  properties->maxThreadsPerBlock = 1024;
  properties->maxThreadsPerMultiProcessor = 2048;
  properties->pciBusID = fake::physical_device(device) + 1;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  answer(least, 0);
  return answer(greatest, fake::get("rocm") ? -1 : -5);
}

cudaError_t cudaDeviceSynchronize() {
  fake::drain_device();
  return block_on(nullptr, 0, "cudaDeviceSynchronize");
}

// --- memory ---

cudaError_t cudaMalloc(void** pointer, size_t bytes) { return allocate(pointer, bytes, current); }
cudaError_t cudaHostAlloc(void** pointer, size_t bytes, unsigned) { return allocate(pointer, bytes, -1); }
cudaError_t cudaFreeHost(void* pointer) { return cudaFree(pointer); }
cudaError_t cudaHostUnregister(void* pointer) { return cudaFree(pointer); }

cudaError_t cudaHostRegister(void* pointer, size_t bytes, unsigned) {
  pin(bytes);
  Lock lock(registry);
  allocations[static_cast<char*>(pointer)] = {bytes, -1, false};
  return cudaSuccess;
}

cudaError_t cudaFree(void* pointer) {
  if (!pointer) return enter();
  fake::add("frees");
  fake::drain_device();
  Lock lock(registry);
  auto freed = allocations.extract(static_cast<char*>(pointer));
  if (!freed) return cudaErrorInvalidValue;
  auto [bytes, device, owned] = freed.mapped();
  if (device >= 0) devices[device].used_bytes -= bytes;
  else fake::add("pinned_bytes_held", -bytes);
  if (owned) munmap(pointer, bytes);
  return cudaSuccess;
}

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  *total = fake::get("memory_mb") << 20;
  *free = *total - std::min(*total, devices[current].used_bytes);
  return enter();
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  *attributes = {};
  if (auto* found = allocation_of(pointer)) {
    attributes->type = found->device < 0 ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
    attributes->device = std::max(0, found->device);
  }
  return cudaSuccess;
}

// As on a real device, pageable memory is read before the call returns, and written before it returns.
cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t bytes, cudaMemcpyKind kind, cudaStream_t stream) {
  std::shared_ptr<std::string> staged;
  if (!allocation_of(source)) staged = std::make_shared<std::string>(static_cast<const char*>(source), bytes);
  if (staged) {
    fake::add("bytes_from_pageable", bytes);
    std::this_thread::sleep_until(fake::book("pageable", bytes));
  }
  std::string direction = kind == cudaMemcpyDeviceToHost ? "to_host" : kind == cudaMemcpyHostToDevice ? "to_device" : "";
  if (!direction.empty()) fake::add("bytes_" + direction, bytes);
  // A copy between the device and pinned memory occupies its stream, and not the caller.
  bool occupies_stream = !staged && allocation_of(target) && fake::get(direction + "_bytes_per_s");
  auto copy = [=] {
    if (occupies_stream) std::this_thread::sleep_until(fake::book(direction, bytes));
    memmove(target, staged ? staged->data() : source, bytes);
  };
  if (occupies_stream || !fake::run_if_idle(stream, copy)) fake::launch(stream, copy);
  if (!allocation_of(target)) {
    fake::add("bytes_to_pageable", bytes);
    fake::drain(stream);
    std::this_thread::sleep_until(fake::book("pageable", bytes));
  }
  return enter();
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t bytes, cudaStream_t stream) {
  fake::launch(stream, [=] { memset(target, value, bytes); });
  return enter();
}

// --- streams ---

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned flags, int priority) {
  if (flags != cudaStreamNonBlocking) fake::violation("this stream would hold up the default stream");
  fake::add("streams");
  Lock lock(registry);
  devices[current].streams.push_back(*stream = new CUstream_st(current, priority));
  return enter();
}

cudaError_t cudaStreamDestroy(cudaStream_t stream) {
  fake::add("streams", -1);
  if (Lock lock(registry); stream->hardware_queue) stream->hardware_queue->users--;
  return enter();
}

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) { return answer(priority, named(stream)->priority); }

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  return block_on(resolve(stream), resolve(stream)->end(), "cudaStreamSynchronize");
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  CUevent_st end{current, resolve(stream), resolve(stream)->end()};
  return cudaEventQuery(&end);
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  stream = resolve(stream);
  auto held = context(stream->device);
  if (event->stream && !event->stream->has_passed(event->place))
    stream->push([awaited = *event] { awaited.stream->wait(awaited.place); });
  return enter();
}

// --- events ---

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  *event = new CUevent_st{.device = current, .is_timed = !(flags & cudaEventDisableTiming)};
  return enter();
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  stream = resolve(stream);
  if (stream->device != event->device) return cudaErrorInvalidResourceHandle;
  auto held = context(stream->device);
  if (event->is_timed) {
    event->passed_at = std::make_shared<fake::Clock::time_point>(fake::Clock::now());
    // An idle stream passes the event at once.
    if (!stream->has_passed(stream->end())) stream->push([time = event->passed_at] { *time = fake::Clock::now(); });
  }
  event->stream = stream;
  event->place = stream->end();
  return enter();
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) { return cudaEventRecord(event, stream); }
cudaError_t cudaEventSynchronize(cudaEvent_t event) { return block_on(event->stream, event->place, "cudaEventSynchronize"); }

// The errors are those that cuda_runtime_api.h documents.
cudaError_t cudaEventElapsedTime(float* ms, cudaEvent_t start, cudaEvent_t end) {
  if (!start->passed_at || !end->passed_at) return cudaErrorInvalidResourceHandle;
  if (!start->stream->has_passed(start->place) || !end->stream->has_passed(end->place)) return cudaErrorNotReady;
  return answer(ms, std::chrono::duration<float, std::milli>(*end->passed_at - *start->passed_at).count());
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  auto held = context(event->device);
  fake::add("event_queries");
  unsafe_during_capture("cudaEventQuery");
  if (auto error = enter()) return error;
  return !event->stream || event->stream->has_passed(event->place) ? cudaSuccess : cudaErrorNotReady;
}

// --- graphs: only what a capture forbids, nothing is replayed ---

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode) {
  global_captures++;
  return answer(&named(stream)->capturing, true);
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t*) {
  global_captures--;
  return answer(&named(stream)->capturing, false);
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  return answer(status, named(stream)->capturing ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(*mode, capture_mode);
  return cudaSuccess;
}

// --- kernels ---

cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) { return launch_real_kernel(); }
cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t*, const void*, void**) { return launch_real_kernel(); }
unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, void*) { return launch_real_kernel(); }

// --- HIP's names for the functions that the product calls ---

#define SAME_IN_HIP(name) decltype(cuda##name) hip##name __attribute__((alias("cuda" #name)));
SAME_IN_HIP(SetDevice)
SAME_IN_HIP(ThreadExchangeStreamCaptureMode)
SAME_IN_HIP(StreamCreateWithPriority)
SAME_IN_HIP(StreamDestroy)
SAME_IN_HIP(StreamWaitEvent)
SAME_IN_HIP(StreamIsCapturing)
SAME_IN_HIP(EventRecord)
SAME_IN_HIP(EventQuery)
SAME_IN_HIP(GetErrorString)
SAME_IN_HIP(MemGetInfo)

// HIP has one priority below normal and one above (Stream::Priority in hip_internal.hpp).
cudaError_t hipDeviceGetStreamPriorityRange(int* least, int* greatest) {
  answer(least, 1);
  return answer(greatest, -1);
}

// A waiter sleeps only if hipEventBlockingSync is the event's only flag (Event::synchronize in hip_event.cpp).
cudaError_t hipEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  auto result = cudaEventCreateWithFlags(event, flags);
  (*event)->spins = flags != cudaEventBlockingSync;
  return result;
}

cudaError_t hipEventSynchronize(cudaEvent_t event) {
  if (event->spins) fake::add("spinning_waits");
  return cudaEventSynchronize(event);
}

}  // extern "C"

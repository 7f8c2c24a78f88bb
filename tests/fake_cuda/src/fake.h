// What the three parts of the rig share: settings and counters, and the streams of the fake runtime.
#pragma once
#include <cuda_runtime_api.h>

#include <functional>
#include <string>

namespace fake {

// Settings and counters are one table of numbers by name; README.md lists them. A name that was never set is 0.
long get(const std::string& name);
long exchange(const std::string& name, long value);
void add(const std::string& name, long amount = 1);

// The caller has broken a rule of the real library. Tests fail on the counter and on the printed line.
void violation(const std::string& sentence);

// Queues work behind all that the stream was given before. Like a launch, it needs the context's lock.
void launch(cudaStream_t stream, std::function<void()> work);
// Runs the work on this thread if nothing could tell that from a launch; false if it has to be launched.
bool run_if_idle(cudaStream_t stream, const std::function<void()>& work);
// Waits for the stream for the rig's own sake: no counter moves.
void drain(cudaStream_t stream);
// Waits for all kernels of the current device under the context's lock, as cudaFree does.
void drain_device();

int physical_device(int device);
cudaError_t sticky_error(int device);

// A kernel takes multiprocessors before it runs, and gives them back with a negative count.
bool take_multiprocessors(int device, int count);
// The same for the memory of a communicator, which is only counted.
bool take_memory(int device, long megabytes);

}  // namespace fake

extern "C" void fake_poison(int device, int error);

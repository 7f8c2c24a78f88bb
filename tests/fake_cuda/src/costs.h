// What the fakes charge for expensive operations. Every rate is a setting, and an operation is free while its rate is 0.
#pragma once
#include <chrono>
#include <string>

namespace fake {

using Clock = std::chrono::steady_clock;

// Books `bytes` on a resource that moves RESOURCE_bytes_per_s, behind what this process has already booked on it.
// Returns when they will have passed, and adds their duration to the counter RESOURCE_charged_us.
Clock::time_point book(const std::string& resource, size_t bytes);

}  // namespace fake

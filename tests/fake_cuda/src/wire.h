// The fake NCCL's wire and arithmetic: a pipe in shared memory between every two ranks, and reductions of all dtypes.
#pragma once
#include <linux/futex.h>
#include <nccl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <climits>
#include <cstring>

constexpr int kMaxRanks = 8;

// One rank writes, one reads. Both calls move what they can and return how much that was.
struct Pipe {
  static constexpr size_t kBytes = 256 << 10;
  std::atomic<size_t> written, taken;
  char ring[kBytes];

  size_t write(const char* bytes, size_t count) {
    count = std::min({count, kBytes - (written - taken), kBytes - written % kBytes});
    memcpy(ring + written % kBytes, bytes, count);
    written += count;
    return count;
  }

  size_t read(char* bytes, size_t count) {
    count = std::min({count, written - taken, kBytes - taken % kBytes});
    memcpy(bytes, ring + taken % kBytes, count);
    taken += count;
    return count;
  }
};

// What all ranks of a communicator map. It begins as zeros.
struct Shared {
  struct Rank {
    std::atomic<int> pid, device, freed;
    std::atomic<size_t> host;
    std::atomic<unsigned> connected[kMaxRanks];  // One bit for each algorithm.
    std::atomic<int> split_count;
    int color_and_key[2][2];  // Of the last two splits: no rank can be further ahead.
  } ranks[kMaxRanks];
  std::atomic<int> bell;
  Pipe pipes[kMaxRanks][kMaxRanks];

  void ring() {
    bell++;
    syscall(SYS_futex, &bell, FUTEX_WAKE, INT_MAX, nullptr, nullptr, 0);
  }

  void wait(int seen) {
    timespec tick{0, 20'000'000};
    syscall(SYS_futex, &bell, FUTEX_WAIT, seen, &tick, nullptr, 0);
  }
};

struct BFloat16 {
  uint16_t bits;

  BFloat16(float value) {
    uint32_t all;
    memcpy(&all, &value, 4);
    bits = value != value ? 0x7fc0 : (all + 0x7fff + (all >> 16 & 1)) >> 16;
  }

  operator float() const {
    uint32_t all = uint32_t(bits) << 16;
    float value;
    memcpy(&value, &all, 4);
    return value;
  }
};

// Calls the function with a zero of the type; false if the rig does not know it.
template <class Function>
bool with_type(ncclDataType_t type, Function function) {
  switch (type) {
    case ncclInt8: return function(int8_t(0)), true;
    case ncclUint8: return function(uint8_t(0)), true;
    case ncclInt32: return function(int32_t(0)), true;
    case ncclInt64: return function(int64_t(0)), true;
    case ncclFloat16: return function(_Float16(0)), true;
    case ncclBfloat16: return function(BFloat16(0)), true;
    case ncclFloat32: return function(0.0f), true;
    case ncclFloat64: return function(0.0), true;
    default: return false;
  }
}

inline size_t width(ncclDataType_t type) {
  size_t bytes = 0;
  with_type(type, [&](auto zero) { bytes = sizeof zero; });
  return bytes;
}

// Reduces `rows` rows of `count` elements in the order of ranks or its reverse, and multiplies by `factor`.
inline void fold(void* target, const char* source, int rows, size_t count, ncclDataType_t type, ncclRedOp_t op, double factor,
                 bool reversed) {
  with_type(type, [&](auto zero) {
    using T = decltype(zero);
    auto* values = reinterpret_cast<const T*>(source);
    for (size_t i = 0; i < count; i++) {
      auto value = [&](int row) { return values[(reversed ? rows - 1 - row : row) * count + i]; };
      T a = value(0);
      for (int row = 1; row < rows; row++) {
        T b = value(row);
        a = op == ncclProd ? T(a * b) : op == ncclMax ? std::max(a, b) : op == ncclMin ? std::min(a, b) : T(a + b);
      }
      static_cast<T*>(target)[i] = factor == 1 ? a : T(a * factor);
    }
  });
}

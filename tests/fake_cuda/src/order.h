// NCCL's user guide ("Using multiple NCCL communicators concurrently") requires one order of launches on all devices.
//
// Such an order exists if and only if "some device launched A before B" has no cycle. Each device appends the collectives that
// it completes to one file, and then reads what the others have added. So the last one to join a cycle finds it.
#pragma once
#include <fcntl.h>
#include <unistd.h>

#include <fstream>
#include <map>
#include <mutex>
#include <set>
#include <string>
#include <vector>

#include "fake.h"

namespace {

struct Launch {
  size_t operation;  // The same on all ranks of the collective.
  long device;       // Identifies the process too.
  long time;
  size_t elements;
};

class LaunchOrder {
 public:
  void add(const Launch& own) {
    std::lock_guard lock(mutex);
    if (write(file, &own, sizeof own) != sizeof own) return fake::violation("the order of launches cannot be recorded");
    for (Launch one; pread(file, &one, sizeof one, offset) == sizeof one; offset += sizeof one) {
      by_device[one.device][one.time] = one;
      by_operation[one.operation].push_back(one);
    }
    std::set<size_t> seen;
    std::string cycle = path(own.operation, own.operation, seen);
    if (cycle.empty()) return;
    std::string sentence = "ranks have launched collectives in different orders; their sizes:" + cycle;
    fake::violation(sentence);
    const char* test = getenv("PYTEST_CURRENT_TEST");
    std::ofstream(folder + "/misordered", std::ios::app) << sentence << " " << (test ? test : "") << "\n";
  }

 private:
  // The sizes of the collectives on a way from one operation to another, or "" if there is none.
  std::string path(size_t from, size_t to, std::set<size_t>& seen) {
    if (!seen.insert(from).second) return "";
    for (auto& one : by_operation[from]) {
      auto& launches = by_device[one.device];
      auto next = launches.upper_bound(one.time);
      if (next == launches.end()) continue;
      std::string size = " " + std::to_string(one.elements);
      if (next->second.operation == to) return size;
      if (auto rest = path(next->second.operation, to, seen); !rest.empty()) return size + rest;
    }
    return "";
  }

  std::mutex mutex;
  std::string folder = getenv("FAKE_NCCL_FOLDER");
  int file = open((folder + "/launches").c_str(), O_RDWR | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
  off_t offset = lseek(file, 0, SEEK_END);
  std::map<long, std::map<long, Launch>> by_device;
  std::map<size_t, std::vector<Launch>> by_operation;
};

// It reads from its first use on, and is never destroyed, because the threads of streams outlive main().
LaunchOrder& launch_order() {
  static auto* order = new LaunchOrder;
  return *order;
}

}  // namespace

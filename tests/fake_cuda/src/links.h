// Faults that last: broken links between GPUs. README.md describes them, and control.py plants them.
//
// Each is an empty file in one folder, whose name holds its fields. So all processes see it, also those that start later.
#pragma once
#include <dirent.h>

#include <cstdio>
#include <optional>
#include <string>

#include "wire.h"

namespace {

// How a broken link affects one rank of a communicator that contains it. No rank's kernel completes.
struct Outage {
  int culprit;  // The rank at the faulty end.
  bool fails_builds;
  ncclResult_t error;  // What this rank is told. ncclSuccess is silence.
};

struct LastingFault {
  std::string shows;
  unsigned gpus, peers;  // A bit for each GPU. The links from the first to the second are broken.
  int pid;               // If not 0, only this process has the fault.

  bool breaks(const Shared::Rank& from, const Shared::Rank& to) const {
    return gpus >> from.device & 1 && peers >> to.device & 1 && (!pid || pid == from.pid);
  }

  // The rank that comes first in the ring after `rank` among those that it cannot reach, or -1.
  int neighbour(const Shared::Rank* ranks, int size, int rank) const {
    for (int step = 1; step < size; step++)
      if (int peer = (rank + step) % size; breaks(ranks[rank], ranks[peer])) return peer;
    return -1;
  }

  ncclResult_t error_at(int rank, int culprit, int neighbour) const {
    if (shows == "silence") return ncclSuccess;
    if (shows == "neighbour") return rank == neighbour ? ncclRemoteError : ncclSuccess;
    if (rank == culprit) return ncclSystemError;
    return shows == "everywhere" ? ncclRemoteError : ncclSuccess;
  }
};

// Nothing if all links among the ranks work. All of them must have arrived.
std::optional<Outage> find_outage(const Shared::Rank* ranks, int size, int rank) {
  DIR* folder = opendir((std::string(getenv("FAKE_NCCL_FOLDER")) + "/faults").c_str());
  if (!folder) return {};
  std::optional<Outage> found;
  while (dirent* file = readdir(folder)) {
    LastingFault fault;
    char shows[16];
    if (sscanf(file->d_name, "%15[a-z]-%u-%u-%d", shows, &fault.gpus, &fault.peers, &fault.pid) != 4) continue;
    fault.shows = shows;
    for (int culprit = 0; culprit < size; culprit++) {
      int neighbour = fault.neighbour(ranks, size, culprit);
      if (neighbour < 0) continue;
      Outage outage{culprit, fault.shows == "build", fault.error_at(rank, culprit, neighbour)};
      // Of several, a failed build comes before any kernel, and an error before any timeout.
      auto urgency = [](const Outage& one) { return 2 * one.fails_builds + (one.error != ncclSuccess); };
      if (!found || urgency(outage) > urgency(*found)) found = outage;
    }
  }
  closedir(folder);
  return found;
}

}  // namespace

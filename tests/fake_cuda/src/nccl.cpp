// libnccl on a CPU, with the rules of NCCL 2.30.7 (its src/init.cc and user guide). It is compiled against the real nccl.h.
//
// A call on a non-blocking communicator starts a job on a thread and returns ncclInProgress. Algorithms connect at their
// first use. A kernel waits for its peers until it is aborted, and then ends like a good one, with garbage as its result.
//
// With the setting "rocm" it acts as RCCL 2.27.7 (ROCm 7.1 and 7.2). The comments name the sources of each difference.
// RCCL 2.30.4 is the same with ncclCommRevoke exported (torch's c10d/nccl2/NcclApi.hpp): its init still blocks.
// RCCL 2.30.7 runs its jobs on threads, as NCCL does.
#include <fcntl.h>
#include <signal.h>
#include <sys/mman.h>

#include <chrono>
#include <fstream>
#include <map>
#include <memory>
#include <optional>
#include <random>
#include <set>
#include <thread>
#include <vector>

#include "costs.h"
#include "fake.h"
#include "links.h"
#include "order.h"
#include "wire.h"

// It is never deleted, so that a use after its abort is found and does not crash.
struct ncclComm {
  std::string path;
  int size, rank, device, ctas = 64;
  bool blocking = true;
  Shared* shared = nullptr;
  ncclComm* parent = nullptr;  // While it is shrunk from that one, whose abort ends it too.
  // A shrink links the parent to the child's abort flags, and only its success unlinks them (ncclCommInitChildComm and
  // ncclCommInitRankFunc in init.cc, of both libraries).
  std::atomic<ncclComm*> linked_child{nullptr};
  std::thread job;
  std::atomic<ncclResult_t> result{ncclSuccess}, proxy_result{ncclSuccess};
  std::atomic<bool> stop{false}, revoked{false}, aborted{false}, lost_peer{false};
  std::atomic<bool> is_cut{false};  // A kernel has met a broken link. Its connection stays dead even if the link returns.
  std::atomic<int> callers{0}, launched{0}, begun{0}, ended{0};
  std::atomic<long> megabytes{0};  // Of the device's memory.
  double premultiplier = 1;
  long collectives = 0, exchanges = 0;  // Launched so far. An exchange is a send to, and a receive from, every rank.
  bool has_pairs = false;               // After other sends or receives, the ranks' counts of exchanges may differ.

  bool stopped() const { return stop || (parent && parent->stop) || fake::sticky_error(device); }
};

namespace {

using fake::Clock;

// Where a test may plant a fault, which happens once. torch's own communicators are blocking, and are spared.
void fault_point(ncclComm* comm, const std::string& point, bool abortable) {
  if (comm->blocking) return;
  if (fake::get(point + ".skip")) return fake::add(point + ".skip", -1);
  fake::add(point + ".reached");
  auto planted = [&](const char* kind) {
    long value = fake::exchange(point + kind, 0);
    if (value) fprintf(stderr, "fake NCCL: planted at %s%s\n", point.c_str(), kind);
    return value;
  };
  if (long number = planted(".signal")) raise(number);
  if (long error = planted(".poison")) fake_poison(comm->device, error);
  auto end = Clock::now() + std::chrono::milliseconds(planted(".hang_ms"));
  if (planted(".error")) {
    comm->proxy_result = ncclSystemError;
    return;
  }
  while (Clock::now() < end && !fake::get("end_hangs") && !(abortable && comm->stopped())) usleep(2000);
}

// Like the faults above, broken links spare torch's own communicators.
std::optional<Outage> outage_of(ncclComm* comm) {
  if (comm->blocking) return {};
  return find_outage(comm->shared->ranks, comm->size, comm->rank);
}

struct Inside {
  ncclComm* comm;
  Inside(ncclComm* comm, const std::string& call) : comm(comm) {
    if (comm->callers++ && !comm->blocking) fake::violation(call + " while another thread is inside the communicator");
    if (comm->aborted && !comm->blocking) fake::violation(call + " after the abort");
    if (long us = fake::get("call_us")) usleep(us);
  }
  ~Inside() { comm->callers--; }
};

bool is_set(const char* name, const char* value) { return getenv(name) && !strcmp(getenv(name), value); }

bool is_dead(int pid) {
  std::string line;
  std::getline(std::ifstream("/proc/" + std::to_string(pid) + "/stat"), line);
  return line.empty() || line[line.rfind(')') + 2] == 'Z';
}

// Waits until `step` says yes; false if the communicator was stopped.
bool await(ncclComm* comm, const std::function<bool()>& step) {
  for (;;) {
    int seen = comm->shared->bell;
    if (comm->stopped()) return false;
    if (step()) return true;
    comm->shared->wait(seen);
    for (int peer = 0; peer < comm->size && fake::get("remote_errors"); peer++)
      if (int pid = comm->shared->ranks[peer].pid; pid && is_dead(pid)) comm->lost_peer = true;
  }
}

// Waits for something that is charged for; false if the communicator was stopped.
bool pay(ncclComm* comm, Clock::time_point end) {
  while (Clock::now() < end) {
    if (comm->stopped()) return false;
    std::this_thread::sleep_until(std::min(end, Clock::now() + std::chrono::milliseconds(10)));
  }
  return true;
}

// Like the real library's, it belongs to the process and is never cleared (ncclLastError in debug.cc).
std::atomic<const char*> last_error{""};

// Buffers come from the driver, which does not know what torch's allocator could give back (include/alloc.h).
bool take_memory(ncclComm* comm, long megabytes) {
  if (comm->blocking) return true;
  if (!fake::take_memory(comm->device, megabytes)) {
    fake::add("out_of_memory");
    last_error = "Cuda failure 2 'out of memory'";
    return false;
  }
  comm->megabytes += megabytes;
  return true;
}

void reap(ncclComm* comm) {
  if (comm->job.joinable()) comm->job.join();
}

ncclResult_t state(ncclComm* comm) {
  ncclResult_t result = comm->result;
  if (result == ncclSuccess) result = comm->proxy_result;
  if (result == ncclSuccess) reap(comm);
  return result;
}

ncclResult_t ensure_ready(ncclComm* comm) {
  if (comm->aborted) return ncclInvalidArgument;
  if (auto result = state(comm); result != ncclInProgress) return result;
  fake::violation("a call while the one before is in progress");
  return ncclInvalidArgument;
}

// RCCL runs a job on the caller's thread even for a non-blocking communicator: ncclGroupEndInternal (group.cc) tests a queue
// that it has just emptied. ROCm/rocm-systems#10796 fixes this. Only point-to-point connections still get a thread.
// No job is linked to the communicator, so an abort waits for nothing and frees it (ncclCommAbort_impl in init.cc).
ncclResult_t start(ncclComm* comm, std::function<ncclResult_t()> job, bool has_thread_in_rccl = false) {
  if (comm->blocking) return job();
  if (fake::get("rocm") && fake::get("rccl_version") < 23007 && !has_thread_in_rccl) {
    fake::add("blocked_calls");
    comm->result = job();
    if (comm->aborted) fake::violation("use after free: a communicator was aborted while a call was blocked in it");
    fake::add("blocked_calls", -1);
    return comm->result;
  }
  comm->result = ncclInProgress;
  comm->job = std::thread([=] {
    cudaSetDevice(comm->device);
    comm->result = job();
  });
  return ncclInProgress;
}

ncclComm* make(const std::string& path, int size, int rank, const ncclConfig_t* given) {
  ncclConfig_t config = NCCL_CONFIG_INITIALIZER;
  unsigned magic = config.magic;
  if (given) memcpy(&config, given, std::min(given->size, sizeof config));
  if (config.magic != magic || config.minCTAs > config.maxCTAs || rank < 0 || rank >= size || size > kMaxRanks) return nullptr;
  launch_order();
  auto* comm = new ncclComm{path, size, rank};
  cudaGetDevice(&comm->device);
  comm->blocking = config.blocking != 0 || is_set("NCCL_COMM_BLOCKING", "1");
  // RCCL clamps the channels to maxCTAs and then expands them again (ncclTopoPostset in graph/connect.cc).
  if (config.maxCTAs > 0 && !fake::get("rocm")) comm->ctas = config.maxCTAs;
  int file = open((std::string(getenv("FAKE_NCCL_FOLDER")) + "/" + path).c_str(), O_RDWR | O_CREAT, 0600);
  if (file < 0 || ftruncate(file, sizeof(Shared))) return nullptr;
  comm->shared = static_cast<Shared*>(mmap(nullptr, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0));
  close(file);
  if (!comm->blocking) fake::add("communicators");
  return comm;
}

ncclResult_t meet(ncclComm* comm, const char* point) {
  fault_point(comm, "build", true);
  fault_point(comm, point, true);
  if (comm->proxy_result || comm->stopped()) return ncclSystemError;
  auto* ranks = comm->shared->ranks;
  ranks[comm->rank].device = fake::physical_device(comm->device);
  const char* host = getenv("NCCL_HOSTID");  // It replaces the host's name and boot id (getHostHash in misc/utils.cc).
  ranks[comm->rank].host = std::hash<std::string>()(host ? host : "");
  ranks[comm->rank].pid = getpid();
  comm->shared->ring();
  // The bootstrap has no timeout (socketTryAccept in misc/socket.cc), so only an abort ends the wait for a dead peer.
  auto complete = [&] { return std::all_of(ranks, ranks + comm->size, [](auto& one) { return one.pid != 0; }); };
  if (!await(comm, [&] { return complete() || fake::get("fail_builds"); }) || !complete()) return ncclInternalError;
  if (auto outage = outage_of(comm); outage && outage->fails_builds) {
    if (outage->error) return outage->error;
    // The others notice only when the culprit closes its sockets.
    await(comm, [&] { return ranks[outage->culprit].freed || fake::get("fail_builds"); });
    return ncclRemoteError;
  }
  fake::add(comm->blocking ? "trainer_builds" : "builds");
  if (!comm->blocking && !pay(comm, Clock::now() + std::chrono::milliseconds(fake::get("build_ms")))) return ncclInternalError;
  if (!take_memory(comm, fake::get("communicator_mb"))) return ncclUnhandledCudaError;
  // "Duplicate GPU detected" compares the host and the bus id (initTransportsRank in init.cc).
  auto shares_device = [&](auto& one) { return one.host == ranks[comm->rank].host && one.device == ranks[comm->rank].device; };
  return std::count_if(ranks, ranks + comm->size, shares_device) > 1 ? ncclInvalidUsage : ncclSuccess;
}

// --- kernels ---

struct Transfer {
  bool sends;
  int peer;
  char* bytes;
  size_t count;
  size_t label = 0;  // It goes first, so that calls that do not match are found.
  size_t moved = 0, their_label = 0;
};

struct Kernel {
  cudaStream_t stream;
  unsigned algorithms = 0;
  std::vector<Transfer> transfers;
  std::vector<std::function<void()>> folds;
  std::map<int, size_t> traffic;  // The bytes that the real library would send to each peer.
};

enum Kind { kAllReduce, kAllGather, kReduceScatter, kBroadcast, kReduce, kPointToPoint };

thread_local int group_depth = 0;
thread_local std::map<ncclComm*, Kernel> group;

// Moves what can be moved; true when the transfer is complete.
bool advance(ncclComm* comm, Transfer& one, bool& moved) {
  auto& pipes = comm->shared->pipes;
  constexpr size_t head = sizeof one.label;
  while (one.moved < head + one.count) {
    bool label = one.moved < head;
    char* place = label ? (char*)(one.sends ? &one.label : &one.their_label) + one.moved : one.bytes + one.moved - head;
    size_t left = head + (label ? 0 : one.count) - one.moved;
    size_t count = one.sends ? pipes[comm->rank][one.peer].write(place, left) : pipes[one.peer][comm->rank].read(place, left);
    if (!count) return false;
    moved = true;
    one.moved += count;
    if (one.moved == head && !one.sends && one.label != one.their_label) fake::violation("ranks have posted different operations");
  }
  return true;
}

// A model of NCCL's issue 863: a kernel that waits reads the buffers of its peers, also those that were freed.
void read_peers(ncclComm* comm) {
  // Whether RCCL faults in the same way is unknown.
  if (comm->blocking || fake::get("rocm") || (!is_set("NCCL_CUMEM_ENABLE", "0") && is_set("NCCL_NVLS_ENABLE", "0"))) return;
  for (int peer = 0; peer < comm->size; peer++)
    if (comm->shared->ranks[peer].freed && !comm->stop) fake_poison(comm->device, cudaErrorIllegalAddress);
}

// Counts a kernel's traffic by link, and returns when the links will have carried it.
Clock::time_point book_links(ncclComm* comm, const Kernel& kernel) {
  Clock::time_point end;
  auto* ranks = comm->shared->ranks;
  long per_node = std::max(1L, fake::get("gpus_per_node"));
  for (auto [peer, bytes] : kernel.traffic) {
    if (peer == comm->rank) continue;
    std::string link = ranks[peer].device / per_node == ranks[comm->rank].device / per_node ? "nvlink" : "network";
    fake::add(link + "_bytes", bytes);
    fake::add("bytes_to_gpu." + std::to_string(ranks[peer].device), bytes);
    end = std::max(end, fake::book(link, bytes));
  }
  return end;
}

// Describes the launch of a kernel for the check of the order. Nothing if only some ranks may take part in it.
std::optional<Launch> count_launch(ncclComm* comm, const Kernel& kernel) {
  bool point_to_point = kernel.algorithms >> 2 * kPointToPoint;
  std::set<std::pair<bool, int>> ways;
  for (auto& one : kernel.transfers) ways.emplace(one.sends, one.peer);
  comm->has_pairs |= point_to_point && int(ways.size()) < 2 * comm->size;
  if (point_to_point && comm->has_pairs) return {};
  long number = point_to_point ? -++comm->exchanges : ++comm->collectives;
  return Launch{std::hash<std::string>()(comm->path + " " + std::to_string(number)), long(getpid()) << 8 | comm->device,
                Clock::now().time_since_epoch().count(), kernel.transfers[0].label >> 8};
}

void run(ncclComm* comm, Kernel kernel, int turn, std::optional<Launch> launch) {
  comm->begun++;
  await(comm, [&] { return comm->ended >= turn; });  // Kernels of one communicator keep their order across streams.
  bool resident = await(comm, [&] { return fake::take_multiprocessors(comm->device, comm->ctas); });
  fake::add("kernels_running");
  if (fake::get("kernels_running") > 1) fake::add("concurrent_kernels");
  fault_point(comm, "kernel", true);
  fault_point(comm, "deaf_kernel", false);
  bool good = resident && await(comm, [&] {
    auto outage = outage_of(comm);
    if (outage && !comm->is_cut.exchange(true)) fake::add("communicators_cut");
    if (outage && outage->error) comm->proxy_result = outage->error;
    if (comm->proxy_result && fake::get("errors_end_kernels")) return true;
    if (comm->revoked) return false;  // Its proxy has stopped, so nothing arrives.
    if (comm->is_cut) return false;
    bool blocked[2][kMaxRanks] = {}, complete = !comm->proxy_result, moved = false;
    for (auto& one : kernel.transfers) {
      bool& behind = blocked[one.sends][one.peer];
      behind = behind || comm->proxy_result || !advance(comm, one, moved);
      complete = complete && !behind;
    }
    if (moved) comm->shared->ring();
    if (!complete) read_peers(comm);
    return complete;
  });
  good = good && pay(comm, book_links(comm, kernel));
  for (auto& one : kernel.transfers)
    if (!one.sends && (!good || one.moved < sizeof one.label + one.count)) memset(one.bytes, 0x4b + comm->rank, one.count);
  if (good && launch && !fake::get("any_launch_order")) launch_order().add(*launch);
  for (auto& finish : kernel.folds) finish();
  if (resident) fake::take_multiprocessors(comm->device, -comm->ctas);
  fake::add("kernels_running", -1);
  comm->ended++;
  comm->shared->ring();
}

bool connect(ncclComm* comm, const Kernel& kernel) {
  auto* ranks = comm->shared->ranks;
  auto connected = [&](bool theirs) {
    return std::all_of(kernel.transfers.begin(), kernel.transfers.end(), [&](auto& one) {
      return !(kernel.algorithms & ~(theirs ? ranks[one.peer].connected[comm->rank] : ranks[comm->rank].connected[one.peer]));
    });
  };
  if (connected(false)) return true;
  // Collectives connect lazily only with cuMem and NCCL_RUNTIME_CONNECT (initTransportsRank in init.cc). RCCL has no cuMem
  // by default, so its init connects them.
  bool lazy = !fake::get("rocm") || (is_set("NCCL_CUMEM_ENABLE", "1") && !is_set("NCCL_RUNTIME_CONNECT", "0"));
  if (!lazy && !(kernel.algorithms >> 2 * kPointToPoint)) return true;
  fault_point(comm, "connect", true);
  if (comm->proxy_result || comm->stopped()) return false;
  std::set<int> new_peers;
  for (auto& one : kernel.transfers)
    if (one.peer != comm->rank && kernel.algorithms & ~ranks[comm->rank].connected[one.peer]) new_peers.insert(one.peer);
  if (!take_memory(comm, new_peers.size() * fake::get("connection_mb"))) return false;
  for (auto& one : kernel.transfers) ranks[comm->rank].connected[one.peer] |= kernel.algorithms;
  comm->shared->ring();
  return await(comm, [&] { return connected(true); });
}

// One call of the API: it adds its transfers to the kernel of the group that it stands in, or is a group of its own.
struct Call {
  ncclComm* comm;
  Kind kind;
  size_t count;
  ncclDataType_t type;
  Kernel& kernel;
  size_t bytes = count * width(type);

  Call(ncclComm* comm, cudaStream_t stream, Kind kind, size_t count, ncclDataType_t type)
      : comm(comm), kind(kind), count(count), type(type), kernel(group[comm]) {
    group_depth++;
    kernel.stream = stream;
    kernel.algorithms |= 1 << (2 * kind + (kind != kPointToPoint && bytes >= 64 << 10));
  }

  void move(bool sends, int peer, const void* memory, int row = 0) {
    kernel.transfers.push_back({sends, peer, (char*)memory + row * bytes, bytes, count << 8 | type << 4 | kind});
  }

  void with_all(bool sends, const void* memory, bool in_rows) {
    for (int peer = 0; peer < comm->size; peer++) move(sends, peer, memory, in_rows ? peer : 0);
  }

  // The fake sends everything to everyone, but counts what a ring would send to the next rank: the factors of "bus
  // bandwidth" in nccl-tests' doc/PERFORMANCE.md.
  void count_ring(size_t sent) { kernel.traffic[(comm->rank + 1) % comm->size] += sent; }

  void reduce_into(void* target, ncclRedOp_t op) {
    std::shared_ptr<char[]> rows(new char[comm->size * bytes]);
    with_all(false, rows.get(), true);
    double factor = op == ncclAvg ? 1.0 / comm->size : op >= ncclNumOps ? comm->premultiplier : 1;
    bool reversed = comm->blocking && fake::get("trainer_sums_reversed");
    kernel.folds.push_back(
        [=, size = comm->size, count = count, type = type] { fold(target, rows.get(), size, count, type, op, factor, reversed); });
  }

  ncclResult_t end() {
    bool valid = width(type);
    for (auto& one : kernel.transfers) valid = valid && one.peer >= 0 && one.peer < comm->size;
    if (!valid) group.erase(comm);
    auto result = ncclGroupEnd();
    return valid ? result : ncclInvalidArgument;
  }
};

void stop_kernels(ncclComm* comm) {
  // setCommAbortFlags (init.cc) writes to the linked child's flags, which commFree has freed if the child was aborted first.
  if (ncclComm* child = comm->linked_child; child && child->aborted)
    fake::violation("use after free: a parent was aborted after the child of its failed shrink");
  comm->stop = true;
  comm->shared->ring();
  reap(comm);
}

void wait_for_kernels(ncclComm* comm) {
  while (comm->ended < comm->launched) usleep(200);
}

}  // namespace

// --- collectives ---

ncclResult_t ncclGroupStart() {
  group_depth++;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  if (!group_depth) return ncclInvalidUsage;
  ncclResult_t result = ncclSuccess;
  for (group_depth--; !group_depth && !group.empty(); group.erase(group.begin())) {
    ncclComm* comm = group.begin()->first;
    Inside inside(comm, "a collective");
    fault_point(comm, "call", true);
    if ((result = comm->revoked ? ncclInvalidUsage : ensure_ready(comm))) continue;
    bool point_to_point = group.begin()->second.algorithms >> 2 * kPointToPoint;
    result = start(comm, [comm, kernel = std::move(group.begin()->second)] {
      if (!connect(comm, kernel)) return ncclSystemError;
      int priority;
      cudaStreamGetPriority(kernel.stream, &priority);
      if (!comm->blocking) fake::exchange("priority", priority);
      auto launch = count_launch(comm, kernel);
      fake::launch(kernel.stream, [=, turn = comm->launched++] { run(comm, kernel, turn, launch); });
      fault_point(comm, "launch", true);
      return ncclSuccess;
    }, point_to_point);
  }
  return result;
}

ncclResult_t ncclAllReduce(const void* in, void* out, size_t count, ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm,
                           cudaStream_t stream) {
  Call call(comm, stream, kAllReduce, count, type);
  call.count_ring(2 * call.bytes * (comm->size - 1) / comm->size);
  call.with_all(true, in, false);
  call.reduce_into(out, op);
  return call.end();
}

ncclResult_t ncclReduceScatter(const void* in, void* out, size_t count, ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm,
                               cudaStream_t stream) {
  Call call(comm, stream, kReduceScatter, count, type);
  call.count_ring(call.bytes * (comm->size - 1));
  call.with_all(true, in, true);
  call.reduce_into(out, op);
  return call.end();
}

ncclResult_t ncclReduce(const void* in, void* out, size_t count, ncclDataType_t type, ncclRedOp_t op, int root, ncclComm_t comm,
                        cudaStream_t stream) {
  Call call(comm, stream, kReduce, count, type);
  if (comm->rank != root) call.count_ring(call.bytes);
  call.move(true, root, in);
  if (comm->rank == root) call.reduce_into(out, op);
  return call.end();
}

ncclResult_t ncclAllGather(const void* in, void* out, size_t count, ncclDataType_t type, ncclComm_t comm, cudaStream_t stream) {
  Call call(comm, stream, kAllGather, count, type);
  call.count_ring(call.bytes * (comm->size - 1));
  call.with_all(true, in, false);
  call.with_all(false, out, true);
  return call.end();
}

ncclResult_t ncclAlltoAll(const void* in, void* out, size_t count, ncclDataType_t type, ncclComm_t comm, cudaStream_t stream) {
  Call call(comm, stream, kPointToPoint, count, type);
  for (int peer = 0; peer < comm->size; peer++) call.kernel.traffic[peer] += call.bytes;
  call.with_all(true, in, true);
  call.with_all(false, out, true);
  return call.end();
}

ncclResult_t ncclBroadcast(const void* in, void* out, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                           cudaStream_t stream) {
  Call call(comm, stream, kBroadcast, count, type);
  if ((comm->rank + 1) % comm->size != root) call.count_ring(call.bytes);
  if (comm->rank == root) call.with_all(true, in, false);
  call.move(false, root, out);
  return call.end();
}

ncclResult_t ncclBcast(void* memory, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(memory, memory, count, type, root, comm, stream);
}

ncclResult_t ncclSend(const void* in, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  Call call(comm, stream, kPointToPoint, count, type);
  call.kernel.traffic[peer] += call.bytes;
  call.move(true, peer, in);
  return call.end();
}

ncclResult_t ncclRecv(void* out, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  Call call(comm, stream, kPointToPoint, count, type);
  call.move(false, peer, out);
  return call.end();
}

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* scalar, ncclDataType_t type, ncclScalarResidence_t, ncclComm_t comm) {
  with_type(type, [&](auto zero) { comm->premultiplier = *static_cast<decltype(zero)*>(scalar); });
  *op = ncclNumOps;
  return ncclSuccess;
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }

// --- communicators ---

const char* ncclGetErrorString(ncclResult_t result) { return result == ncclRemoteError ? "remote process exited" : "error of the fake"; }
const char* ncclGetLastError(ncclComm_t) { return last_error; }
ncclResult_t ncclGetVersion(int* version) { return *version = fake::get("rocm") ? fake::get("rccl_version") : NCCL_VERSION_CODE, ncclSuccess; }
ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) { return *size = comm->size, ncclSuccess; }
ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) { return *rank = comm->rank, ncclSuccess; }

// Zeros come before the name, because a real id has some, and a binding may cut it there.
constexpr int kNameOffset = 40;

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  snprintf(id->internal + kNameOffset, 64, "%d-%u", getpid(), std::random_device()());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* out, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  auto* comm = make(id.internal + kNameOffset, size, rank, config);
  if (!comm) return ncclInvalidArgument;
  fault_point(comm, "init_call", false);
  return start(*out = comm, [comm] { return meet(comm, "init"); });
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* result) {
  if (!comm) return ncclInvalidArgument;
  Inside inside(comm, "ncclCommGetAsyncError");
  // The real error may also precede the last call's "success". Tests plant that order with "launch.error".
  if (comm->lost_peer && !comm->job.joinable()) comm->proxy_result = ncclRemoteError;
  *result = state(comm);
  return ncclSuccess;
}

ncclResult_t ncclCommRevoke(ncclComm_t comm, int flags) {
  if (!comm) return ncclSuccess;
  Inside inside(comm, "ncclCommRevoke");
  if (flags || comm->revoked.exchange(true)) return ncclInvalidArgument;
  if (comm->job.joinable()) fake::violation("a revoke before the last job was reaped leaves a dangling pointer");
  stop_kernels(comm);
  return start(comm, [comm] {
    fault_point(comm, "revoke", false);
    // RCCL waits only for its own streams before it clears the abort flag (commRevokeAsync in init.cc). Queued kernels are
    // probably covered all the same, because the proxy's hipFree waits for the whole device. The setting assumes they are not.
    if (!fake::get("revoke_misses_queued")) wait_for_kernels(comm);
    while (comm->ended < comm->begun) usleep(200);
    if (is_set("NCCL_CUMEM_ENABLE", "0")) comm->shared->ranks[comm->rank].freed = true;  // The proxy frees its buffers.
    comm->stop = comm->aborted.load();
    return ncclSuccess;
  });
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  Inside inside(comm, "ncclCommAbort");
  comm->aborted = true;
  fault_point(comm, "abort", false);
  stop_kernels(comm);
  wait_for_kernels(comm);
  fault_point(comm, "free", false);
  if (!comm->blocking) fake::drain_device();
  fake::take_memory(comm->device, -comm->megabytes.exchange(0));
  comm->shared->ranks[comm->rank].freed = true;
  comm->shared->ring();
  if (!comm->blocking) fake::add("communicators", -1);
  return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) { return wait_for_kernels(comm), ncclSuccess; }
ncclResult_t ncclCommDestroy(ncclComm_t comm) { return wait_for_kernels(comm), ncclCommAbort(comm); }

// The job is the parent's, and it writes the new handle when it ends, also when it fails.
ncclResult_t ncclCommShrink(ncclComm_t comm, int* excluded, int count, ncclComm_t* out, ncclConfig_t* config, int) {
  if (!comm || count < 1 || std::count(excluded, excluded + count, comm->rank)) return ncclInvalidArgument;
  Inside inside(comm, "ncclCommShrink");
  if (auto result = ensure_ready(comm)) return result;
  int rank = comm->rank - std::count_if(excluded, excluded + count, [&](int one) { return one < comm->rank; });
  auto* child = make(std::to_string(std::hash<std::string>()(comm->path)), comm->size - count, rank, config);
  child->parent = comm;
  comm->linked_child = child;
  *out = nullptr;
  return start(comm, [=] {
    auto result = meet(child, "shrink");
    if (result == ncclSuccess) comm->linked_child = child->parent = nullptr;
    *out = child;
    return result;
  });
}

// Only torch's own communicators are split, so this always blocks.
ncclResult_t ncclCommSplit(ncclComm_t comm, int color, int key, ncclComm_t* out, ncclConfig_t* config) {
  auto* ranks = comm->shared->ranks;
  int number = ranks[comm->rank].split_count, size = 0, rank = 0;
  ranks[comm->rank].color_and_key[number % 2][0] = color;
  ranks[comm->rank].color_and_key[number % 2][1] = key;
  ranks[comm->rank].split_count++;
  comm->shared->ring();
  if (!await(comm, [&] { return std::all_of(ranks, ranks + comm->size, [&](auto& one) { return one.split_count > number; }); }))
    return ncclInternalError;
  *out = nullptr;
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  for (int peer = 0; peer < comm->size; peer++) {
    auto [their_color, their_key] = ranks[peer].color_and_key[number % 2];
    size += their_color == color;
    rank += their_color == color && std::pair(their_key, peer) < std::pair(key, comm->rank);
  }
  *out = make(comm->path + "." + std::to_string(number) + "." + std::to_string(color), size, rank, config);
  return *out ? meet(*out, "split") : ncclInvalidArgument;
}

ncclResult_t ncclCommGetUniqueId(ncclComm_t comm, ncclUniqueId* id) {
  if (!comm) return ncclInvalidArgument;
  Inside inside(comm, "ncclCommGetUniqueId");
  *id = {};
  snprintf(id->internal + kNameOffset, 64, "%zu", std::hash<std::string>()(comm->path + "+"));
  return ensure_ready(comm);
}

// The job is the new communicator's, and it uses the parent's sockets until it ends.
ncclResult_t ncclCommGrow(ncclComm_t comm, int size, const ncclUniqueId* id, int rank, ncclComm_t* out, ncclConfig_t* config) {
  if (comm ? rank != -1 || size <= comm->size : rank < 0 || !id) return ncclInvalidArgument;
  ncclUniqueId own;
  if (auto result = comm ? ncclCommGetUniqueId(comm, &own) : ncclSuccess) return result;
  if (comm && comm->revoked) fake::violation("NCCL does not promise that a revoked communicator can grow");
  auto* child = make((comm ? &own : id)->internal + kNameOffset, size, comm ? comm->rank : rank, config);
  if (!child) return ncclInvalidArgument;
  return start(*out = child, [=] {
    auto result = meet(child, "grow");
    if (comm && comm->aborted) fake::violation("a parent was aborted while its child grew");
    return result;
  });
}

// NCCL, for LD_PRELOAD. The sources are pages of NCCL's user guide (docs/userguide/source) and files of its source.
#include <algorithm>
#include <array>
#include <numeric>
#include <utility>

#include "communicator.h"

namespace {

using Call = std::function<void()>;

struct Process {
  std::mutex mutex;
  std::vector<ncclComm *> communicators;
  std::atomic<bool> dies_in_init{false};
} &process = *new Process;

thread_local int group_depth;
thread_local std::map<ncclComm *, std::deque<Call>> grouped;

template <typename T>
Bytes bytes_of(const T &value) {
  return Bytes(reinterpret_cast<const char *>(&value), sizeof value);
}

template <typename T>
T value_of(const Bytes &data) {
  T value;
  memcpy(&value, data.data(), sizeof value);
  return value;
}

// A communicator "should no longer be accessed" after its end (usage/communicators.rst). NCCL has freed it by then.
void check_alive(ncclComm *comm) {
  if (!comm->is_destroyed) return;
  fputs("stand-in for NCCL: a communicator is used after its end\n", stderr);
  abort();
}

ncclResult_t state_of(ncclComm *comm) {
  if (ncclResult_t error = comm->error) return error;
  return comm->calls ? ncclInProgress : ncclSuccess;
}

// Run a call that may wait for other ranks. For a non-blocking communicator it returns ncclInProgress, and the caller
// polls ncclCommGetAsyncError (api/comms.rst).
ncclResult_t run(ncclComm *comm, Call call) {
  comm->calls++;
  auto counted = [=] {
    call();
    comm->calls--;
  };
  if (!comm->is_blocking) {
    std::thread(counted).detach();
    return ncclInProgress;
  }
  counted();
  return comm->is_aborted ? ncclInternalError : comm->error.load();
}

bool is_set(const char *variable) { return getenv(variable) && atoi(getenv(variable)); }

// NCCL_HOSTID takes the place of the host's name (getHostHash in misc/utils.cc).
long long host_hash() {
  const char *given = getenv("NCCL_HOSTID");
  if (given && !setting(WHOLE_HOST, "ignores_hostid", 0)) return std::hash<std::string>{}(given);
  return setting(WHOLE_HOST, "serial", 0);
}

// With ACS or an IOMMU, transfers between the GPUs of a host can hang (troubleshooting.rst). NCCL_P2P_DISABLE avoids
// them (env.rst).
bool has_broken_path(ncclComm *comm) {
  auto is_here = [](const Peer &peer) { return peer.host == host_hash(); };
  bool uses_p2p = !is_set("NCCL_P2P_DISABLE") && std::count_if(comm->peers.begin(), comm->peers.end(), is_here) > 1;
  return uses_p2p && setting(WHOLE_HOST, "p2p_hangs", 0);
}

// The prefix is that of debug.cc.
void log(const std::string &line) {
  const char *level = getenv("NCCL_DEBUG"), *path = getenv("NCCL_DEBUG_FILE");
  if (level && path && !strcmp(level, "INFO")) std::ofstream(path, std::ios::app) << "host:1:1 [0] NCCL " << line << "\n";
}

bool has_value(const char *variable, const char *value) { return getenv(variable) && !strcmp(getenv(variable), value); }

// Only NCCL's own transport reads NCCL_IB_DISABLE (transport/net_ib/init.cc), and a plug-in does not. NCCL_NET chooses
// among all networks (init.cc).
bool uses_ib() {
  bool is_disabled = is_set("NCCL_IB_DISABLE") && !setting(WHOLE_HOST, "ib_plugin", 0);
  return setting(WHOLE_HOST, "infiniband", 0) && !is_disabled && !has_value("NCCL_NET", "Socket");
}

// Log the connection to another host as sendSetup in transport/net.cc does, and return whether it works. The cause of a
// failure is the first warning.
bool connect_hosts(ncclComm *comm) {
  auto is_away = [](const Peer &peer) { return peer.host != host_hash(); };
  if (std::none_of(comm->peers.begin(), comm->peers.end(), is_away)) return true;
  bool is_direct = uses_ib() && !has_value("NCCL_NET_GDR_LEVEL", "0");
  log(std::string("INFO Channel 00/0 : 0[0] -> 1[0] [send] via NET/") + (uses_ib() ? "IB/0" : "Socket/0") +
      (is_direct ? "/GDRDMA" : ""));
  bool fails = (uses_ib() && setting(WHOLE_HOST, "ib_fails", 0)) || (is_direct && setting(WHOLE_HOST, "gdr_fails", 0));
  if (!fails) return true;
  log("WARN Call to ibv_modify_qp failed with 110 Connection timed out");
  log("WARN socketProgress: Connection closed by remote peer");
  return false;
}

// NCCL loads its kernels before it logs the start of a communicator (ncclCommInitRankFunc in init.cc). The first start
// on a host may take much longer.
void load_kernels() {
  char path[PATH_BYTES];
  host_path(path, WHOLE_HOST, "is_warm");
  bool is_cold = access(path, F_OK);
  std::ofstream{path};
  sleep(setting(WHOLE_HOST, "start_s", 0) + (is_cold ? setting(WHOLE_HOST, "cold_s", 0) : 0));
}

// Issue the kernels of these operations. The first collective connects the ranks on the host, and waits for all of them
// (NCCL_RUNTIME_CONNECT in env.rst).
ncclResult_t launch(ncclComm *comm, std::deque<Call> operations) {
  auto issue = [=] {
    for (auto &operation : operations) operation();
  };
  if (comm->is_connected || !comm->has_collectives) {
    issue();
    return ncclSuccess;
  }
  comm->is_connected = true;
  return run(comm, [=] {
    while (has_broken_path(comm) && !comm->is_aborted) usleep(10000);
    while (setting(WHOLE_HOST, "connect_hangs", 0) && !comm->is_aborted) usleep(10000);
    if (!connect_hosts(comm)) comm->error = ncclSystemError;
    else if (!comm->exchange(-2, "", true).empty()) issue();
  });
}

// In a group, operations are issued by ncclGroupEnd, and they progress together (usage/groups.rst). The stand-in runs
// one after the other, so `goes_first` puts sends before the receives that wait for those of other ranks.
//
// A kernel waits for the one before it of its communicator, in any stream (ncclLaunchPrepare in enqueue.cc).
ncclResult_t enqueue(ncclComm *comm, cudaStream_t handle, Call kernel, bool goes_first = false) {
  check_alive(comm);
  if (ncclResult_t state = state_of(comm))  // ncclCommEnsureReady in init.cc
    return state == ncclInProgress ? ncclInvalidArgument : state;
  Call operation = [=] {
    comm->kernels++;
    long ticket = stream_of(handle).issue([=, before = comm->last_kernel] {
      if (before.first) before.first->wait(before.second);
      if (!comm->is_aborted) kernel();
      comm->kernels--;
    });
    comm->last_kernel = {&stream_of(handle), ticket};
  };
  if (!group_depth) return launch(comm, {operation});
  goes_first ? grouped[comm].push_front(operation) : grouped[comm].push_back(operation);
  return ncclSuccess;
}

// An aborted kernel ends without an error of CUDA, and "nothing can be assumed about the completion or correctness" of
// its operation (api/comms.rst). The stand-in leaves the output as it was.
ncclResult_t collective(ncclComm *comm, cudaStream_t handle, const void *input, size_t size,
                        std::function<void(const std::vector<Bytes> &)> finish) {
  comm->has_collectives = true;
  return enqueue(comm, handle, [=] {
    auto all = comm->exchange(comm->exchanges++, Bytes(static_cast<const char *>(input), size), false);
    if (!all.empty()) finish(all);
  });
}

size_t width(ncclDataType_t type) {
  switch (type) {
    case ncclInt64: case ncclUint64: case ncclFloat64: return 8;
    case ncclInt32: case ncclUint32: case ncclFloat32: return 4;
    case ncclFloat16: case ncclBfloat16: return 2;
    default: return 1;
  }
}

// The upper half of a float, rounded to the nearest even one.
struct Bfloat16 {
  uint16_t bits;
  Bfloat16(float value) {
    auto whole = value_of<uint32_t>(bytes_of(value));
    bits = value == value ? (whole + 0x7FFF + (whole >> 16) % 2) >> 16 : 0x7FFF;
  }
  operator float() const { return value_of<float>(bytes_of(uint32_t{bits} << 16)); }
};

template <typename T>
Bytes reduce_as(const std::vector<Bytes> &all, ncclRedOp_t op) {
  Bytes result = all[0];
  T *into = reinterpret_cast<T *>(result.data());
  for (size_t at = 0; at < result.size() / sizeof(T); at++) {
    for (size_t rank = 1; rank < all.size(); rank++) {
      T a = into[at], b = reinterpret_cast<const T *>(all[rank].data())[at];
      into[at] = op == ncclMax ? std::max(a, b) : op == ncclMin ? std::min(a, b) : T(op == ncclProd ? a * b : a + b);
    }
    if (op == ncclAvg) into[at] = into[at] / T(all.size());
  }
  return result;
}

Bytes reduce(const std::vector<Bytes> &all, ncclDataType_t type, ncclRedOp_t op) {
  switch (type) {
    case ncclInt8: return reduce_as<int8_t>(all, op);
    case ncclUint8: return reduce_as<uint8_t>(all, op);
    case ncclInt32: return reduce_as<int32_t>(all, op);
    case ncclInt64: return reduce_as<int64_t>(all, op);
    case ncclFloat16: return reduce_as<_Float16>(all, op);
    case ncclBfloat16: return reduce_as<Bfloat16>(all, op);
    case ncclFloat32: return reduce_as<float>(all, op);
    case ncclFloat64: return reduce_as<double>(all, op);
    default: fputs("stand-in for NCCL: it cannot reduce this type\n", stderr), abort();
  }
}

void store(void *output, const Bytes &data) { memcpy(output, data.data(), data.size()); }

// The variable overrides the configuration, and the default is blocking (NCCL_COMM_BLOCKING in env.rst).
ncclComm *create(const ncclConfig_t *config, bool is_blocking) {
  auto *comm = new ncclComm;
  if (config && config->blocking != NCCL_CONFIG_UNDEF_INT) is_blocking = config->blocking;
  const char *variable = getenv("NCCL_COMM_BLOCKING");
  comm->is_blocking = variable ? atoi(variable) : is_blocking;
  std::lock_guard lock(process.mutex);
  process.communicators.push_back(comm);
  return comm;
}

// The initialisation "implicitly synchronizes with other ranks" (api/comms.rst), and has no time limit. Two ranks on
// one GPU are invalid usage (init.cc).
void meet(ncclComm *comm, int gpu) {
  if (process.dies_in_init) raise(SIGKILL);
  load_kernels();
  log(std::string("INFO Using network ") + (uses_ib() ? "IB" : "Socket"));
  mkdir(comm->folder.c_str(), 0700);
  Peer me{getpid(), host_hash(), gpu};
  std::vector<Peer> peers;
  for (auto &data : comm->exchange(-3, bytes_of(me), true)) peers.push_back(value_of<Peer>(data));
  for (auto &peer : peers)
    if (peer.pid != me.pid && peer.host == me.host && peer.gpu == me.gpu) comm->error = ncclInvalidUsage;
  comm->peers = peers;
  log("INFO ncclCommInitRankConfig comm 0x1 rank 0 - Init COMPLETE");
}

void wait_until_idle(ncclComm *comm) {
  while (comm->calls || comm->kernels) usleep(500);
}

}  // namespace

extern "C" {

// ---------------------------------------------------------------------------------------------- faults

// All communicators that exist now fail. Later ones work.
void stand_in_network_error() {
  std::lock_guard lock(process.mutex);
  for (auto *comm : process.communicators) comm->error = ncclRemoteError;
}

void stand_in_die_in_init() { process.dies_in_init = true; }

int stand_in_communicators(bool only_blocking) {
  std::lock_guard lock(process.mutex);
  return std::count_if(process.communicators.begin(), process.communicators.end(),
                       [=](auto *comm) { return !comm->is_destroyed && (comm->is_blocking || !only_blocking); });
}

// ---------------------------------------------------------------------------------------------- communicators

ncclResult_t ncclGetUniqueId(ncclUniqueId *id) {
  static std::atomic<int> count;
  *id = {};
  snprintf(id->internal, sizeof id->internal, "%d-%d", getpid(), count++);
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t *out, int size, ncclUniqueId id, int rank, ncclConfig_t *config) {
  ncclComm *comm = *out = create(config, true);
  comm->folder = std::string(getenv("STAND_IN_FABRIC")) + "/" + id.internal;
  comm->size = size;
  comm->rank = rank;
  return run(comm, [=, gpu = current_gpu()] { meet(comm, gpu); });
}

ncclResult_t ncclCommInitRank(ncclComm_t *out, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(out, size, id, rank, nullptr);
}

// Ranks of one colour form a communicator, in the order of their keys and then of their ranks (api/comms.rst). The
// parent is in progress meanwhile, and `out` is set at the end (ncclCommInitChildComm in init.cc).
ncclResult_t ncclCommSplit(ncclComm_t parent, int colour, int key, ncclComm_t *out, ncclConfig_t *config) {
  check_alive(parent);
  *out = nullptr;
  ncclComm *comm = colour == NCCL_SPLIT_NOCOLOR ? nullptr : create(config, parent->is_blocking);
  return run(parent, [=] {
    using Wish = std::array<int, 3>;
    while (parent->kernels && !parent->is_aborted) usleep(500);
    long number = parent->exchanges++;
    Wish mine{colour, key, parent->rank};
    auto all = parent->exchange(number, bytes_of(mine), true);
    if (!comm) return;
    if (all.empty()) return void(comm->is_destroyed = true);
    for (auto &data : all) {
      Wish wish = value_of<Wish>(data);
      comm->size += wish[0] == colour;
      comm->rank += wish[0] == colour && wish < mine;
    }
    comm->folder = parent->folder + "/split-" + std::to_string(number) + "-" + std::to_string(colour);
    for (auto &data : all)
      if (value_of<Wish>(data)[0] == colour) comm->peers.push_back(parent->peers[value_of<Wish>(data)[2]]);
    mkdir(comm->folder.c_str(), 0700);
    *out = comm;
  });
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t *state) {
  if (!comm) return ncclInvalidArgument;
  check_alive(comm);
  *state = state_of(comm);
  return ncclSuccess;
}

// It "aborts any uncompleted operations before destroying the communicator" (api/comms.rst). It waits until its kernels
// have left their streams, also behind other work (commDestroySync in init.cc). A thread inside a call of a blocking
// communicator makes it unsafe: such "communicators might hang forever" (usage/communicators.rst).
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  check_alive(comm);
  while (comm->is_blocking && comm->calls) usleep(10000);
  comm->is_aborted = true;
  wait_until_idle(comm);
  usleep(1000 * setting(WHOLE_HOST, "abort_ms", 0));
  comm->is_destroyed = true;
  return ncclSuccess;
}

// It completes all operations, and blocks unless the communicator is non-blocking (usage/communicators.rst).
ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  check_alive(comm);
  return run(comm, [=] {
    while (comm->kernels) usleep(500);
  });
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  check_alive(comm);
  wait_until_idle(comm);
  comm->is_destroyed = true;
  return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int *count) {
  *count = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int *rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

// Registered buffers only make operations faster (usage/bufferreg.rst).
ncclResult_t ncclCommRegister(const ncclComm_t, void *buffer, size_t, void **handle) {
  *handle = buffer;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t, void *) { return ncclSuccess; }

const char *ncclGetLastError(ncclComm_t) { return ""; }

// ---------------------------------------------------------------------------------------------- groups

ncclResult_t ncclGroupStart() {
  group_depth++;
  return ncclSuccess;
}

// Groups nest, and the outermost end issues the operations (usage/groups.rst).
ncclResult_t ncclGroupEnd() {
  if (!group_depth) return ncclInvalidUsage;
  if (--group_depth) return ncclSuccess;
  ncclResult_t result = ncclSuccess;
  for (auto &[comm, operations] : std::exchange(grouped, {}))
    if (ncclResult_t state = launch(comm, operations)) result = state;
  return result;
}

// ---------------------------------------------------------------------------------------------- api/colls.rst

ncclResult_t ncclAllReduce(const void *input, void *output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t stream) {
  return collective(comm, stream, input, count * width(type), [=](auto &all) { store(output, reduce(all, type, op)); });
}

ncclResult_t ncclReduce(const void *input, void *output, size_t count, ncclDataType_t type, ncclRedOp_t op, int root,
                        ncclComm_t comm, cudaStream_t stream) {
  return collective(comm, stream, input, count * width(type), [=](auto &all) {
    if (comm->rank == root) store(output, reduce(all, type, op));
  });
}

ncclResult_t ncclReduceScatter(const void *input, void *output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                               ncclComm_t comm, cudaStream_t stream) {
  size_t part = count * width(type);
  return collective(comm, stream, input, part * comm->size,
                    [=](auto &all) { store(output, reduce(all, type, op).substr(part * comm->rank, part)); });
}

ncclResult_t ncclAllGather(const void *input, void *output, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
  return collective(comm, stream, input, count * width(type),
                    [=](auto &all) { store(output, std::accumulate(all.begin(), all.end(), Bytes())); });
}

ncclResult_t ncclBroadcast(const void *input, void *output, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t stream) {
  size_t size = comm->rank == root ? count * width(type) : 0;
  return collective(comm, stream, input, size, [=](auto &all) { store(output, all[root]); });
}

ncclResult_t ncclBcast(void *data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}

// Messages between two ranks arrive in their order (usage/p2p.rst). The stand-in buffers them, which NCCL need not do.
static std::string message(int from, int to, long number) {
  return std::to_string(number) + "-from-" + std::to_string(from) + "-to-" + std::to_string(to);
}

ncclResult_t ncclSend(const void *input, size_t count, ncclDataType_t type, int to, ncclComm_t comm,
                      cudaStream_t stream) {
  auto name = message(comm->rank, to, comm->sent[to]++);
  auto kernel = [=] { comm->post(name, Bytes(static_cast<const char *>(input), count * width(type))); };
  return enqueue(comm, stream, kernel, true);
}

ncclResult_t ncclRecv(void *output, size_t, ncclDataType_t, int from, ncclComm_t comm, cudaStream_t stream) {
  auto name = message(from, comm->rank, comm->received[from]++);
  return enqueue(comm, stream, [=] {
    if (auto data = comm->take(name, from, false)) store(output, *data);
  });
}
}

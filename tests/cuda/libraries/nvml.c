// libnvidia-ml.so.1. The source of each rule is the comment on the same function or type in NVIDIA's nvml.h.
// The types are declared here, because `make test` has no CUDA headers.
#define _GNU_SOURCE
#include <dirent.h>
#include <pthread.h>
#include <sys/file.h>
#include <sys/stat.h>

#include "host.h"

typedef unsigned long long u64;
typedef long Device;  // the number of the GPU, plus 1

enum {
  SUCCESS = 0,
  UNINITIALIZED = 1,
  INVALID_ARGUMENT = 2,
  NOT_SUPPORTED = 3,
  NOT_FOUND = 6,
  INSUFFICIENT_SIZE = 7,
  TIMEOUT = 10,
  GPU_IS_LOST = 15,
};
enum { RECOVERY_ACTION_FIELD = 230, XID_EVENT = 8, FABRIC_COMPLETED = 3, MIB = 1 << 20 };

static int references;

// Return the error of any query about this GPU. Each may fail with GPU_IS_LOST if the GPU "has fallen off the bus or is
// otherwise inaccessible". nvml.h promises no time limit.
static int query(Device device) {
  if (!references) return UNINITIALIZED;
  while (setting(device - 1, "hangs", 0)) usleep(20000);
  if (setting(WHOLE_HOST, "query_ms", 0)) {
    static pthread_mutex_t driver = PTHREAD_MUTEX_INITIALIZER;
    int takes_turns = setting(WHOLE_HOST, "nvml_takes_turns", 0);
    if (takes_turns) pthread_mutex_lock(&driver);
    usleep(1000 * setting(WHOLE_HOST, "query_ms", 0));
    if (takes_turns) pthread_mutex_unlock(&driver);
  }
  return setting(device - 1, "absent", 0) ? GPU_IS_LOST : setting(device - 1, "error", SUCCESS);
}

#define QUERY(device)                          \
  int gpu = device - 1, error = query(device); \
  if (error) return error

// ---------------------------------------------------------------------------------------------- the host

// nvmlInit_v2: calls are counted, and GPUs in a bad state do not make it fail.
int nvmlInitWithFlags(unsigned flags) {
  int error = setting(WHOLE_HOST, "nvml_error", SUCCESS);
  references += !error;
  return error;
}

int nvmlInit_v2(void) { return nvmlInitWithFlags(0); }

int nvmlInit(void) { return nvmlInitWithFlags(0); }

int nvmlShutdown(void) {
  if (!references) return UNINITIALIZED;
  references--;
  return SUCCESS;
}

const char *nvmlErrorString(int error) { return "error of the stand-in"; }

int nvmlSystemGetDriverVersion(char *text, unsigned size) {
  snprintf(text, size, "580.0.0");
  return SUCCESS;
}

int nvmlSystemGetCudaDriverVersion_v2(int *version) {
  *version = 13000;
  return SUCCESS;
}

// The count includes GPUs for which no handle can be had. CUDA_VISIBLE_DEVICES is a variable of CUDA, not of NVML.
int nvmlDeviceGetCount_v2(unsigned *count) {
  *count = gpu_count();
  return references ? SUCCESS : UNINITIALIZED;
}

// This call initialises the GPU, so it is the first one to fail.
int nvmlDeviceGetHandleByIndex_v2(unsigned index, Device *device) {
  *device = gpu_at(index) + 1;
  return *device ? query(*device) : INVALID_ARGUMENT;
}

// It returns GPU_IS_LOST "if any GPU has fallen off the bus or is otherwise inaccessible".
int nvmlDeviceGetHandleByUUID(const char *wanted, Device *device) {
  char uuid[64];
  for (int index = 0; index < gpu_count(); index++) {
    if (query(gpu_at(index) + 1) == GPU_IS_LOST) return GPU_IS_LOST;
    gpu_uuid(gpu_at(index), uuid, sizeof uuid);
    if (!strcmp(uuid, wanted)) return nvmlDeviceGetHandleByIndex_v2(index, device);
  }
  return NOT_FOUND;
}

int nvmlDeviceGetHandleByPciBusId_v2(const char *id, Device *device) {
  unsigned domain, bus;
  if (sscanf(id, "%x:%x", &domain, &bus) != 2) return INVALID_ARGUMENT;
  *device = bus + 1;
  return query(*device);
}

// ---------------------------------------------------------------------------------------------- one GPU

int nvmlDeviceGetUUID(Device device, char *text, unsigned size) {
  QUERY(device);
  gpu_uuid(gpu, text, size);
  return SUCCESS;
}

int nvmlDeviceGetIndex(Device device, unsigned *index) {
  QUERY(device);
  *index = 0;
  for (int before = 0; before < gpu; before++) *index += !setting(before, "absent", 0);
  return SUCCESS;
}

int nvmlDeviceGetName(Device device, char *text, unsigned size) {
  QUERY(device);
  snprintf(text, size, "Stand-in %lld", setting(gpu, "model", 1));
  return SUCCESS;
}

// Return the bytes of all processes that still hold their files, and count these processes.
static u64 allocated(int gpu, unsigned *processes) {
  char path[PATH_BYTES];
  host_path(path, gpu, "");
  DIR *folder = opendir(path);
  u64 total = 0;
  *processes = 0;
  for (struct dirent *entry; folder && (entry = readdir(folder));) {
    if (strncmp(entry->d_name, "pid-", 4)) continue;
    int file = openat(dirfd(folder), entry->d_name, O_RDONLY | O_CLOEXEC);
    if (file >= 0 && flock(file, LOCK_SH | LOCK_NB)) {
      total += setting(gpu, entry->d_name, 0);
      ++*processes;
    }
    close(file);
  }
  if (folder) closedir(folder);
  return total;
}

struct Memory {
  unsigned version;
  u64 total, reserved, free, used;
};

// `used` is the sum over all processes. Version 2 has the driver's own memory apart. Under MIG the call needs
// privileges.
int nvmlDeviceGetMemoryInfo_v2(Device device, struct Memory *memory) {
  QUERY(device);
  if ((error = setting(gpu, "memory_error", SUCCESS))) return error;
  unsigned processes;
  memory->total = 81920ULL * MIB;
  memory->reserved = 500ULL * MIB;
  memory->used = setting(gpu, "used_mib", 0) * MIB + allocated(gpu, &processes);
  memory->free = memory->total - memory->reserved - memory->used;
  return SUCCESS;
}

// Version 1 has the total, the free and the used bytes. The last include the driver's own.
int nvmlDeviceGetMemoryInfo(Device device, u64 *bytes) {
  struct Memory memory = {0};
  int error = nvmlDeviceGetMemoryInfo_v2(device, &memory);
  bytes[0] = memory.total, bytes[1] = memory.free, bytes[2] = memory.total - memory.free;
  return error;
}

// With too small an array the result is INSUFFICIENT_SIZE, and the count. The stand-in leaves the entries empty.
int nvmlDeviceGetComputeRunningProcesses_v3(Device device, unsigned *count, void *entries) {
  QUERY(device);
  unsigned room = *count;
  allocated(gpu, count);
  return *count > room ? INSUFFICIENT_SIZE : SUCCESS;
}

int nvmlDeviceGetComputeRunningProcesses(Device device, unsigned *count, void *entries) {
  return nvmlDeviceGetComputeRunningProcesses_v3(device, count, entries);
}

// Only "fully supported devices" have the following functions. A consumer card is none.

int nvmlDeviceGetRemappedRows(Device device, unsigned *corrected, unsigned *uncorrected, unsigned *is_pending,
                              unsigned *has_failed) {
  QUERY(device);
  if (setting(gpu, "consumer", 0)) return NOT_SUPPORTED;
  *corrected = *uncorrected = setting(gpu, "remapped_rows", 0);
  *is_pending = setting(gpu, "remap_pending", 0);
  *has_failed = setting(gpu, "remap_failed", 0);
  return SUCCESS;
}

// Volatile counts begin when the driver is loaded. Aggregate counts last for the life of the GPU.
int nvmlDeviceGetTotalEccErrors(Device device, int is_uncorrected, int is_aggregate, u64 *count) {
  QUERY(device);
  if (setting(gpu, "consumer", 0)) return NOT_SUPPORTED;
  *count = setting(gpu, is_uncorrected ? "ecc_uncorrected" : "ecc_corrected", 0);
  if (is_aggregate) *count += setting(gpu, "ecc_earlier", 0);
  return SUCCESS;
}

struct Field {
  unsigned id, scope;
  long long timestamp, latency;
  int type, error;
  u64 value;
};

// The call succeeds, and each field has its own error. Its value is then undefined.
int nvmlDeviceGetFieldValues(Device device, int count, struct Field *fields) {
  QUERY(device);
  for (struct Field *field = fields; field < fields + count; field++) {
    int is_known = field->id == RECOVERY_ACTION_FIELD && !setting(gpu, "consumer", 0);
    field->type = 1;  // unsigned int
    field->error = is_known ? SUCCESS : NOT_SUPPORTED;
    field->value = is_known ? setting(gpu, "recovery_action", 0) : 1;
  }
  return SUCCESS;
}

// A link that this model does not have is an invalid argument.
int nvmlDeviceGetNvLinkState(Device device, unsigned link, int *is_active) {
  QUERY(device);
  if (setting(gpu, "consumer", 0)) return NOT_SUPPORTED;
  if (link >= setting(gpu, "links", 18)) return INVALID_ARGUMENT;
  *is_active = link >= setting(gpu, "links_down", 0);
  return SUCCESS;
}

// torch looks these up when it starts.
int nvmlDeviceGetNvLinkRemoteDeviceType(void) { return NOT_SUPPORTED; }

int nvmlDeviceGetNvLinkRemotePciInfo_v2(void) { return NOT_SUPPORTED; }

// The common beginning of nvmlGpuFabricInfo_v2_t and later versions.
struct Fabric {
  unsigned version;
  unsigned char cluster[16];
  int status;
  unsigned clique;
  unsigned char state;
};

// `status` counts only in the state COMPLETED.
int nvmlDeviceGetGpuFabricInfoV(Device device, struct Fabric *fabric) {
  QUERY(device);
  if (setting(gpu, "consumer", 0)) return NOT_SUPPORTED;
  memset(fabric->cluster, 0, sizeof fabric->cluster);
  fabric->cluster[15] = setting(gpu, "cluster", 0);
  fabric->status = SUCCESS;
  fabric->clique = setting(gpu, "clique", 0);
  fabric->state = setting(gpu, "fabric_state", FABRIC_COMPLETED);
  return SUCCESS;
}

// ---------------------------------------------------------------------------------------------- events

struct EventSet {
  FILE *xids[GPUS_MAX];
};

struct Event {
  Device device;
  u64 type, data;
  unsigned gpu_instance, compute_instance;
};

int nvmlEventSetCreate(struct EventSet **set) {
  *set = calloc(1, sizeof **set);
  return references ? SUCCESS : UNINITIALIZED;
}

int nvmlEventSetFree(struct EventSet *set) {
  for (int gpu = 0; gpu < GPUS_MAX; gpu++)
    if (set->xids[gpu]) fclose(set->xids[gpu]);
  free(set);
  return SUCCESS;
}

// Events from before this call are not recorded.
int nvmlDeviceRegisterEvents(Device device, u64 types, struct EventSet *set) {
  QUERY(device);
  if (types != XID_EVENT) return NOT_SUPPORTED;
  char path[PATH_BYTES];
  host_path(path, gpu, "xids");
  if (!set->xids[gpu] && (set->xids[gpu] = fopen(path, "re"))) fseek(set->xids[gpu], 0, SEEK_END);
  return SUCCESS;
}

// Returns at once if an event is ready. On Linux each Xid is an event of its own.
int nvmlEventSetWait_v2(struct EventSet *set, struct Event *event, unsigned timeout_ms) {
  const unsigned pause_ms = 10;
  for (unsigned waited_ms = 0;; waited_ms += pause_ms) {
    for (int gpu = 0; gpu < GPUS_MAX; gpu++) {
      char line[32];
      if (!set->xids[gpu]) continue;
      clearerr(set->xids[gpu]);
      if (fgets(line, sizeof line, set->xids[gpu])) {
        *event = (struct Event){gpu + 1, XID_EVENT, atoll(line), -1, -1};
        return SUCCESS;
      }
    }
    if (waited_ms >= timeout_ms) return TIMEOUT;
    usleep(1000 * pause_ms);
  }
}

// libcuda.so.1. Sources: the comments in NVIDIA's cuda.h, unless another one is named.
#define _GNU_SOURCE
#include <dlfcn.h>

#include "host.h"

enum { SUCCESS = 0, NOT_INITIALIZED = 3, NO_DEVICE = 100, INVALID_DEVICE = 101, NOT_SUPPORTED = 801 };

static pid_t owner;  // the process that has called cuInit
static int visible[GPUS_MAX], visible_count;

// Return the GPU that an entry of CUDA_VISIBLE_DEVICES names by its index or by the beginning of its UUID. -1: none.
static int named_gpu(const char *entry) {
  char *end, uuid[64];
  long index = strtol(entry, &end, 10);
  if (end != entry) return index < 0 ? -1 : gpu_at(index);
  for (int gpu = 0; gpu < setting(WHOLE_HOST, "gpus", 0); gpu++) {
    gpu_uuid(gpu, uuid, sizeof uuid);
    if (!strncmp(uuid, entry, strlen(entry))) return gpu;
  }
  return -1;
}

// The list ends before the first invalid entry (_parse_visible_devices in torch/cuda/__init__.py, which imitates the
// driver).
static void find_visible(void) {
  const char *variable = getenv("CUDA_VISIBLE_DEVICES");
  visible_count = 0;
  if (!variable) {
    for (; visible_count < gpu_count(); visible_count++) visible[visible_count] = gpu_at(visible_count);
    return;
  }
  char *entries = strdup(variable), *rest;
  for (char *entry = strtok_r(entries, ",", &rest); entry && named_gpu(entry) >= 0; entry = strtok_r(NULL, ",", &rest))
    visible[visible_count++] = named_gpu(entry);
  free(entries);
}

// A fork of a process that has initialised CUDA cannot use it (_lazy_init in torch/cuda/__init__.py).
int cuInit(unsigned flags) {
  if (owner) return owner == getpid() ? SUCCESS : NOT_INITIALIZED;
  int error = setting(WHOLE_HOST, "cuda_error", SUCCESS);
  if (error) return error;
  find_visible();
  if (!visible_count) return NO_DEVICE;
  owner = getpid();
  return SUCCESS;
}

// Before cuInit, "any function from the driver API will return CUDA_ERROR_NOT_INITIALIZED".
int cuDeviceGetCount(int *count) {
  *count = visible_count;
  return owner == getpid() ? SUCCESS : NOT_INITIALIZED;
}

// The handle of a device is the number of its GPU.
int cuDeviceGet(int *device, int ordinal) {
  if (owner != getpid()) return NOT_INITIALIZED;
  if (ordinal < 0 || ordinal >= visible_count) return INVALID_DEVICE;
  *device = visible[ordinal];
  return SUCCESS;
}

int cuDriverGetVersion(int *version) {
  *version = 13000;
  return SUCCESS;
}

int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *is_active) {
  *flags = 0;
  *is_active = 1;
  return SUCCESS;
}

int cuCtxGetCurrent(void **context) {
  *context = &owner;
  return SUCCESS;
}

// The runtime keeps the mode of each thread.
int cuThreadExchangeStreamCaptureMode(int *mode) {
  int (*exchange)(int *) = dlsym(RTLD_DEFAULT, "cudaThreadExchangeStreamCaptureMode");
  return owner == getpid() && exchange ? exchange(mode) : NOT_INITIALIZED;
}

int cuGetErrorString(int error, const char **text) {
  *text = "error of the stand-in";
  return SUCCESS;
}

static int not_supported(void) { return NOT_SUPPORTED; }

// torch looks up many functions at once, and calls few of them.
int cuGetProcAddress_v2(const char *name, void **function, int version, unsigned long long flags, int *status) {
  void *found = dlsym(dlopen("libcuda.so.1", RTLD_NOW | RTLD_NOLOAD), name);
  if (!strcmp(name, "cuGetProcAddress")) found = cuGetProcAddress_v2;
  *function = found ? found : not_supported;
  if (status) *status = 0;
  return SUCCESS;
}

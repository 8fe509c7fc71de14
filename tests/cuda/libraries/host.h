// The state of one simulated host: the folder that STAND_IN_HOST names. tests/cuda/host.py writes it.
//
//   NAME          a number that describes the host
//   gpuN/NAME     a number that describes a GPU
//   gpuN/xids     one line for each Xid so far
//   gpuN/pid-PID  the bytes that a process has allocated. They count while the file is locked.
#pragma once

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { WHOLE_HOST = -1, GPUS_MAX = 16, PATH_BYTES = 4096 };

static inline void host_path(char *path, int gpu, const char *name) {
  const char *folder = getenv("STAND_IN_HOST");
  if (gpu == WHOLE_HOST)
    snprintf(path, PATH_BYTES, "%s/%s", folder, name);
  else
    snprintf(path, PATH_BYTES, "%s/gpu%d/%s", folder, gpu, name);
}

// Return a setting. It is read in each call, so a test can change it at any time.
static inline long long setting(int gpu, const char *name, long long otherwise) {
  char path[PATH_BYTES], text[32] = "";
  host_path(path, gpu, name);
  int file = open(path, O_RDONLY | O_CLOEXEC);
  if (file < 0) return otherwise;
  ssize_t size = read(file, text, sizeof text - 1);
  close(file);
  return size > 0 ? atoll(text) : otherwise;
}

// Return the number that a GPU has for good. Its index changes if a GPU before it disappears.
static inline int gpu_at(int index) {
  for (int gpu = 0; gpu < setting(WHOLE_HOST, "gpus", 0); gpu++)
    if (!setting(gpu, "absent", 0) && index-- == 0) return gpu;
  return -1;
}

static inline int gpu_count(void) {
  int count = 0;
  for (int gpu = 0; gpu < setting(WHOLE_HOST, "gpus", 0); gpu++) count += !setting(gpu, "absent", 0);
  return count;
}

static inline void gpu_uuid(int gpu, char *text, size_t size) {
  snprintf(text, size, "GPU-%04llx%04x-0000-4000-8000-000000000000", setting(WHOLE_HOST, "serial", 0), gpu);
}

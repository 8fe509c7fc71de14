// A host with 224 CPUs, as a DGX H100, and a limit on the threads of each process. For LD_PRELOAD.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <stdatomic.h>

enum { THREADS_MAX = 100 };

// std::thread::hardware_concurrency calls this.
int get_nprocs(void) { return 224; }

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*run)(void *), void *argument) {
  static atomic_int count;
  typeof(pthread_create) *stock = dlsym(RTLD_NEXT, "pthread_create");
  return ++count > THREADS_MAX ? EAGAIN : stock(thread, attributes, run, argument);
}

// A CUDA stream: work that runs in order, while the thread that has issued it goes on.
#pragma once

#include <cuda_runtime_api.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <functional>
#include <mutex>
#include <thread>

// The work that a capture has recorded, in its order.
struct CUgraph_st {
  std::deque<std::function<void()>> work;
  unsigned long long id;
  cudaStreamCaptureMode mode;
  std::thread::id thread;
  std::atomic<bool> is_invalidated{false};
};

struct CUstream_st {
  std::atomic<CUgraph_st *> capture{nullptr};  // work is then recorded, and does not run

  // Return a ticket for `is_done` and `wait`.
  long issue(std::function<void()> work) {
    std::lock_guard lock(mutex);
    if (CUgraph_st *graph = capture) {
      graph->work.push_back(std::move(work));
      return issued;
    }
    if (!issued) std::thread([this] { run(); }).detach();  // torch creates many streams that it never uses
    queue.push_back(std::move(work));
    changed.notify_all();
    return ++issued;
  }

  long last_ticket() {
    std::lock_guard lock(mutex);
    return issued;
  }

  bool is_done(long ticket) {
    std::lock_guard lock(mutex);
    return done >= ticket;
  }

  void wait(long ticket) {
    std::unique_lock lock(mutex);
    changed.wait(lock, [&] { return done >= ticket; });
  }

  // With cudaDeviceScheduleAuto, CUDA "will not yield while waiting for results and actively spin on the processor".
  // The stand-in yields and soon sleeps, because tests have few CPUs and many collectives that never end.
  void spin(long ticket) {
    auto until = std::chrono::steady_clock::now() + std::chrono::milliseconds(500);
    while (!is_done(ticket) && std::chrono::steady_clock::now() < until) std::this_thread::yield();
    wait(ticket);
  }

 private:
  void run() {
    std::unique_lock lock(mutex);
    for (;;) {
      changed.wait(lock, [&] { return !queue.empty(); });
      auto work = std::move(queue.front());
      queue.pop_front();
      lock.unlock();
      work();
      lock.lock();
      done++;
      changed.notify_all();
    }
  }

  std::mutex mutex;
  std::condition_variable changed;
  std::deque<std::function<void()>> queue;
  long issued = 0, done = 0;
};

// Return the stream of a handle, which may stand for the default stream.
CUstream_st &stream_of(cudaStream_t handle);

// Return whether an error has ended all work of this process on the device.
bool device_has_failed();

// Return the number of the GPU that this thread uses.
int current_gpu();

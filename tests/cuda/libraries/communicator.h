// How the ranks of a communicator exchange data: through files in the folder that STAND_IN_FABRIC names.
#pragma once

// nccl.h includes CUDA's small floating-point types, which need headers that no wheel has.
#define __CUDA_FP16_H__
#define __CUDA_BF16_H__
#define __CUDA_FP8_H__
#include <cuda_runtime.h>
#include <nccl.h>
#include <signal.h>
#include <sys/stat.h>

#include <atomic>
#include <fstream>
#include <map>
#include <optional>
#include <sstream>
#include <string>
#include <utility>
#include <vector>

#include "host.h"
#include "stream.h"

using Bytes = std::string;

struct Peer {
  pid_t pid;
  long long host;
  int gpu;
};

// Never freed, so that a use after its end fails with a message and not at random.
struct ncclComm {
  std::string folder;
  int size = 0, rank = 0;
  bool is_blocking = true;
  std::vector<Peer> peers;  // known after the initialisation

  long exchanges = 0;                  // numbers the messages to all ranks
  std::map<int, long> sent, received;  // number the messages to one rank
  std::pair<CUstream_st *, long> last_kernel{};  // its stream and its ticket
  bool has_collectives = false, is_connected = false;

  std::atomic<ncclResult_t> error{ncclSuccess};
  std::atomic<int> calls{0};    // that run on the host
  std::atomic<int> kernels{0};  // that are issued and have not ended
  std::atomic<bool> is_aborted{false}, is_destroyed{false};

  void post(const std::string &name, const Bytes &data) {
    if (error) return;
    std::string path = folder + "/" + name;
    std::ofstream(path + "~", std::ios::binary) << data;
    rename((path + "~").c_str(), path.c_str());
  }

  // Wait for a message. Return nothing if the wait is given up.
  //
  // After an asynchronous error an operation will "usually not progress and never complete" (usage/communicators.rst).
  // So only an abort ends a kernel. A call on the host returns the error.
  std::optional<Bytes> take(const std::string &name, int from, bool on_host) {
    for (int pause_us = 50; !is_aborted && !device_has_failed(); pause_us = std::min(2 * pause_us, 10000)) {
      if (error && on_host) break;
      bool is_lost = has_lost(from);  // before the look at the file, which it may have written first
      if (std::ifstream file{folder + "/" + name, std::ios::binary}; file && !error) {
        std::ostringstream data;
        data << file.rdbuf();
        return data.str();
      }
      if (is_lost) error = ncclRemoteError;
      usleep(pause_us);
    }
    return std::nullopt;
  }

  // Send data to all ranks, and return the data of all ranks. Empty: the wait is given up.
  std::vector<Bytes> exchange(long number, const Bytes &mine, bool on_host) {
    auto name = [](long number, int rank) { return std::to_string(number) + "-from-" + std::to_string(rank); };
    post(name(number, rank), mine);
    std::vector<Bytes> all;
    for (int from = 0; from < size; from++) {
      auto data = take(name(number, from), from, on_host);
      if (!data) return {};
      all.push_back(*data);
    }
    if (!on_host) unlink((folder + "/" + name(number - 1, rank)).c_str());  // all ranks have read it
    return all;
  }

 private:
  // ncclRemoteError is "a network error or a remote process exiting prematurely" (api/types.rst). Only a socket shows
  // the end of a peer. Over NVLink a kernel waits for it for ever.
  bool has_lost(int from) const {
    return !peers.empty() && setting(WHOLE_HOST, "sockets", 0) && kill(peers[from].pid, 0);
  }
};

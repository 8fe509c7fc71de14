"""Abort a collective for which rank 1 never comes, and print what rank 0 then sees."""

import os
import threading

import faults
import torch
import torch.distributed as dist

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
store = dist.distributed_c10d._get_default_store()
data = torch.tensor([1.0]).cuda()
dist.all_reduce(data)
torch.cuda.synchronize()  # or the abort could end this one too
if rank == 0:
    dist.all_reduce(data)
    print("waits:", not torch.cuda.current_stream().query())
    threading.Thread(target=dist.distributed_c10d._abort_process_group).start()
    print("result:", data.item())
    while faults.communicators():
        pass
    store.set("done", "")
store.wait(["done"])
os._exit(0)

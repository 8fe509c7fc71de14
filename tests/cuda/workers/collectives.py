"""Check the result of each kind of NCCL operation. It needs no kernel, so it also runs on stand-in GPUs."""

import os

import faults
import torch
import torch.distributed as dist

rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device if os.environ.get("EAGER") else None)


def on_gpu(*values):
    return torch.tensor(values).to(device)


total, greatest, first = on_gpu(rank + 1.0), on_gpu(rank), on_gpu(rank + 7)
dist.all_reduce(total)
dist.all_reduce(greatest, op=dist.ReduceOp.MAX)
dist.broadcast(first, src=0)
assert [total.item(), greatest.item(), first.item()] == [size * (size + 1) / 2, size - 1, 7]

ranks, part = on_gpu(*[-1] * size), on_gpu(-1)
dist.all_gather_single(ranks, on_gpu(rank))
dist.reduce_scatter_single(part, ranks)
assert [ranks.tolist(), part.item()] == [list(range(size)), size * rank]

if "STAND_IN_HOST" in os.environ:  # the collectives of two streams keep their order, also if one stream is late
    early, late = on_gpu(1), on_gpu(10)
    torch.cuda.synchronize()
    faults.long_kernel(0.2 * (rank == 0))
    dist.all_reduce(early)
    with torch.cuda.stream(torch.cuda.Stream()):
        dist.all_reduce(late)
    torch.cuda.synchronize()
    assert [early.item(), late.item()] == [size, 10 * size]

before = on_gpu(-1)
ring = [dist.P2POp(dist.irecv, before, (rank - 1) % size), dist.P2POp(dist.isend, on_gpu(rank), (rank + 1) % size)]
for work in dist.batch_isend_irecv(ring):
    work.wait()
assert before.item() == (rank - 1) % size

ends, total = dist.new_group([0, size - 1]), on_gpu(rank)
if rank in (0, size - 1):
    dist.all_reduce(total, group=ends)
    assert total.item() == size - 1

dist.barrier(device_ids=[device.index])
dist.destroy_process_group()
print(f"rank {rank} is correct\n", end="")

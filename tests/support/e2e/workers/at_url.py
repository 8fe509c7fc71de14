"""Meet at the URL in the first argument. The first two rounds fail."""

import os
import sys

import torch.distributed as dist

rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
dist.init_process_group("gloo", init_method=sys.argv[1], rank=rank, world_size=size)
visits = dist.distributed_c10d._get_default_store().add(f"visits-{rank}", 1)
print(f"visit {visits} at port {os.environ['MASTER_PORT']}", flush=True)
dist.barrier()
dist.destroy_process_group()
sys.exit(int(os.environ["TORCHELASTIC_RESTART_COUNT"]) < 2)

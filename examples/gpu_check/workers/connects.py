"""Connect a process group, and end."""

import common
import torch.distributed as dist

common.join(common.choose_device())
dist.destroy_process_group()

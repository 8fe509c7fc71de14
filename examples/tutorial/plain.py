"""Learn a function of four numbers with DistributedDataParallel. The argument is the number of epochs."""

import sys
import time

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(1200, 4)
dataset = TensorDataset(inputs, inputs.sum(dim=1, keepdim=True).sin())
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=30, sampler=sampler)
model = torch.nn.Sequential(torch.nn.Linear(4, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
epochs = int(sys.argv[1]) if sys.argv[1:] else 1

ddp = DistributedDataParallel(model)
for epoch in range(epochs):
    sampler.set_epoch(epoch)
    for i, (x, y) in enumerate(loader):
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(ddp(x), y)
        loss.backward()
        optimizer.step()
        if i % 10 == 9 and dist.get_rank() == 0:
            print(f"epoch {epoch}, batch {i}: loss {loss.item():.3f}")
        time.sleep(0.1)  # as if the model were large
dist.destroy_process_group()

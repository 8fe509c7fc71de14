"""DDP on the digits of scikit-learn, with two loader processes. It resumes from a checkpoint of its first epoch."""

import itertools
import os

import step_log
import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
pixels, _, labels, _ = train_test_split(*load_digits(return_X_y=True), random_state=0)
data = TensorDataset(torch.tensor(pixels).float() / 16, torch.tensor(labels))
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=32, sampler=sampler, num_workers=2, persistent_workers=True)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)))
optimizer = torch.optim.Adam(model.parameters())
saved = os.path.join(step_log.FOLDER, "digits.pt")
if os.path.exists(saved):
    for part, state in zip((model, optimizer), torch.load(saved), strict=True):
        part.load_state_dict(state)
for epoch in itertools.count():
    sampler.set_epoch(epoch)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        step_log.step_done()
    if dist.get_rank() == 0 and not os.path.exists(saved):
        torch.save((model.state_dict(), optimizer.state_dict()), saved + ".tmp")
        os.replace(saved + ".tmp", saved)

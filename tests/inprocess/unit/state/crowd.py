"""Stands in for the other ranks of an exchange."""

import torch.distributed as dist

from rdzv.state import exchange


class Crowd:
    """Stands for torch.distributed. All ranks send what this one sends, until `change` has changed the table."""

    DistBackendError = dist.DistBackendError

    def __init__(self, monkeypatch, size, change=id):
        self.tables, self._change = [], change
        self.get_world_size, self.get_rank = lambda: size, lambda: 0
        self.is_available = self.is_initialized = lambda: True
        self.get_backend_config = lambda: "cpu:other"
        monkeypatch.setattr(exchange, "dist", self)

    def all_gather_single(self, table, row):
        self.tables.append(table.nbytes)
        self._change(table.view(-1, len(row)).copy_(row))

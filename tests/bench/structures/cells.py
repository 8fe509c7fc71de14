"""The trainings that are measured. A cell is one structure in a loop, in Trainer or in Lightning."""

from __future__ import annotations

from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class Cell:
    """One training. `model`, `data` and `log` are keys of the tables in the worker's modules."""

    driver: str
    model: str = "small"
    data: str = "numbers"
    log: str = "none"
    is_sharded: bool = False
    loaders: int = 0  # processes
    batch: int = 2
    steps: int = 200  # in each epoch
    epochs: int = 3
    gap: int = 0  # the steps from one saved step to the next, as in a healthy job; 0: each one is saved
    scale: float = 1.0  # multiplies the layers, rows, bytes and log entries

    def scaled(self, full: int) -> int:
        """Return a size at this cell's scale."""
        return max(1, round(full * self.scale))


def _in(drivers: str, name: str, **fields) -> dict[str, Cell]:
    return {f"{name}-{it}": replace(Cell(it), **fields) for it in drivers.split()}


_LOADED = {"loaders": 2, "batch": 64}
CELLS = {
    **_in("loop trainer lightning", "small"),
    **_in("loop trainer lightning", "llama", model="llama", steps=40, epochs=2),
    **_in("loop trainer lightning", "llama-healthy", model="llama", gap=12, steps=70, epochs=1),
    **_in("loop", "llama-fsdp", model="llama", is_sharded=True, steps=20, epochs=2),
    **_in("loop trainer", "lora", model="lora", steps=20, epochs=2),
    **_in("loop", "experts", model="experts", is_sharded=True, steps=6, epochs=2),
    **_in("loop lightning", "imagenet", data="imagenet", **_LOADED),
    **_in("loop lightning", "coco", data="coco", **_LOADED),
    **_in("loop trainer", "chats", data="chats", **_LOADED),
    **_in("loop trainer", "arrow", data="arrow", **_LOADED),
    **_in("loop", "shards", data="shards", **_LOADED),
    **_in("loop", "memmap", data="memmap", **_LOADED),
    **_in("loop trainer", "array", data="array", **_LOADED),
    **_in("loop", "floats", log="floats"),
    **_in("loop", "by-step", log="by-step"),
    **_in("loop", "dicts", log="dicts"),
    **_in("loop lightning", "tensors", log="tensors"),
    **_in("loop", "deque", log="deque"),
    **_in("trainer", "history", log="history"),
}

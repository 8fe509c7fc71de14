"""Notice that a restart has divided its data differently, so that restored weights have seen the held-out rows."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import ConcatDataset, DataLoader, Subset, SubsetRandomSampler

from rdzv.compat import library_private
from rdzv.compat.swallowed import suppress
from rdzv.rescue.worker.identity import fingerprints
from rdzv.state import tensors

SUBSETS_MAX = 16
UNSEEDED = "the script calls random_split() without a seed"

unseeded: list[None] = []  # one for each such call since the last training began


def permute(stock: Callable[..., Any], *args: Any, **named: Any) -> Any:
    """Stands for the `randperm` of `random_split`; see rdzv.bare.hooks."""
    if named.get("generator") in (None, torch.default_generator) and not fingerprints.of_seed():
        unseeded.append(None)
    return stock(*args, **named)


def read(values: Mapping[str, object]) -> dict[str, list[int]]:
    """Return the length and a checksum of the members of each subset in these values, by its name."""
    found: dict[str, list[int]] = {}
    for name, value in values.items():
        with suppress(Exception):  # a subclass may have any kind of indexes
            for number, indexes in enumerate(_indexes_in(value, fingerprints.DEPTH)):
                if len(found) < SUBSETS_MAX:
                    members = torch.as_tensor(indexes, dtype=torch.int64, device="cpu").sort().values
                    found[f"{name}#{number}"] = [len(members), zlib.crc32(tensors.bytes_of(members))]
    return found


def first_other(saved: Mapping[str, list[int]], present: Mapping[str, list[int]]) -> str:
    """Return the variable of a subset that has its length, and other members. Empty: there is none. Pure."""
    for name, (length, checksum) in present.items():
        saved_length, saved_checksum = saved.get(name, (length, checksum))
        if length == saved_length and checksum != saved_checksum:
            return name.partition(".")[2].rpartition("#")[0]
    return ""


def _indexes_in(value: Any, depth: int) -> Iterator[Any]:
    kind = type(value)
    parts: list[object] = []
    if issubclass(kind, Subset | SubsetRandomSampler):
        yield value.indices
        parts = [getattr(value, "dataset", None)]
    elif issubclass(kind, DataLoader):
        parts = [value.dataset, value.sampler]
    elif issubclass(kind, ConcatDataset):
        parts = value.datasets
    elif kind in (list, tuple):
        parts = value[:SUBSETS_MAX]
    elif kind.__module__ == "datasets.arrow_dataset" and (rows := library_private.selected_rows(value)):
        yield rows
    elif kind.__module__ == "datasets.dataset_dict":
        parts = list(value.values())
    for part in parts if depth else ():
        yield from _indexes_in(part, depth - 1)

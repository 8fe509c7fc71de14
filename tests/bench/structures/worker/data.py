"""Data sets with the containers and sizes of real ones. A sample reads its row, and returns four tokens."""

import json

import numpy as np
import torch
from torch.utils.data import Dataset, get_worker_info

from tests.bench.structures.files import folder_of
from tests.bench.structures.worker import marks
from tests.bench.structures.worker.models import VOCABULARY

ROW_BYTES = 4096


def _sample(number):
    return {"input_ids": [int(number) % VOCABULARY, 1, 2, 3]}


class ImageNet(Dataset):
    """Has the attributes of torchvision's ImageFolder."""

    def __init__(self, cell):
        count = cell.scaled(1_281_167)
        self.classes = [f"n{at:08}" for at in range(1000)]
        self.class_to_idx = {name: at for at, name in enumerate(self.classes)}
        names = (self.classes[at * 1000 // count] for at in range(count))
        self.samples = [(f"imagenet/train/{it}/{it}_{at}.JPEG", self.class_to_idx[it]) for at, it in enumerate(names)]
        self.imgs, self.targets = self.samples, [target for _, target in self.samples]

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, at):
        path, target = self.samples[at]
        return _sample(len(path) + target)


class Coco(Dataset):
    """Uses the index as torchvision's CocoDetection does."""

    def __init__(self, cell):
        from pycocotools.coco import COCO

        self.coco = COCO(folder_of(cell) / "instances.json")
        self.ids = sorted(self.coco.imgs)

    def __len__(self):
        return len(self.ids)

    def __getitem__(self, at):
        name = self.coco.loadImgs(self.ids[at])[0]["file_name"]
        annotations = self.coco.loadAnns(self.coco.getAnnIds(self.ids[at]))
        return _sample(len(name) + sum(sum(it["bbox"]) for it in annotations))


class Chats(Dataset):
    """Keeps a JSON file of conversations in a list, as LLaVA does."""

    def __init__(self, cell):
        self.list_data_dict = json.loads((folder_of(cell) / "chats.json").read_text())

    def __len__(self):
        return len(self.list_data_dict)

    def __getitem__(self, at):
        return _sample(at + sum(len(it["value"]) for it in self.list_data_dict[at]["conversations"]))


class Bytes(Dataset):
    """Cuts flat arrays or tensors of one size into rows."""

    def __init__(self, shards):
        self.shards = shards

    def __len__(self):
        return len(self.shards) * (len(self.shards[0]) // ROW_BYTES)

    def __getitem__(self, at):
        row, shard = divmod(at, len(self.shards))
        return _sample(at + int(self.shards[shard][row * ROW_BYTES : (row + 1) * ROW_BYTES].sum()))


class Numbers(Dataset):
    def __init__(self, cell):
        self.count = max(4096, 8 * cell.steps * cell.batch)

    def __len__(self):
        return self.count

    def __getitem__(self, at):
        return _sample(at)


def arrow(cell):
    import datasets

    return datasets.load_from_disk(folder_of(cell))


def shards(cell):
    paths = sorted(folder_of(cell).iterdir())
    return Bytes([torch.from_file(str(it), size=it.stat().st_size, dtype=torch.uint8) for it in paths])


def memmap(cell):
    return Bytes([np.memmap(it, np.uint8, "r+") for it in sorted(folder_of(cell).iterdir())])


def array(cell):
    return Bytes([np.ones(cell.scaled(2_000_000_000), np.uint8)])


def collate(rows):
    tokens = torch.tensor([it["input_ids"][:4] for it in rows])
    if get_worker_info() is not None and tokens[0, 0] % 8 == 0:  # reading the page tables takes milliseconds
        marks.private_memory()
    return {"input_ids": tokens, "labels": tokens}


DATA = {
    "numbers": Numbers,
    "imagenet": ImageNet,
    "coco": Coco,
    "chats": Chats,
    "arrow": arrow,
    "shards": shards,
    "memmap": memmap,
    "array": array,
}

"""Generated data in the formats and sizes of public data sets. It is kept between runs."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import TextIO

from tests.bench.structures.cells import Cell

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "rdzv-bench"
SHARDS = 20


def _write_list(file: TextIO, items: Iterable[object]) -> None:
    file.write("[")
    for at, it in enumerate(items):
        file.write("," * bool(at) + json.dumps(it))
    file.write("]")


def _coco(folder: Path, cell: Cell) -> None:
    images = cell.scaled(118_000)

    def image(at):
        name = f"{at:012}.jpg"
        size = {"height": 400 + at % 81, "width": 600 + at % 41}
        return {"license": at % 8, "file_name": name, "coco_url": f"train2017/{name}", **size, "id": at}

    def annotation(at):
        x, y = at % 599 + 0.25, at % 397 + 0.5
        outline = [it for corner in range(8) for it in (x + corner, y + corner % 3)]
        shape = {"segmentation": [outline], "area": x * y, "iscrowd": 0, "bbox": [x, y, 7.5, 2.5]}
        return {**shape, "image_id": at % images, "category_id": at % 80, "id": at}

    with (folder / "instances.json").open("w") as file:
        file.write('{"categories":')
        _write_list(file, ({"id": at, "name": f"thing {at}", "supercategory": "thing"} for at in range(80)))
        file.write(',"images":')
        _write_list(file, map(image, range(images)))
        file.write(',"annotations":')
        _write_list(file, map(annotation, range(cell.scaled(860_000))))
        file.write("}")


def _chats(folder: Path, cell: Cell) -> None:
    def chat(at):
        turns = [{"from": "human", "value": f"{at} " + "why " * 15}, {"from": "gpt", "value": f"{at} " + "thus " * 50}]
        return {"id": f"{at:012}", "image": f"train2017/{at:012}.jpg", "conversations": turns * 2}

    with (folder / "chats.json").open("w") as file:
        _write_list(file, map(chat, range(cell.scaled(500_000))))


def _arrow(folder: Path, cell: Cell) -> None:
    import datasets
    import numpy as np
    import pyarrow as pa

    offsets = 32 * np.arange(cell.scaled(1_000_000) + 1, dtype=np.int32)
    table = pa.table({"input_ids": pa.ListArray.from_arrays(offsets, np.arange(offsets[-1], dtype=np.int32) % 61)})
    datasets.disable_progress_bars()
    # Without a fingerprint, dill pickles the table, which fails if pyarrow is outside of site-packages.
    datasets.Dataset(table, fingerprint="generated").save_to_disk(folder)


def _shards(folder: Path, cell: Cell) -> None:
    for at in range(SHARDS):
        with (folder / f"{at:02}.bin").open("wb") as file:
            file.truncate(cell.scaled(100 << 20))  # a hole takes no disk, and is read through the page cache as data is


_WRITERS = {"coco": _coco, "chats": _chats, "arrow": _arrow, "shards": _shards, "memmap": _shards}


def folder_of(cell: Cell) -> Path:
    """Return the folder with the files of a cell's data set."""
    return CACHE / f"{cell.data}-{cell.scale:g}"


def generate(cell: Cell) -> None:
    """Write the files of a cell's data set, unless it needs none or they exist."""
    CACHE.mkdir(parents=True, exist_ok=True)
    if cell.data not in _WRITERS or folder_of(cell).exists():
        return
    with tempfile.TemporaryDirectory(dir=CACHE) as parent:
        (draft := Path(parent, "draft")).mkdir()
        _WRITERS[cell.data](draft, cell)
        for path in draft.iterdir():
            with path.open("rb") as file:
                os.fsync(file.fileno())  # unwritten pages would count as private memory of a process that maps them
        if not folder_of(cell).exists():
            draft.rename(folder_of(cell))

"""Train one cell. The arguments are the cell as JSON, and an output folder."""

import gc
import importlib
import json
import sys

import torch
import torch._dynamo  # the first optimizer imports it, which would add a second of noise to the start

from tests.bench.structures.cells import Cell
from tests.bench.structures.worker import gaps, marks
from tests.bench.structures.worker.data import DATA
from tests.bench.structures.worker.models import MODELS


def main():
    cell = Cell(**json.loads(sys.argv[1]))
    torch.manual_seed(0)
    # These are inside the functions that the rescue wraps, so its hooks do not count as the script's own work.
    marks.count_as_own(torch.autograd, "_engine_run_backward", "backward")
    marks.count_as_own(torch.optim.Adam, "_init_group", "moments")
    marks.count_as_own(sys.modules["torch.optim.adam"], "adam", "update")
    gc.disable()  # collections would slow the building of millions of rows
    driver = importlib.import_module(f"tests.bench.structures.worker.in_{cell.driver}")
    model, data = MODELS[cell.model](cell).train(), DATA[cell.data](cell)
    if cell.gap:
        gaps.prepare(cell, model)
    gc.enable()
    gc.collect()
    driver.train(cell, model, data, sys.argv[2])


if __name__ == "__main__":
    main()

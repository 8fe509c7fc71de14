"""One side of a comparison under a real launcher: `-m tests.inprocess.differential.worker SEED calm|faults`."""

import json
import os
import sys
from pathlib import Path

from tests.inprocess.differential import training
from tests.inprocess.differential.recipe import draw

recipe, side, folder = draw(int(sys.argv[1])), sys.argv[2], Path(os.environ["HARNESS_DIR"])
found = training.with_torch_alone(recipe) if side == "calm" else training.with_faults(recipe, folder / "checkpoint.pt")
(folder / f"{side}-{os.environ['RANK']}.json").write_text(json.dumps(found))

"""Search for jobs that rdzvrun runs otherwise than torchrun. The folders of those that it finds are kept."""

import argparse
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.node.differential.search import compare


def one(seed: int) -> bool:
    top = Path(tempfile.mkdtemp(prefix=f"seed-{seed}-"))
    found = compare(seed, top)
    print(f"seed {seed}: " + ("\n  ".join([f"DIFFERS, see {top}", *found]) if found else "same"), flush=True)
    if not found:
        shutil.rmtree(top)
    return not found


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.node.differential", description=__doc__)
    parser.add_argument("seed", nargs="*", type=int, help="run only these")
    parser.add_argument("--first", type=int, default=1000)
    parser.add_argument("--seeds", type=int, default=100)
    parser.add_argument("--jobs", type=int, default=4, help="seeds at a time")
    options = parser.parse_args()
    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(one, options.seed or range(options.first, options.first + options.seeds)))
    print(f"{sum(results)} of {len(results)} seeds are the same")
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())

"""The script of a self-test. It runs by path, in a Python that may have nothing but torch."""

import os
import runpy
from pathlib import Path


def main() -> None:
    runpy.run_path(str(Path(__file__).parents[2] / "bare" / "lending.py"))["lend"]()
    from rdzv.node.self_test import checks

    if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0" or checks.run():
        from rdzv.rescue.self_test.recovery import Recovery

        Recovery().run()


if __name__ == "__main__":
    main()

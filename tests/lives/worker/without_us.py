"""without_us.py SCRIPT ARGUMENT...: run a script with plain Python in the place of `rdzv`."""

import runpy
import signal
import sys
import types

signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))

rdzv = sys.modules["rdzv"] = types.ModuleType("rdzv")
rdzv.State = dict
rdzv.epochs = lambda _, epochs: epochs
rdzv.batches = lambda _, batches: enumerate(batches)
rdzv.should_stop = lambda: bool(signals)
rdzv.leave = lambda: sys.exit(1)

del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")

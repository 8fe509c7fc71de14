"""Each feature through the interface that users call, at a small and a large size, beside torchrun where it has one.

launchers.py  start, end, restarts, output, an idle node, the store and `--hosts`
daemon.py     each command of rdzvctl, the dashboard's list, and silent jobs
bare_forks.py  a restart without a launcher
worker.py     the script that imports no torch
store_worker.py  the script that calls the stores
"""

from tests.bench.features import daemon, launchers
from tests.bench.report import Case, table

FEATURES = launchers.FEATURES | daemon.FEATURES


def run(repeat, names):
    """Measure these features, print their table, and return the cases."""
    cases = {}

    def add(feature, size, unit, side, value):
        title = f"{feature}|{size}"
        if title not in cases:
            print(f"{feature}: {size}", flush=True)
            cases[title] = Case(title, unit, launchers.BOUND_S)
        cases[title].add(side, value)

    for name in names:
        FEATURES[name](add, repeat)
    print("", *table(cases.values()), sep="\n")
    return list(cases.values())

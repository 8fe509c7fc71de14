"""Prints the milliseconds of a `set` and a `get` on the store of the process group, and on that of the job."""

import json
import os
import statistics
import sys
import time

import torch.distributed as dist


def measure(store, size):
    value, taken = os.urandom(size), []
    for _ in range(200):
        began = time.perf_counter()
        store.set("key", value)
        assert store.get("key") == value
        taken.append(1000 * (time.perf_counter() - began))
    return statistics.median(taken)


stores = {"round": next(dist.rendezvous("env://"))[0]}
if "RENDEZVOUSD_ENDPOINT" in os.environ:
    import rdzv

    stores["job"] = rdzv.Store(scope="job")
found = [(scope, size, measure(store, size)) for scope, store in stores.items() for size in (100, 500_000)]
with open(sys.argv[1] + ".store", "w") as file:
    json.dump(found, file)

"""The upload of a node's shards at a notice, beside release 0.8: python -m tests.bench.upload CHECKOUT_OF_0_8

The store gives each connection 5 MB/s. Each release runs its own mover, and its launcher's code for a notice.
"""

import os
import subprocess
import sys
import time
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.s3 import URL, Store

CONNECTION_BYTES_A_S = 5e6
SHARDS = 2
SHARD_BYTES = 750 << 20
NODE = f"""
import asyncio, dataclasses, os, pathlib, tempfile, time, types
from rdzv.node.launcher.rescue import departure
from tests.rescue.unit.mover.movers import Mover, label_of

assert departure.__file__.startswith(os.getcwd())
with tempfile.TemporaryDirectory() as folder, Mover(pathlib.Path(folder), "a", bucket={URL!r}) as mover:
    mover.enter(1)
    mover.write(label_of(0, size=100))  # a job has used its bucket before the notice
    held = [(mover.slots[rank], label_of(1, rank, size={SHARD_BYTES})) for rank in range({SHARDS})]
    held = [(slot, dataclasses.replace(shard, training=str(mover.stem))) for slot, shard in held]
    for slot, shard in held:
        os.ftruncate(slot.fd, shard.end)
        slot.commit(shard)
    process = types.SimpleNamespace(call=lambda *args, **named: asyncio.to_thread(mover.call, *args, **named))
    leaving = departure.Departure(process, types.SimpleNamespace(place="the bucket"), exit, id)
    began_at = time.monotonic()
    asyncio.run(leaving._upload(held))
    print(time.monotonic() - began_at, open("/proc/self/status").read().split("VmHWM:")[1].split()[0])
"""


def upload_s(name, checkout):
    sizes = []

    def limit(request):
        sizes.append(request.size)
        time.sleep(request.size / CONNECTION_BYTES_A_S)

    with Store() as store:
        store.rule = limit
        store.keeps_content = False
        env = store.env | {"PYTHONPATH": f"{checkout}:{checkout}/client", "AWS_CONFIG_FILE": os.devnull}
        output = subprocess.check_output([sys.executable, "-c", NODE], cwd=checkout, env=env)
    assert sum(sizes) >= SHARDS * SHARD_BYTES
    seconds, kilobytes = map(float, output.split())
    rate = SHARDS * SHARD_BYTES / seconds
    print(f"{name}: {seconds:.1f} s, {rate / 1e6:.0f} MB/s, {kilobytes * 1024 / 1e6:.0f} MB of memory", flush=True)
    return seconds


def main():
    ours_s = upload_s("this checkout", ROOT)
    print(f"ratio: {upload_s('release 0.8', Path(sys.argv[1]).resolve()) / ours_s:.1f}")


if __name__ == "__main__":
    main()

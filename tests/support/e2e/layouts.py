"""Run the trainings of workers/layouts without --rescue, and with it through kills of a worker and of a node."""

import re
from itertools import count, pairwise

from tests.support.e2e.checks import unchecked
from tests.support.e2e.harness import until


def run(jobs, name, layouts, faults, *options, env=lambda _: {}):
    """Return the console. With a node's fault, each of the two ranks has its own node."""
    folder, nodes, numbers, size = jobs.directory / name, {}, count(), 1 + ("node" in faults)
    worker = ("-m", "tests.support.e2e.workers.layouts", str(folder), faults, *layouts)
    more = {"nproc": 2 // size, "run_id": name, "worker": worker, "conf": {"short_rounds_max": "1000"}}
    more |= {"restarts": len(layouts) * faults.count("worker")}
    options = ("--start-method=zygote", "--no-learn-imports", "--shutdown-timeout=2", *options)

    def start():
        node = f"{name}-{next(numbers)}"
        own = {"OMP_NUM_THREADS": "1", "LAYOUT_NODE": node} | env(node)
        nodes[node] = jobs.launch(node, str(size), options=options, env=own, **more)

    def progress():
        if (order := folder / "order").is_symlink():
            nodes.pop(str(order.readlink())).kill()
            order.unlink()
            start()
        is_running = any(it.process.poll() is None for it in nodes.values())
        return is_running and 1 + sum(it.stat().st_size for it in jobs.directory.glob(f"{name}-*.log"))

    for _ in range(size):
        start()
    while last := progress():
        until(lambda: progress() != last, "more output")
    assert [it.ends() for it in nodes.values()] == [0] * size
    return "".join(it.read_text() for it in jobs.directory.glob(f"{name}-*.log"))


def verdict(jobs, layout, preloaded, env=lambda _: {}):
    """Return the console of a rehearsal."""
    preload = f"--preload=torch._dynamo,torch.distributed.fsdp,{preloaded}".rstrip(",")
    options = (
        "--rehearse",
        "--start-method=zygote",
        "--rehearse-after=4",
        "--nproc-per-node=2",
        "--no-learn-imports",
        preload,
    )
    worker = ("-m", "tests.support.e2e.workers.layouts", str(jobs.directory / "out"), "", layout)
    (node := jobs.run("a", "--standalone", *options, *worker, env={"OMP_NUM_THREADS": "1"} | env("a"))).ends()
    return node.text()


def differences(jobs, layouts, preloaded, faults="worker-4,node-8", **more):
    """Return what the faults have changed, where too many steps were repeated, and all lines but those of a resume."""
    preload = f"--preload=torch._dynamo,torch.distributed.fsdp,{preloaded}".rstrip(",")
    run(jobs, "plain", layouts, "", preload, **more)
    text = run(jobs, "faulty", layouts, faults, preload, "--rescue", **more)
    usual = "resuming from the snapshot|the ranks differ|a snapshot of|DeepSpeed's CPU Adam"
    found = sorted(set(re.findall(rf"rdzv: (?!{usual}).*|resume differs.*", text)))
    found += [f"no resume of {name} was checked" for name in unchecked([text])]
    for name in layouts:
        plain, faulty = (jobs.directory / it / name.replace(":", "-") for it in ("plain", "faulty"))
        if (plain / "result").read_text() != (faulty / "result").read_text():
            found.append(f"{name} differs")
        assert all((faulty / it).exists() for it in faults.split(","))
        for last, step in pairwise(map(int, (faulty / "steps").read_text().split())):
            if last - step > (5 if f"node-{last}" in faults else 2):
                found.append(f"{name} went back from step {last} to {step}")
    return found

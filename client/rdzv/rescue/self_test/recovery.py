"""The recoveries of a self-test. Its workers share their results through the job's store, which outlives the kills.

before the first kill   the copy of a shard, some steps with a rescue point
after it                the rescue has the last of these steps
after the second kill   all workers are new; an all-reduce inside rdzv.rounds()
after the third kill    the survivors have kept their processes; another all-reduce
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist

import rdzv
from rdzv.api.publishing import wait_for_gpu
from rdzv.node.self_test.member import Facts, Tester, backend_of, check_all_reduce, give_up, own_device, shared_file
from rdzv.node.self_test.report import FAILED, IN_PROCESS, OK, RESCUE, RESTART, SHARDS, SKIPPED, START_S, Row
from rdzv.rescue.self_test import copying
from rdzv.rescue.storage.places.folder import Folder
from rendezvousd.common.text import listed

ELEMENTS = 1 << 20  # of the all-reduce, 4 bytes each
STEPS = 4  # before the kill that is followed by a rescue


class Recovery(Tester):
    """One worker's part of the recoveries."""

    def __init__(self) -> None:
        super().__init__(rdzv.Store(scope="job"))
        self.store.set_timeout(timedelta(seconds=2 * _limit_s()))
        self._device = own_device()
        self._backend = backend_of(self._device)
        self._checkpoint = Path(f".rdzv-self-test-{os.environ['RENDEZVOUSD_JOB_UID']}", "ckpt.pt")

    def run(self) -> None:
        if not self.store.add("kills", 0):
            if self.store.add("rescues", 0):
                self._check_rescue()
            else:
                with _limit("the copy of a shard"):
                    dist.init_process_group(self._backend)
                    self._time_copy()
                if why := self._why_no_rescue():
                    self.record(Row(RESCUE, SKIPPED, None, why))
                else:
                    self._train_until_killed()
            self._kill_last_rank()
            time.sleep(10 * _limit_s())  # until the launcher stops this process
        for earlier_rounds, world in enumerate(rdzv.rounds()):
            with _limit("the recovery"), world.process_group(self._backend):
                self.rank, self.size = dist.get_rank(), dist.get_world_size()
                kills = self.store.add("kills", 0)
                check_all_reduce(self._device)
                self._recovered(RESTART if kills == 1 else IN_PROCESS, has_survived=earlier_rounds > 0)
                if kills == 1 and self.size == 1:
                    self.record(Row(IN_PROCESS, SKIPPED, None, "it needs two workers"))
                elif kills == 1:
                    self._kill_last_rank()
                    self._wait_in_collective()
                    while True:
                        world.check()
                        time.sleep(0.01)

    # ------------------------------------------------------------------------------------------------ steps

    def _time_copy(self) -> None:
        numbers = torch.zeros(ELEMENTS, dtype=torch.int32).to(self._device)

        def all_reduce() -> None:
            dist.all_reduce(numbers)
            wait_for_gpu()

        workers = self.share(SHARDS, vars(copying.measure(self._device, all_reduce)))
        copy, collective, both = (1000 * max(it[name] for it in workers) for name in ("copy", "collective", "both"))
        text = f"{copying.SHARD_BYTES >> 20} MiB copied in {copy:.1f} ms, an all-reduce in {collective:.1f} ms"
        text += f", both at once in {both:.1f} ms"
        if pin_s := max(times.get("pin", 0.0) for times in workers):
            text += f"; pinning takes {pin_s:.2f} s for each GB"
        self.record(Row(SHARDS, OK, None, text))

    def _wait_in_collective(self) -> None:
        """Wait for the killed worker, as the survivors of a training do."""
        numbers = torch.zeros(1, dtype=torch.int32).to(self._device)
        dist.all_reduce(numbers)
        numbers.cpu()

    def _why_no_rescue(self) -> str:
        """Return why no rescue can be tested in the working directory. Empty: it can."""
        if self.size == 1:
            return "it needs two workers"
        folder, problem = Folder(self._checkpoint.with_name("shared")), ""
        if self.local_rank == 0:
            shared_file("folder").write_text(str(self._checkpoint.parent.absolute()))
        try:
            if self.rank == 0:
                folder.write()
        except OSError as error:
            problem = f"{self.node['name']} cannot write to {Path.cwd()} ({error.strerror})"
        first = self.share("folder", {"problem": problem, "path": os.getcwd()})[0]
        sees = folder.is_of_this_round() and first["path"] == os.getcwd()
        workers = self.share("sees", {"name": self.node["name"], "sees": sees})
        if blind := list(dict.fromkeys(it["name"] for it in workers if not it["sees"])):
            problem = first["problem"] or f"{first['path']} of {workers[0]['name']} is not shared with {listed(blind)}"
            return f"{problem}; run the test in the folder of your checkpoints"
        return ""

    def _train_until_killed(self) -> NoReturn:
        """After step N, each weight is N times the number of ranks."""
        model = torch.nn.ParameterDict({"weights": torch.zeros(4).to(self._device)})
        optimizer = _Assign(model.parameters(), {})
        with _limit("the steps before a rescue"):
            for step in range(1, STEPS + 1):
                model["weights"].grad = gradient = torch.full((4,), float(step)).to(self._device)
                dist.all_reduce(gradient)
                optimizer.step()
                rdzv.rescue_point(self._checkpoint, model=model, optimizer=optimizer, step=step)
        self._kill_last_rank("rescues")
        with contextlib.suppress(RuntimeError):
            self._wait_in_collective()
        time.sleep(10 * _limit_s())
        give_up("the launcher has not stopped the survivors")

    def _check_rescue(self) -> None:
        """Each worker reads the rescue, as a script that resumes."""
        killed, problem = shared_file("killed").read_text(), ""
        victim, name = self._victim()
        try:
            os.listdir(self._checkpoint.parent)  # NFS then forgets what it has cached of the folder
            saved = torch.load(self._checkpoint, map_location="cpu", weights_only=True)
            if (found := (saved["step"], saved["model"]["weights"].tolist())) != (STEPS, [STEPS * (victim + 1)] * 4):
                problem = f"reads step {found[0]} with the weights {found[1]} from the rescue of step {STEPS}"
        except (OSError, RuntimeError) as error:
            problem = f"cannot read the rescue ({error})"
        seconds = time.monotonic() - float(killed) if killed else None
        workers = self.share(RESCUE, {"name": self.node["name"], "problem": problem, "seconds": seconds})
        faults = list(dict.fromkeys(f"{it['name']} {it['problem']}" for it in workers if it["problem"]))
        text = listed(faults) if faults else f"rank {victim} on {name} was killed; no finished step was lost"
        self.record(Row(RESCUE, FAILED if faults else OK, _seconds_on(name, workers), text))

    def _victim(self) -> tuple[int, str]:
        """Return the rank and the node of the last kill. With a range of nodes, this round may have another size."""
        rank, _, name = self.store.get("victim").decode().partition(" ")
        return int(rank), name

    def _kill_last_rank(self, counter: str = "kills") -> None:
        self.share("before the kill", {})
        if self.rank == self.size - 1:
            self.store.set("victim", f"{self.rank} {self.node['name']}")
            self.store.add(counter, 1)
            shared_file("killed").write_text(repr(time.monotonic()))
            os.kill(os.getpid(), signal.SIGKILL)

    def _recovered(self, step: str, *, has_survived: bool) -> None:
        """Record a recovery. Only the node of the killed worker can measure it, because clocks differ."""
        killed = shared_file("killed").read_text()
        seconds = time.monotonic() - float(killed) if killed else None
        mine = {"name": self.node["name"], "survived": has_survived, "seconds": seconds, "is_forked": _is_forked()}
        workers = self.share(step, mine)
        victim, name = self._victim()
        seconds = _seconds_on(name, workers)
        text = f"rank {victim} on {name} was killed; "
        lost = [f"rank {rank} on {it['name']}" for rank, it in enumerate(workers[:victim]) if not it["survived"]]
        if step == RESTART:
            slow = list(dict.fromkeys(worker["name"] for worker in workers if not worker["is_forked"]))
            how = f"but not forked on {listed(slow)}, which is slower" if slow else "as forks"
            self.record(Row(step, OK, seconds, f"{text}all workers were started again, {how}"))
        elif lost:
            self.record(Row(step, FAILED, seconds, f"{text}{listed(lost)} did not survive"))
        else:
            self.record(Row(step, OK, seconds, f"{text}all others kept their processes"))


class _Assign(torch.optim.Optimizer):  # type: ignore[misc]
    """Sets each weight to its gradient, so that the result is exact."""

    def step(self, closure: Any = None) -> Any:
        for weights in self.param_groups[0]["params"]:
            weights.data.copy_(weights.grad)


def _seconds_on(node: str, workers: list[Facts]) -> float | None:
    return next((worker["seconds"] for worker in reversed(workers) if worker["name"] == node), None)


def _is_forked() -> bool:
    """Only a zygote installs this finder."""
    return any(type(finder).__module__.endswith(".preload.hidden") for finder in sys.meta_path)


def _limit_s() -> float:
    """Return the limit of a step that starts NCCL. A node that has not seen the first round knows no measured one."""
    return float(shared_file("start").read_text() or START_S)


@contextlib.contextmanager
def _limit(what: str) -> Iterator[None]:
    """End the job if this block fails or takes too long. NCCL has no time limit while it connects."""
    timer = threading.Timer(limit_s := _limit_s(), give_up, [f"{what} takes longer than {limit_s:.0f} s"])
    timer.daemon = True
    timer.start()
    try:
        yield
    except Exception:  # noqa: BLE001  the launcher reports it as the root cause
        give_up(traceback.format_exc())
    finally:
        timer.cancel()

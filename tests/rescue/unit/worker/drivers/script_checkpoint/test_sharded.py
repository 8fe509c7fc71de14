"""What stands between the snapshot of a rescue point and the script's own checkpoints, in one process."""

import asyncio
import json
import os
import time
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.tensor import _random

from rdzv.api import worker
from rdzv.api.checkpoints import placeholder
from rdzv.rescue.frameworks.accelerate.shards import OfShardedAccelerator
from rdzv.rescue.frameworks.dcp import OfDcp
from rdzv.rescue.node.active import ActiveRescues
from rdzv.rescue.storage.places.folder import Folder
from rdzv.rescue.worker.drivers.script_checkpoint import offer
from rdzv.state import generators
from tests.support.examples import options

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")

OF_DCP = ".metadata .metadata.tmp __0_0.distcp __12_3.distcp __1.metadata"
OF_FSDP = "pytorch_model_fsdp_0 optimizer_0 pytorch_model_fsdp.bin optimizer.bin scheduler.bin random_states_1.pkl"
OF_DEEPSPEED = (
    "pytorch_model latest zero_to_fp32.py zero_to_torch.py custom_checkpoint_0.pkl dl_state_dict.bin scaler.pt"
)


@pytest.mark.parametrize(
    ("kind", "names"), [(OfDcp, OF_DCP), (OfShardedAccelerator, OF_FSDP), (OfShardedAccelerator, OF_DEEPSPEED)]
)
@pytest.mark.parametrize("path", ["step-100", "step-107"])
def test_a_checkpoint_with_other_files_is_in_the_way(tmp_path, kind, names, path):
    for name in ("step-8", "step-90", "step-100", "logs-1"):
        (tmp_path / name).mkdir()
    for name in names.split():
        (tmp_path / "step-100" / name).touch()
    (tmp_path / "logs-1/events").touch()
    point = {"path": str(tmp_path / path), "files": kind.files, "is_numbered": path == "step-107"}
    assert offer.in_the_way(point) == ""
    (tmp_path / "step-100/loader.pt").touch()
    assert offer.in_the_way(point).endswith("step-100 has files that a snapshot would lack: loader.pt")
    assert offer.in_the_way(point | {"path": str(tmp_path / "step-8"), "is_numbered": False}) == ""


def test_reading_the_state_before_the_first_update_does_not_advance_the_optimizer():
    optimizer = torch.optim.Adam((model := torch.nn.Linear(2, 2)).parameters())
    state = {"optimizer": SimpleNamespace(state_dict=lambda: get_optimizer_state_dict(model, optimizer))}
    parts = OfDcp(state).begin(None, print)
    assert "optimizer.state.weight.exp_avg" in parts.paths
    assert not optimizer.state


def test_a_folder_stays_the_rescue_that_release_0_4_has_recorded(tmp_path):
    (path := tmp_path / "checkpoint").mkdir()
    (path / "model.bin").touch()
    os.utime(path, ns=(5, 5))  # its files are written after their entries
    record = {"version": 1, "job": "job", "round": "round", "path": str(path), "written_ns": 5}
    (folder := Folder(tmp_path / "training")).file(".wrote").write_text(json.dumps(record))
    assert folder.last_rescue() == record | {"written_ns": (path / "model.bin").stat().st_mtime_ns}
    os.utime(path, ns=(6, 6))
    assert folder.last_rescue() == {}


def test_a_drain_waits_for_an_asynchronous_save(tmp_path):
    class Slow(dcp.FileSystemWriter):
        def write_data(self, *arguments):
            time.sleep(0.5)
            return super().write_data(*arguments)

    state = {"weight": torch.ones(2)}
    saving = dcp.async_save(state, storage_writer=Slow(tmp_path / "own"))
    time.sleep(0.1)
    OfDcp(state).save(state, tmp_path / "drain")
    assert (tmp_path / "own/.metadata").exists()
    saving.result()


@pytest.mark.parametrize(("of_round", "stays"), [("stopped", False), ("later", True)])
def test_a_launcher_removes_the_placeholder_of_the_round_that_it_has_stopped(tmp_path, monkeypatch, of_round, stays):
    monkeypatch.setenv(worker.JOB_UID, "job")
    monkeypatch.setenv(worker.ROUND_UID, of_round)
    (folder := Folder(tmp_path / ".rescue/points-1")).write(placeholder=str(path := tmp_path / "step-3"))
    placeholder.make(path)

    async def stop():
        rescues = ActiveRescues(options("--rescue"), "node", print, print)
        rescues._trainings.of_job, rescues._round_uid = (str(folder.stem),), "stopped"
        await rescues.repair()
        rescues.close()

    asyncio.run(stop())
    assert path.exists() == stays


def test_the_random_state_that_older_dtensors_keep_is_put_back(monkeypatch):
    tracker = SimpleNamespace(rng_states={"parallel-rng": torch.arange(16, dtype=torch.uint8)})
    monkeypatch.setattr(_random, "_rng_tracker", tracker)
    saved = generators.read()
    tracker.rng_states["parallel-rng"] = torch.zeros(16, dtype=torch.uint8)
    generators.put(saved)
    assert tracker.rng_states["parallel-rng"].tolist() == list(range(16))

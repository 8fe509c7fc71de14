"""`rdzvctl rescues` on the files of a real loop, and on the parts of many ranks."""

import copy
import errno
import itertools
import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.testing import assert_close

from rdzv import ctl
from rdzv.rescue.saved import own_checkpoints, safetensors
from rdzv.rescue.saved.assembly import Assembly, NeedsScript
from rdzv.rescue.saved.with_torch import Tensors
from rdzv.rescue.storage.core.manifest import MAGIC
from rdzv.rescue.storage.core.owner import Owner
from rdzv.rescue.storage.mover_calls import keyed
from rdzv.rescue.storage.places import claims, nearby
from rdzv.rescue.storage.places.bucket import Bucket
from rdzv.rescue.storage.places.shards import InSlot
from tests.rescue.unit.worker.later_job import end_job, files_of
from tests.rescue.unit.worker.loop_job import Script

STEP = 8
EXACTLY = {"rtol": 0, "atol": 0}


class Varied(Script):
    """It has a tied weight, a frozen one, a buffer that steps replace, and a schedule."""

    def __init__(self, breaks_at):
        super().__init__(breaks_at)
        self.model.tied = self.model[0].weight
        self.model.frozen = torch.nn.Parameter(torch.ones(3, dtype=torch.bfloat16), requires_grad=False)
        self.model.register_buffer("seen", torch.zeros(1))
        self.optimizer.param_groups[0]["betas"] = [0.8, 0.9]

    def learn(self, batch):
        super().learn(batch)
        self.model.seen = self.model.seen + 1
        self.optimizer.param_groups[0]["lr"] *= 0.9
        self.optimizer.state[self.model.tied]["count"] = self.state.step
        if self.state.step == STEP:
            torch.save({"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}, "wanted.pt")


@pytest.fixture
def rdzvctl(capsys):
    def run(*words, code=0):
        capsys.readouterr()
        ended_with = ctl.run(["rescues", *map(str, words)], {})
        output = "".join(capsys.readouterr())
        assert ended_with == code, output
        assert not code or output.count("\n") == 1
        return output

    return run


@pytest.fixture
def saved(job):
    job.fail(Varied.by_epochs, Varied(("backward", STEP)))
    return end_job(job)


def upload(job, place):
    bucket = Bucket(str(place))
    for slot in job.slots:
        if (label := slot.label()) is not None:
            bucket.index().announce(label.training.encode(), Owner(job="job"))
            bucket.write(InSlot(slot, keyed(label)), {}, lambda: None)
    return bucket


@pytest.mark.parametrize("place", ["folder", "file", "bucket"])
def test_a_step_is_listed_exported_and_removed(job, rdzvctl, tmp_path, place):
    if place == "file":
        job.slots = []
    job.fail(Varied.by_epochs, Varied(("backward", STEP)))
    where = [tmp_path / "bucket"] if place == "bucket" else []
    bucket = upload(job, tmp_path / "bucket")
    folder = end_job(job)
    claims.renew(folder, claims.JobClaim(command="", trainings=[]))
    before = files_of(folder)
    (row,) = json.loads(rdzvctl("list", *where, "-o", "json"))
    path = row["path"]
    assert (row["step"], row["is_whole"], row["is_training"]) == (STEP, True, True)
    assert f"--rescue-from={path} " in rdzvctl("list", *where)

    wanted = torch.load("wanted.pt")
    assert rdzvctl("export", path, "weights") == f"Step {STEP} is in weights.\n"
    assert_close(load_file("weights/model.safetensors"), wanted["model"], **EXACTLY)
    rdzvctl("export", path, "all.pt", "--optimizer")
    assert_close(torch.load("all.pt", weights_only=True), wanted | {"step": STEP}, **EXACTLY)
    assert "weights exists" in rdzvctl("export", path, "weights", code=1)

    assert "still trains" in rdzvctl("remove", path, "--yes", code=1)
    assert files_of(folder) == before
    bucket.index().note_end("job")
    claims.renew(folder, claims.JobClaim(command="", trainings=[], has_left=True))
    assert "add --yes" in rdzvctl("remove", path, code=2)
    rdzvctl("remove", path, "--yes")
    assert json.loads(rdzvctl("list", *where, "-o", "json")) == []
    rdzvctl("export", path, "again", code=3)


def test_the_list_has_the_run_id(job, rdzvctl, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "llama-7")
    job.fail(Varied.by_epochs, Varied(("backward", STEP)))
    end_job(job)
    assert " llama-7 " in rdzvctl("list")


@pytest.mark.parametrize("kind", [torch.float8_e4m3fn, torch.float8_e4m3fnuz, torch.float8_e5m2fnuz])
def test_safetensors_reads_the_small_floats_of_an_export(job, rdzvctl, kind):
    script = Varied(("backward", STEP))
    script.model.register_buffer("scales", torch.tensor([0.5, 2.0]).to(kind))
    job.fail(Varied.by_epochs, script)
    rdzvctl("export", end_job(job).stem, "weights.safetensors")
    scales = load_file("weights.safetensors")["scales"]
    assert (scales.dtype, scales.float().tolist()) == (kind, [0.5, 2.0])


def test_the_list_needs_neither_torch_nor_pickle(saved):
    source = "import pickle, sys; sys.modules['torch'] = None; from rdzv.ctl import main\n"
    source += "sys.addaudithook(lambda event, _: event == 'pickle.find_class' and sys.exit(1)); sys.exit(main())"
    output = subprocess.check_output([sys.executable, "-c", source, "rescues", "list", "..", "-o", "name"], text=True)
    assert output == f"{saved.stem}\n"


def test_damage_anywhere_gives_one_line_and_no_output(saved, rdzvctl):
    (shard,) = saved.file(".shards").glob(f"*-step-{STEP}-*/*.shard")
    content = shard.read_bytes()
    places = [30, *range(1 << 16, len(content), (len(content) - (1 << 16)) // 20)]
    places = [at for at in places if not 0 <= at - content.rindex(MAGIC) < len(MAGIC)]  # as if it had no manifest
    for damaged in (*(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :] for at in places), content[:-9]):
        shard.write_bytes(damaged)
        for options in ((), ("--optimizer",)):
            assert "damaged" in rdzvctl("export", saved.stem, "weights", *options, code=1)
    assert os.listdir() == ["wanted.pt"]
    assert json.loads(rdzvctl("list", "-o", "json"))[0]["step"] < STEP


def test_a_full_disk_gives_one_line_and_no_output(saved, rdzvctl, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    for options in ((), ("--optimizer",)):
        assert "No space left" in rdzvctl("export", saved.stem, "weights", *options, code=1)
    assert os.listdir() == ["wanted.pt"]


def test_the_frozen_weights_below_an_adapter_are_named(job, rdzvctl):
    script = Varied(("backward", STEP))
    script.model.peft_config = {}
    job.fail(Varied.by_epochs, script)
    assert "such as frozen ones: frozen." in rdzvctl("export", end_job(job).stem, "adapter.safetensors")
    assert script.model.load_state_dict(load_file("adapter.safetensors"), strict=False) == (["frozen"], [])


class Averaged(Script):
    def __init__(self, breaks_at):
        super().__init__(breaks_at)
        self.ema = copy.deepcopy(self.model)
        self.teacher = copy.deepcopy(self.model)

    def learn(self, batch):
        super().learn(batch)
        with torch.no_grad():
            for average, weight in zip(self.ema.parameters(), self.model.parameters(), strict=True):
                average.lerp_(weight, 0.1)


def test_an_average_outside_of_the_state_is_named_with_the_advice_for_a_loop(job, rdzvctl):
    job.fail(Averaged.by_epochs, Averaged(("backward", STEP)))
    output = rdzvctl("export", end_job(job).stem, "weights")
    assert "also has `self.ema`, which" in output
    assert ("let the script save" in output, "--rescue-export" in output) == (True, False)


@pytest.mark.parametrize("file", ["model.safetensors", "pytorch_model.bin", ""])
def test_other_keys_of_a_trainers_checkpoint_are_named(tmp_path, file):
    weights = {"weight": torch.ones(1)}
    checkpoint = tmp_path if file else tmp_path / "last.ckpt"
    save = save_file if file.endswith("safetensors") else torch.save
    save(weights if file else {"state_dict": weights}, checkpoint / file)
    record = {"checkpoints": [{"path": str(checkpoint)}, {"path": str(tmp_path / "gone")}]}
    assert not own_checkpoints.difference(record, {"weight", "tied"}, has_own_save=True)
    line = own_checkpoints.difference(record, {"encoder.weight"}, has_own_save=False)
    assert line.endswith("such as `weight`, and has others such as `encoder.weight`")
    assert own_checkpoints.difference({}, {"weight"}, has_own_save=True) == own_checkpoints.MAY_DIFFER


@pytest.mark.parametrize(("limit", "why"), [("FOLDERS_MAX", "3 folders"), ("ENTRIES_MAX", "3 entries")])
def test_a_search_that_is_cut_says_so(rdzvctl, tmp_path, monkeypatch, limit, why):
    for number in range(4):
        (tmp_path / str(number)).mkdir()
    assert "was cut" not in rdzvctl("list", tmp_path)
    monkeypatch.setattr(nearby, limit, 3)
    assert f"was cut, so rescues may be missing: {tmp_path} has more than {why}" in rdzvctl("list", tmp_path)


def test_the_list_reads_a_folder_once_and_counts_unfinished_files(saved, rdzvctl, monkeypatch):
    before = saved.state_bytes()
    saved.file(".0123abcd.tmp").write_bytes(b"half")
    monkeypatch.setattr("rdzv.rescue.storage.places.folder.forget_cached", id)  # it only opens the folder
    read = []
    for name in ("scandir", "listdir"):
        stock = getattr(os, name)
        monkeypatch.setattr(os, name, lambda path, stock=stock: read.append(str(path)) or stock(path))
    (row,) = json.loads(rdzvctl("list", "-o", "json"))
    assert (read.count(str(saved.stem.parent)), row["size_bytes"]) == (1, before + 4)


def test_the_files_of_another_program_are_not_removed(rdzvctl, tmp_path):
    (tmp_path / "model.json").write_text('{"version": 1}')
    (tmp_path / "model.shards/train").mkdir(parents=True)
    (tmp_path / "model.shards/train/0.shard").touch()
    rdzvctl("remove", tmp_path / "model", "--yes", code=3)


def test_the_question_names_a_checkpoint_of_the_script(saved, rdzvctl):
    saved.file(".before").touch()
    assert f"checkpoint {saved.file('.before')}" in rdzvctl("remove", saved.stem, code=2)


def test_a_snapshot_is_listed_without_its_record_and_under_any_path(saved, rdzvctl):
    saved.file(".json").unlink()
    saved.stem.parent.rename(os.fsdecode(b".caf\xe9.rescue"))
    (row,) = json.loads(rdzvctl("list", "-o", "json"))
    assert (row["step"], row["is_whole"]) == (STEP, True)


WHOLE = torch.arange(5.0 * 7 * 3).view(5, 7, 3)


class Rank(Tensors):
    def __init__(self, cuts, whole=WHOLE):
        super().__init__({("weight", ""): whole[tuple(slice(*cut) for cut in cuts)].contiguous()})
        self._begin = [begin for begin, _ in cuts]

    def table(self):
        return [part._replace(whole=WHOLE.shape, begin=self._begin) for part in super().table()]

    def blocks(self, parts):
        for at, block in super().blocks(parts):
            yield from ((at + begin, block[begin : begin + 50]) for begin in range(0, len(block), 50))


def ranks_with(*edges):
    return list(map(Rank, itertools.product(*map(itertools.pairwise, edges))))


@pytest.mark.parametrize(
    "edges", itertools.product([(0, 5), (0, 2, 4, 5, 5)], [(0, 7), (0, 4, 7)], [(0, 3), (0, 1, 3)])
)
def test_the_parts_of_any_mesh_are_put_together_in_files_of_a_limited_size(edges, tmp_path, monkeypatch):
    monkeypatch.setattr(safetensors, "FILE_BYTES_MAX", WHOLE.nbytes)
    assembly = Assembly(ranks_with(*edges) * 2)
    assembly.require_whole("weight")
    with ExitStack() as stack:
        writer = safetensors.Writer(tmp_path, 1, stack)
        writer.add_model("model", dict.fromkeys("ab", assembly.parts["weight"][0]))
        assembly.copy({"weight"}, writer.put, lambda _: None)
    files = json.loads(Path(tmp_path, "model.safetensors.index.json").read_text())["weight_map"]
    for key in "ab":
        assert_close(load_file(tmp_path / files[key]), {key: WHOLE}, **EXACTLY)


def test_parts_that_are_not_one_tensor_are_refused():
    with pytest.raises(NeedsScript, match="do not cover"):
        Assembly(ranks_with((0, 3), (0, 7), (0, 3)) + ranks_with((2, 4), (0, 7), (0, 3))).require_whole("weight")
    cuts = [(0, size) for size in WHOLE.shape]
    with pytest.raises(NeedsScript, match="differ"):
        Assembly([Rank(cuts), Rank(cuts, -WHOLE)]).copy({"weight"}, lambda *_: None, lambda _: None)

"""What the health checks make of GPUs and ports. The GPUs are read by the real probe, from a stand-in for NVML."""

import asyncio
import os

import pytest

from rdzv.node.agent.failures import hardware
from rdzv.node.agent.failures.hardware import Baseline
from rdzv.node.agent.hardware_readings import HardwareReading
from rdzv.node.cli.options import parse
from rdzv.node.launcher.health import gpus as gpus_module
from rdzv.node.launcher.health import infiniband
from rdzv.node.launcher.health.gpus import Gpus
from rdzv.node.launcher.health.infiniband import RdmaPorts, is_selected
from rdzv.node.launcher.health.script_choice import script_choice
from rdzv.node.processes.supervisor import Supervisor
from tests.cuda.host import NO_COMPILER, Host, NvmlError

needs_nvml = pytest.mark.system(NO_COMPILER)
TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 9, in <module>\n'
CRASHED = hardware.failed([f"{TRACEBACK}torch.AcceleratorError: CUDA error: uncorrectable NVLink error detected"])
BAD_SAMPLE = hardware.failed([f"{TRACEBACK}ValueError: a bad sample\n[W ProcessGroupNCCL.cpp:1] WARNING: not called"])


class Checked:
    """A host whose GPUs are read as a launcher does."""

    def __init__(self, folder, loop):
        self.host, self._run = Host(folder), loop.run_until_complete
        self._supervisor = self._run(Supervisor.start(lambda _: None))
        self._tasks = loop
        self._gpus = None

    def start(self, count=8, **env):
        """Make the first reading, and return its findings."""
        self.release()
        environ = {**os.environ, **self.host.env, **env}
        visible = environ.get("CUDA_VISIBLE_DEVICES")
        self._gpus, self.baseline = Gpus(environ, visible, count, self._supervisor, self._tasks), Baseline()
        return self.check()

    def check(self, how=CRASHED, *, afresh=False):
        """Return the texts of the findings."""
        self.reading = self._run(self._gpus.read_afresh() if afresh else self._gpus.read())
        self.event = hardware.events(self.baseline, self.reading, (), how)
        self.warnings = list(hardware.warnings(self.reading))
        found, self.doubts = hardware.findings(self.reading), hardware.doubts(self.baseline, self.reading)
        self.baseline = self.baseline.after(self.reading, resets_memory=not self.baseline.memory)
        return [it.text for it in found]

    def name(self, gpu):
        return f"GPU {gpu} ({self.host.uuid(gpu)[:12]})"

    def release(self):
        if self._gpus is not None:
            self._run(self._gpus.release())
            self._run(asyncio.sleep(0))
            self._run(self._supervisor.stop_helper(gpus_module.HELPER))

    def close(self):
        self.release()
        self._run(self._supervisor.close())


@pytest.fixture
def node(tmp_path):
    loop = asyncio.new_event_loop()
    node = Checked(tmp_path, loop)
    yield node
    node.close()
    loop.close()


@needs_nvml
def test_each_fault_makes_a_node_unfit_until_it_is_gone(node):
    assert node.start() == []
    for setting, value, why in [
        ("error", NvmlError.GPU_IS_LOST, "is lost"),
        ("error", NvmlError.RESET_REQUIRED, "needs a reset"),
        ("recovery_action", 1, "needs a reset"),
        ("recovery_action", 2, "needs a reboot"),
        ("recovery_action", 4, "needs a reset"),
        ("remap_failed", 1, "has failed to remap a row of its memory"),
        ("error", NvmlError.UNKNOWN, "does not answer (Unknown Error)"),
    ]:
        node.host.set(3, **{setting: value})
        assert node.check() == [f"{node.name(3)} {why}"]
        node.host.set(3, **{setting: 0})
        assert node.check() == []
    node.host.set(3, links_down=2)
    assert (node.check(), node.doubts) == ([], (f"{node.name(3)} has lost NVLink 0, 1",))


@needs_nvml
def test_a_new_probe_finds_that_known_gpus_can_no_longer_be_opened(node):
    assert node.start(count=1) == []
    node.host.set(nvml_error=NvmlError.UNKNOWN)
    assert node.check() == []
    node.host.xid(0, 48)
    (finding,) = node.check(afresh=True)
    assert finding.startswith(f"{node.name(0)} can no longer be opened: ")
    assert node.reading.xids == ((node.name(0), 48),)
    node.host.set(nvml_error=0)
    assert node.check(afresh=True) == []


@needs_nvml
def test_a_new_probe_proves_nothing_if_nvml_has_never_worked(node):
    node.host.set(nvml_error=NvmlError.UNKNOWN)
    assert node.start() == node.check(afresh=True) == []


@needs_nvml
def test_a_gpu_that_is_dead_at_the_start_is_a_fault_if_another_one_answers(node):
    node.host.set(1, error=NvmlError.UNKNOWN)
    assert node.start(count=2) == ["GPU 1 does not answer (Unknown Error)"]
    assert len(node.start(CUDA_VISIBLE_DEVICES=node.host.uuid(1))) == 1
    assert node.start(count=1) == []
    for gpu in range(8):
        node.host.set(gpu, error=NvmlError.UNKNOWN)
    assert (node.start(count=1), node.doubts) == ([], ("GPU 0 does not answer (Unknown Error)",))


@needs_nvml
def test_a_gpu_that_the_job_may_not_use_proves_nothing(node):
    node.host.set(5, recovery_action=1)
    assert (node.start(count=None), node.doubts) == ([], (f"{node.name(5)} needs a reset",))
    for how, explains in ((BAD_SAMPLE, False), (CRASHED, True)):
        node.host.xid(5, 48)
        assert (node.check(how), node.event[1]) == ([], explains)


@pytest.mark.parametrize(
    ("text", "visible", "expected"),
    [
        ("import os", "4,5", ("4,5", True)),
        ("'Run: CUDA_VISIBLE_DEVICES=0 python train.py'\nx.to('cuda:0')  # or 'cuda:1'", None, (None, True)),
        ("os.environ['CUDA_VISIBLE_DEVICES'] = '2,3'", None, ("2,3", False)),
        ("os.environ['CUDA_VISIBLE_DEVICES'] = '2,3'", "2,3", ("2,3", True)),
        ("os.environ['CUDA_VISIBLE_DEVICES'] = args.gpus", "0,1", ("0,1", False)),
        ("os.environ['CUDA_VISIBLE_DEVICES'] = ','.join(free)", None, (None, False)),
        ("model.to('cuda:2')", None, (None, False)),
        ("torch.device('cuda', 2)", None, (None, False)),
        ("torch.cuda.set_device(int(os.environ['LOCAL_RANK']) + 2)", None, (None, False)),
        ("model.to(f'cuda:{args.gpus[local_rank]}')", None, (None, False)),
        ("torch.cuda.set_device(int(os.environ['LOCAL_RANK']))\ny = x.cuda(rank) + 1", None, (None, True)),
        ("x.to(f'cuda:{os.environ[name]}') + 1\ntorch.device('cuda', local_rank)", None, (None, True)),
        ("#!/bin/sh\nexport CUDA_VISIBLE_DEVICES=2,3\nexec python train.py", None, ("2,3", False)),
        ('#!/bin/sh\nCUDA_VISIBLE_DEVICES="$((LOCAL_RANK + 2))" python train.py', None, (None, False)),
    ],
)
def test_a_script_may_choose_its_gpus(tmp_path, text, visible, expected):
    (tmp_path / "train").write_text(text)
    argv = ["--no-python", "sh"] if text.startswith("#!") else []
    assert script_choice(parse([*argv, str(tmp_path / "train")], {})).gpus(visible) == expected


@pytest.mark.parametrize("command", [["python", "-u", "train.py"], ["sh", "run.sh"], ["./train.py"]])
def test_a_script_behind_another_program_may_choose_its_gpus(tmp_path, monkeypatch, command):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("os.environ['CUDA_VISIBLE_DEVICES'] = '2,3'")
    (tmp_path / "run.sh").write_text('exec python train.py "$@"')
    assert script_choice(parse(["--no-python", *command], {})).gpus(None) == ("2,3", False)


@needs_nvml
def test_a_gpu_that_disappears_is_missed_although_the_others_move_up(node):
    node.start()
    node.release()
    node.host.set(2, absent=1)
    assert node.check() == [f"{node.name(2)} has disappeared"]


@needs_nvml
def test_a_lost_gpu_stays_lost_until_it_answers_and_no_other_counts_as_lost(node):
    node.start()
    for error in (NvmlError.GPU_IS_LOST, NvmlError.UNKNOWN):
        node.host.set(2, error=error)
        node.release()
        assert node.check() == [f"{node.name(2)} is lost"]
    node.host.set(2, error=0)
    assert node.check() == []
    node.host.set(2, error=NvmlError.GPU_IS_LOST)  # now it belongs to another job
    assert (node.start(CUDA_VISIBLE_DEVICES=node.host.uuid(5)), len(node.reading.gpus)) == ([], 1)


@needs_nvml
def test_healthy_hosts_raise_no_false_alarm(node):
    node.host.set(0, links_down=18)  # a PCIe card without a bridge
    node.host.set(1, links=12)  # an A100 has fewer links than NVML allows
    node.host.set(2, consumer=1)  # an RTX 4090 has no row remapping, and its recovery action is undefined
    node.host.set(3, memory_error=NvmlError.NO_PERMISSION)  # under MIG
    node.host.set(4, fabric_state=1, cluster=7)  # IMEX or the fabric is not ready, and this host does not need it
    node.host.set(5, ecc_earlier=9, ecc_uncorrected=2, remapped_rows=3)  # history
    node.host.set(6, error=NvmlError.NO_PERMISSION)
    node.host.set(7, used_mib=30_000)  # another job
    assert node.start() == []  # and this machine has none of NVIDIA's device files
    node.host.set(5, ecc_corrected=1000)
    assert (node.check(), node.warnings, node.event) == ([], [], ("", False))
    assert (hardware.held_memory(node.baseline, node.reading), node.doubts) == ({}, ())
    assert (len(node.reading.gpus), hardware.domain(node.reading)) == (7, "")


@needs_nvml
def test_a_state_that_allows_training_is_only_a_warning(node):
    node.start()
    node.host.set(0, recovery_action=3)
    node.host.set(1, recovery_action=99)
    node.host.set(2, remap_pending=1)
    assert (node.check(), len(node.warnings)) == ([], 3)


@needs_nvml
def test_an_xid_explains_a_failure_and_costs_no_seat(node):
    node.host.xid(0, 79)  # before the job
    node.start()
    for xids, text, is_fault in [
        ([], "", False),
        ([31], "reported Xid 31, usually a fault of the program", False),
        ([145], "reported Xid 145, NVLink error", True),
        ([109], "reported Xid 109, context switch timeout", True),
        ([45] * 13_000, "", False),
        ([45, 79, 79, 13, 154], "reported Xid 79, fell off the bus", True),
        ([94], "reported Xid 94, contained ECC error", True),
    ]:
        node.host.xid(3, *xids)
        assert (node.check(), node.event) == ([], (text and f"{node.name(3)} {text}", is_fault))
    node.host.xid(3, 149)  # fatal or not, by a sub-code
    assert (node.check(BAD_SAMPLE), node.event) == ([], (f"{node.name(3)} reported Xid 149", False))
    node.host.set(3, ecc_uncorrected=1)
    assert (node.check(), node.event) == ([], (f"{node.name(3)} has new uncorrected ECC errors", True))


@needs_nvml
def test_only_the_gpus_of_the_job_are_checked(node):
    node.host.set(5, recovery_action=1)
    assert node.start(count=4) == []
    assert node.start(CUDA_VISIBLE_DEVICES="6,7,GPU-none,MIG-1") == []
    for visible in ("5", node.host.uuid(5), node.host.uuid(5)[:12]):
        assert node.start(CUDA_VISIBLE_DEVICES=visible) == [f"{node.name(5)} needs a reset"]
    node.host.set(0, model=2)  # CUDA may now count in another order
    assert node.start(CUDA_VISIBLE_DEVICES="5") == []
    assert node.start(CUDA_VISIBLE_DEVICES="5", CUDA_DEVICE_ORDER="PCI_BUS_ID") != []


@needs_nvml
def test_unknown_is_not_unfit(node, monkeypatch):
    node.host.set(nvml_error=NvmlError.DRIVER_NOT_LOADED)
    assert (node.start(), node.warnings) == ([], []), "a host may only have the library"
    node.host.set(nvml_error=NvmlError.VERSION_MISMATCH)
    assert (node.start(), len(node.warnings)) == ([], 1)
    node.host.set(nvml_error=0)
    assert (node.check(), len(node.reading.gpus)) == ([], 8)
    monkeypatch.setattr(gpus_module, "QUERY_S", 1.0)
    node.host.xid(3, 119)
    node.host.set(3, hangs=1)
    assert (node.check(), node.warnings) == ([], ["the GPUs are not checked: NVML does not answer within 1 s"])
    assert node.event == (f"{node.name(3)} reported Xid 119, firmware timeout", True)
    node.host.set(3, hangs=0, recovery_action=1)
    assert node.check() == [f"{node.name(3)} needs a reset"]


@needs_nvml
def test_a_probe_that_was_killed_is_replaced(node):
    node.start()
    node._run(node._supervisor.stop_helper(gpus_module.HELPER))
    node.host.set(3, recovery_action=1)
    assert node.check() == [f"{node.name(3)} needs a reset"]


@needs_nvml
def test_the_nvlink_domain_is_named_as_kubernetes_does(node):
    for gpu in range(8):
        node.host.set(gpu, cluster=7, clique=3)
    node.start()
    assert hardware.domain(node.reading) == "00000000-0000-0000-0000-000000000007.3"


def set_ports(root, **states):
    for device, state in states.items():
        (root / device / "ports" / "1").mkdir(parents=True, exist_ok=True)
        (root / device / "ports" / "1" / "state").write_text(f"{state}\n")


def test_only_a_port_that_was_active_and_that_nccl_uses_counts(tmp_path):
    set_ports(tmp_path, mlx5_0="4: ACTIVE", mlx5_1="1: DOWN", mlx5_2="4: ACTIVE", mlx5_3="4: ACTIVE")
    os.mkfifo(tmp_path / "mlx5_0/ports/1/counters")  # a read of anything but `state` would hang
    ports = RdmaPorts({"NCCL_IB_HCA": "^mlx5_2"}, str(tmp_path))
    baseline = Baseline().after(HardwareReading(ports=ports.read()), resets_memory=True)

    def check():
        return hardware.doubts(baseline, HardwareReading(ports=ports.read()))

    set_ports(tmp_path, mlx5_2="1: DOWN")
    assert check() == ()
    set_ports(tmp_path, mlx5_0="2: INIT")
    (tmp_path / "mlx5_3").rename(tmp_path / ".gone")
    assert check() == ("port mlx5_0:1 is down", "port mlx5_3:1 is down")
    assert not RdmaPorts({"NCCL_IB_DISABLE": "1"}, str(tmp_path)).exist
    assert not RdmaPorts({}, str(tmp_path / "none")).exist


@pytest.mark.parametrize(
    ("variable", "selected"),
    [
        ("", "mlx5_1:1 mlx5_1:2 mlx5_10:1"),
        ("mlx5_1", "mlx5_1:1 mlx5_1:2 mlx5_10:1"),
        ("=mlx5_1:2,mlx5_10", "mlx5_1:2 mlx5_10:1"),
        ("^=mlx5_1", "mlx5_10:1"),
        ("=mlx5_1::0:0", "mlx5_1:1 mlx5_1:2"),
    ],
)
def test_ports_are_selected_as_by_nccl(variable, selected):
    names = ("mlx5_1:1", "mlx5_1:2", "mlx5_10:1")
    assert [name for name in names if is_selected(variable, *name.split(":"))] == selected.split()


def test_nccls_files_select_ports_and_it_skips_devices_that_it_cannot_open(tmp_path, monkeypatch):
    set_ports(tmp_path, mlx5_0="4: ACTIVE", mlx5_1="4: ACTIVE", mlx5_2="4: ACTIVE")
    (tmp_path / "site").write_text("NCCL_IB_HCA=^mlx5_0\n")
    (tmp_path / "own").write_text("#NCCL_IB_DISABLE=1\nNCCL_IB_HCA==mlx5_0")
    monkeypatch.setattr(infiniband, "SITE_CONF", str(tmp_path / "site"))

    def used(conf, **environ):
        return sorted(
            RdmaPorts({"NCCL_CONF_FILE": str(tmp_path / conf), **environ}, str(tmp_path), str(tmp_path)).read()
        )

    assert used("own") == ["mlx5_0:1"]
    assert used("own", NCCL_IB_HCA="mlx5_2") == ["mlx5_2:1"]
    for number in (1, 2):
        (tmp_path / f"mlx5_{number}/device/infiniband_verbs/uverbs{number}").mkdir(parents=True)
    (tmp_path / "uverbs1").touch()
    assert used("none") == ["mlx5_1:1"]


@needs_nvml
def test_a_slow_nvml_is_waited_for_while_it_answers(node, monkeypatch):
    node.start()
    monkeypatch.setattr(gpus_module, "QUERY_S", 1.5)
    node.host.set(query_ms=10, nvml_takes_turns=1)  # over 200 queries
    assert (node.check(), node.warnings, len(node.reading.gpus)) == ([], [], 8)
    monkeypatch.setattr(gpus_module, "START_S", 1.0)
    assert (node.check(), node.warnings) == ([], ["the GPUs are not checked: NVML does not answer within 1 s"])

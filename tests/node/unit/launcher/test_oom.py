"""Counting the processes that the kernel killed for lack of memory, in file trees as Linux has them."""

from __future__ import annotations

from pathlib import Path

from rdzv.node.launcher.oom import moved, oom_kills
from rendezvousd.common.host_memory import with_limit
from rendezvousd.common.memory import is_killed_as_group, limit_bytes
from rendezvousd.core.exit_text import describe_end
from rendezvousd.core.membership.node import Failure


def tree(root: Path, files: dict[str, str]) -> str:
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return str(root)


def test_the_count_of_the_own_cgroup_overrides_that_of_the_host(tmp_path: Path) -> None:
    files = {
        "proc/vmstat": "pgfault 7\noom_kill 3\noom_kill_x 9\n",
        "proc/self/cgroup": "0::/job/step 1\n",
        "sys/fs/cgroup/memory.events": "oom 8\noom_kill 8\n",
        "sys/fs/cgroup/job/step 1/memory.events": "low 0\noom 2\noom_kill 2\noom_group_kill 0\n",
    }
    root = tree(tmp_path, files)
    before = oom_kills(root)
    assert before == (2,)
    tree(tmp_path, {"proc/vmstat": "oom_kill 4\n"})
    assert not moved(before, oom_kills(root)), "another user's process was killed"
    tree(tmp_path, {"sys/fs/cgroup/job/step 1/memory.events": "oom_kill 3\n"})
    assert moved(before, oom_kills(root))


def test_in_a_container_the_cgroup_is_the_top_of_the_mount(tmp_path: Path) -> None:
    files = {"proc/self/cgroup": "0::/docker/abc\n", "sys/fs/cgroup/memory.events": "oom_kill 5\n"}
    assert oom_kills(tree(tmp_path, files)) == (5,)


def test_a_cgroup_without_the_controller_has_the_count_of_its_parent(tmp_path: Path) -> None:
    files = {"proc/self/cgroup": "0::/job/task\n", "sys/fs/cgroup/job/memory.events": "oom_kill 5\n"}
    assert oom_kills(tree(tmp_path, {**files, "proc/vmstat": "oom_kill 9\n"})) == (5,)


def test_cgroup_version_1_has_the_count_in_another_file(tmp_path: Path) -> None:
    files = {
        "proc/self/cgroup": "9:cpu,cpuacct:/a\n4:memory:/a\n0::/\n",
        "sys/fs/cgroup/memory/a/memory.oom_control": "oom_kill_disable 0\nunder_oom 0\noom_kill 4\n",
    }
    assert oom_kills(tree(tmp_path, files)) == (4,)


def test_the_count_of_the_host_is_used_where_the_cgroup_has_none(tmp_path: Path) -> None:
    """The top cgroup of version 2 has none."""
    assert oom_kills(tree(tmp_path, {"proc/self/cgroup": "0::/\n", "proc/vmstat": "oom_kill 3\n"})) == (3,)


def test_a_kernel_without_a_count_has_killed_no_process(tmp_path: Path) -> None:
    assert oom_kills(tree(tmp_path, {"proc/self/cgroup": "\nnonsense\n"})) == (0,)
    assert not moved((0,), (0,))
    now = oom_kills()
    assert not moved(now, now)


def test_a_mover_knows_whether_its_death_would_end_its_container(tmp_path):
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/step/task\n")
    (step := tmp_path / "sys/fs/cgroup/step").mkdir(parents=True)
    assert not is_killed_as_group(tmp_path)
    for value in (0, 1):
        (step / "memory.oom.group").write_text(f"{value}\n")
        assert is_killed_as_group(tmp_path) == value


def test_the_cause_names_the_host_memory_with_its_lowest_limit(tmp_path: Path) -> None:
    files = {
        "proc/meminfo": "MemTotal:       8000000 kB\n",
        "proc/self/cgroup": "0::/job/step\n",
        "sys/fs/cgroup/job/step/memory.events": "oom_kill 1\n",
        "sys/fs/cgroup/job/step/memory.max": "max\n",
    }
    assert limit_bytes(tree(tmp_path, files)) == 8_192_000_000
    limit = limit_bytes(tree(tmp_path, {"sys/fs/cgroup/job/memory.max": "2000000000\n"}))
    failure = Failure(rank=0, signal=9, kind="oom", text=with_limit("loading", limit))
    assert describe_end(failure) == "was killed: out of memory (host memory, limit 2.0 GB)"

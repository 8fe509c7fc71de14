"""Process groups and wrappers that a script keeps from one round to the next."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from rdzv.compat import torch_private
from rdzv.inprocess import group
from rdzv.inprocess.rounds import Loop, World
from tests.inprocess.unit.thread_ranks import Link
from tests.support.e2e.inprocess_jobs import needs_reconfigure
from tests.support.e2e.torch_version import TORCH

mesh_has_groups = pytest.mark.skipif(TORCH < (2, 13), reason="older meshes may have only the names of their groups")


@pytest.fixture
def world() -> World:
    """Return the world of a process that is alone."""
    return World(Loop(), None)


def wrapper(**options: Any) -> Any:
    return DistributedDataParallel(torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(4))), **options)


def record_size(sizes: list[int], bucket: Any) -> Any:
    sizes.append(bucket.buffer().numel())
    done = torch.futures.Future()
    done.set_result(bucket.buffer())
    return done


record_size.__annotations__ = {}  # DDP compares them with its own types


@pytest.mark.parametrize("option", ["static_graph", "find_unused_parameters", "gradient_as_bucket_view"])
def test_a_wrapper_that_was_reset_sends_the_messages_of_a_new_one(world: World, option: str) -> None:
    sizes: list[int] = []

    def messages() -> list[int]:
        sizes.clear()
        for _ in range(3):
            ddp(torch.ones(64)).sum().backward()
        return list(sizes)

    with world.process_group("gloo"):
        ddp = wrapper(bucket_cap_mb=0.01, **{option: True})
        ddp.register_comm_hook(sizes, record_size)
        of_a_new_one = messages()
        ddp(torch.ones(64))  # the round breaks before the backward pass
        torch_private.reset_wrapper(ddp)
        assert messages() == of_a_new_one


@needs_reconfigure
def test_a_kept_group_is_the_default_one_only_inside_its_blocks(world: World) -> None:
    found = set()
    for _ in range(3):
        with world.process_group("gloo", enable_reconfigure=True):
            other = dist.new_group()
            dist.barrier(other)
            found.add((dist.group.WORLD, other.group_name))
        assert not dist.is_initialized()
    assert len(found) == 1, "new workers meet survivors under this name"


@needs_reconfigure
def test_a_wrapper_that_would_hang_after_a_failure_is_refused_in_the_first_round(world: World) -> None:
    with world.process_group("gloo", enable_reconfigure=True), pytest.raises(ValueError, match="init_sync=False"):
        wrapper()
    with world.process_group("gloo"):
        wrapper()


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"backend": "nccl"}, "needs the backend 'gloo', not 'nccl'"),
        ({"backend": "gloo", "init_method": "rdzv://"}, "does not work with init_method"),
        ({"backend": "gloo"}, "needs torch 2.14 or newer"),
    ],
)
def test_a_group_that_cannot_be_kept_is_refused(
    world: World, monkeypatch: pytest.MonkeyPatch, options: dict[str, str], problem: str
) -> None:
    monkeypatch.delattr(dist.distributed_c10d, "_reconfigure", raising=False)
    with pytest.raises(ValueError, match=f"{problem}.*: leave it out"):
        world.process_group(enable_reconfigure=True, **options)


@pytest.mark.parametrize(
    ("make", "warnings"),
    [
        (wrapper, 1),
        (dist.new_group, 1),
        pytest.param(lambda: init_device_mesh("cpu", (1,)), 1, marks=mesh_has_groups),
        (object, 0),
    ],
    ids=["wrapper", "group", "mesh", "nothing"],
)
def test_a_script_that_holds_a_group_of_an_earlier_round_gets_one_warning(
    world: World,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    make: Callable[[], object],
    warnings: int,
) -> None:
    monkeypatch.setattr(group, "HELD_S", 0.0)
    with world.process_group("gloo"):
        _held = make()
    with world.process_group("gloo"):
        for _ in range(2):
            world._loop.need_groups().tidy()
    assert caplog.text.count("a process group of round 1 is still in use") == warnings


@pytest.mark.parametrize(
    ("make", "text", "has_note"),
    [(wrapper, "gloo: Connection reset", True), (object, "gloo: Connection reset", False), (wrapper, "shape", False)],
)
def test_the_error_of_a_collective_names_an_old_wrapper(
    make: Callable[[], object], text: str, has_note: bool, caplog, monkeypatch
) -> None:
    monkeypatch.setattr(Link, "report_failure", lambda *_: None)  # the launcher does not end the round
    world = World(Loop(lambda *_: Link()), None)  # type: ignore[arg-type]
    with world.process_group("gloo"):
        _held = make()
    with pytest.raises(RuntimeError) as raised, world.process_group("gloo"):
        raise RuntimeError(text)
    shown = raised.exconly() if sys.version_info >= (3, 11) else caplog.text
    assert ("still holds a process group of round 1" in shown) is has_note

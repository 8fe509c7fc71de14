"""The functions of rdzv.compat that depend on the version of CPython. CI runs this on each supported one."""

import contextlib
import ctypes
import gc
import itertools
import multiprocessing
import os
import pickle
import queue
import signal
import socket
import subprocess
import sys
import threading
import time
import types
import weakref
from concurrent.futures import ThreadPoolExecutor
from enum import Enum

import pytest

from rdzv.compat import branches, bytecode, frames, heap, library_private, liveness, native, patching, thread_states


class Thing:
    def name(self, prefix=""):
        return f"{prefix}thing"


def python(code):
    """For the functions that change a process for good."""
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)


def test_a_frame_shows_its_function_and_its_variables():
    shared = 1

    def outer(first, *more, named=2):
        own = shared
        return inner(), own

    def inner():
        frame = frames.caller()
        assert list(frames.stack())[:3] == [frames.caller(0), frame, frames.caller(2)]
        assert frames.of_threads()[threading.get_ident()] is not None
        assert (frames.module_of(frame), frames.function_of(frame)) == (__name__, "outer")
        assert (frames.file_of(frame), frames.line_of(frame)) == (__file__, bytecode.first_line_of(outer) + 2)
        assert frames.globals_of(frame) is globals()
        assert frames.arguments_of(frame) == ("first", "named")
        assert set(frames.variables_of(frame)) == {"first", "more", "named", "own", "shared", "inner"}
        assert [frames.is_of_closure(frame, it) for it in ("shared", "own")] == [True, False]
        assert (frames.is_function(frame), frames.is_generator(frame)) == (True, False)
        assert frames.locals_of(frame)["own"] == 1
        frames.assign(frame, {"own": 5})

    assert outer(0) == (None, 5)
    assert not eval("frames.is_function(frames.caller(0))")


def test_the_argument_of_a_generator_can_be_replaced():
    def numbers(first):
        yield first

    frame = frames.of_generator(made := numbers(1))
    assert frames.is_generator(frame)
    frames.assign(frame, {"first": 2})
    assert list(made) == [2]
    assert frames.of_generator(made) is None


@pytest.mark.skipif(sys.gettrace() is not None, reason="a debugger uses the copy")
def test_released_variables_keep_no_value_alive():
    def read():
        found = frames.locals_of(frames.caller())
        frames.release_locals(found)

    value = Thing()
    alive = weakref.ref(value)
    read()
    del value
    assert alive() is None
    kept = locals()
    read()
    assert "alive" in kept


def test_code_shows_what_it_reads_and_assigns():
    shared = 1

    def function(it):
        it.count = total = os.sep + str(shared)
        return (lambda: sys.path), (lambda: total)

    code = bytecode.code_of(function)
    assert bytecode.code_of(len) is None
    assert bytecode.closure_of(function) == {"shared": 1}
    assert set(bytecode.own_names_of(function)) == {"os", "sep", "str", "count"}
    assert bytecode.names_in(code) == {"os", "sep", "str", "count", "sys", "path"}
    assert bytecode.globals_in(code) == {"os", "str", "sys"}
    assert list(bytecode.attributes_assigned_in(code)) == ["count"]
    assert bytecode.variables_assigned_in(code) == ["total"]
    assert bytecode.named_in(function, "<lambda>") == bytecode.inner_of(code)[:1]


def test_a_position_shows_its_loops_and_its_live_variables():
    def here():
        position = frames.position_of(frames.caller())
        return list(bytecode.loop_variables_at(*position)), liveness.live_at(*position, True)

    def train(unused):
        total = 0
        for _epoch, _fold in [(0, 0)]:
            found = here()
        return found, total

    loops, live = train(0)[0]
    assert (loops, set(live) - {"here"}) == (["_epoch", "_fold"], {"total"})


def test_a_loop_shows_how_it_begins_and_ends():
    seen = []

    class Batches:
        def __iter__(self):
            seen.append(bytecode.calls_iter(frame := frames.caller()))
            return self._items(frame)

        def _items(self, frame):
            try:
                yield 0
            finally:
                seen.append(bytecode.breaks(frame))

    def run(fails):
        iter(Batches())
        for _ in Batches():
            if fails:
                raise KeyError
            break

    run(False)
    with contextlib.suppress(KeyError):
        run(True)
    assert seen == [True, False, True, True, False, False]


def test_the_lines_that_depend_on_a_flag():
    def log(self):
        if not self.is_open:
            os.makedirs("logs")
            self.is_open = True
        self.write()

    def show(self):
        return self.is_open

    found = branches.around_flag([bytecode.code_of(log)], "is_open", is_global=False)
    assert found == (frozenset({"os", "makedirs", "is_open"}), False, True, {"log"})
    assert branches.around_flag([bytecode.code_of(show)], "is_open", is_global=False) is None
    branch, other = branches.at_reads(list(map(bytecode.code_of, (log, show))), "is_open", ())
    assert (branch.assigned, branch.calls, other) == ({"is_open"}, 1, None)
    assert ("os", "makedirs") in branch.pairs
    assert "write" not in branch.names


def test_the_heap_shows_objects_and_their_references():
    items = [Thing()]
    assert not heap.is_held_outside(items, 0)
    [held] = [it for it in heap.instances_of(Thing) if it is items[0]]
    assert heap.is_held_outside(items, 0)
    assert heap.referents(items) == [held]
    assert any(it is items for it in heap.referrers(held))
    assert (heap.has_dict(Thing), heap.has_dict(list)) == (True, False)
    heap.keep_for_ever(held)
    alive = weakref.ref(items.pop())
    del held
    assert alive() is not None


def test_a_pause_of_the_collector_ends():
    before = gc.isenabled()
    with heap.without_collections():
        assert not gc.isenabled()
    assert gc.isenabled() == before


def test_an_islice_shows_its_position():
    next(made := itertools.islice(itertools.count(), 2, None, 3))
    assert (heap.slice_of(made), heap.slice_of(iter([]))) == ([5, -1, 3, 3], None)


def test_raw_memory():
    one, other = ctypes.create_string_buffer(b"abc"), ctypes.create_string_buffer(b"xbc")
    assert native.memcmp(ctypes.addressof(one), ctypes.addressof(other), 3)
    native.memory_at(ctypes.addressof(one), 3).cast("B")[0] = ord("x")
    assert native.bytes_at(ctypes.addressof(one), 3) == b"xbc"
    assert [native.is_shared_value(it) for it in (multiprocessing.RawValue("i"), one)] == [True, False]


def test_the_calls_of_the_system(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        assert [native.peer_port(it.fileno()) for it in (client, server)] == [server.getsockname()[1], 0]
    with (tmp_path / "file").open("wb") as file:
        native.start_writing(file.fileno())
    assert native.birth_of(str(tmp_path)).startswith(f"{tmp_path.stat().st_ino}-")
    assert native.birth_of(str(tmp_path / "none")) == ""


def test_a_timer_ends_a_process_whose_main_thread_is_stopped():
    ended = python(
        "import resource, time; from rdzv.compat import native; resource.setrlimit(resource.RLIMIT_CORE, (0, 0))\n"
        "native.relax_stream_capture(); native.allow_tracing(0); native.AbortTimer().start(1)\n"
        "native.stop_main_thread(); time.sleep(0.01); print('goes on')"
    )
    assert (ended.returncode, ended.stdout) == (-signal.SIGABRT, "")


def test_an_audit_hook_can_be_switched_off():
    ended = python(
        "import sys; from rdzv.compat import audit; seen = []\n"
        "audit.audit_with(lambda event, _: seen.append(event)); sys.audit('on'); audit.audit_with(); sys.audit('off')\n"
        "print('on' in seen, 'off' in seen)"
    )
    assert ended.stdout == "True False\n"


def test_the_private_names_of_the_standard_library():
    import multiprocessing.forkserver

    assert [library_private.is_enum(it) for it in (Enum("Kind", "one"), Thing)] == [True, False]
    assert library_private.IMPORTER in sys.modules
    assert library_private.start_method_of(multiprocessing.get_context("spawn").Process()) == "spawn"
    assert isinstance(library_private.new_fork_server(), multiprocessing.forkserver.ForkServer)
    items = queue.Queue()
    assert not library_private.has_waiters(items)
    (thread := threading.Thread(target=items.get, daemon=True)).start()
    while not library_private.has_waiters(items):
        time.sleep(0.001)
    items.put(None)
    thread.join()


@pytest.mark.parametrize("owner", [Thing, type("Heir", (Thing,), {}), Thing(), types.ModuleType("module")])
def test_a_patch_leaves_nothing_behind(owner):
    before = dict(vars(owner))
    with patching.replace(owner, "name", 1):
        assert owner.name == 1
    assert vars(owner) == before


def test_a_wrapped_method_gets_the_present_one_and_can_be_pickled():
    with patching.wrap(Thing, "name", lambda stock, it: stock(it, "some")):
        assert Thing().name() == "something"
        assert Thing.name.__name__ == "name"
        assert pickle.loads(pickle.dumps(Thing().name))() == "something"
    with patching.wrap(one := Thing(), "name", lambda stock: stock("no")):
        assert (one.name(), Thing().name()) == ("nothing", "thing")


def test_patches_may_end_in_any_order():
    one = Thing()
    first, second = (patching.replace(one, "name", it) for it in (1, 2))
    first.undo_if_last()
    assert one.name == 2
    first.undo()
    second.undo()
    assert vars(one) == {}


def test_an_idle_thread_of_a_pool_waits():
    with ThreadPoolExecutor(1) as pool:
        thread = pool.submit(threading.current_thread).result()
        assert thread_states.module_of(thread) == "concurrent.futures.thread"
        deadline = time.monotonic() + 30
        while thread_states.activity_of(thread) is not thread_states.Activity.WAITS:
            assert time.monotonic() < deadline
            time.sleep(0.001)


def test_sums_of_two_variables_are_found():
    def train(args, start):
        for index in range(3):
            print(start + index, index + args.first, index + 1, start * index)
            print(index + 1 + start, args["first"] - 1 + 2 * index, index - start)

    sums = [("start", "index"), ("index", "args.first"), ("index", "start"), ("args.first", "index")]
    assert list(bytecode.sums_in(train.__code__)) == sums


@pytest.mark.parametrize("lines", [1, 300])
def test_an_iterator_finds_the_variable_of_the_loop_that_calls_it(lines):
    found = []

    def epochs():
        found.extend(bytecode.variables_of_next_item(*frames.position_of(sys._getframe(1))))
        yield 0

    exec("for index in epochs():\n" + "    id(index)\n" * lines, {"epochs": epochs})
    assert found == ["index"]

"""server.py LISTENER MODULE...: import the modules, and fork a process for each proxy until stdin ends.

A name that ends with `.*` stands for a whole package.
"""

import atexit
import contextlib
import fcntl
import gc
import importlib
import io
import marshal
import os
import pkgutil
import runpy
import select
import signal
import socket
import sys
import threading
import types
import weakref
from typing import NamedTuple

REQUEST_BYTES = 1 << 17
DESCRIPTORS = 200


class Child(NamedTuple):
    proxy: socket.socket
    lifeline: int  # a pipe that ends with the proxy


def import_all(names):
    for name in names:
        module = importlib.import_module(name.removesuffix(".*"))
        if name.endswith(".*"):
            for found in pkgutil.walk_packages(module.__path__, f"{module.__name__}."):
                importlib.import_module(found.name)


def serve(listener):
    """Return a request and its descriptors in each forked process. The server itself never returns."""
    children = {}
    wakeup, signalled = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(signalled)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    while True:
        readable, _, _ = select.select([sys.stdin, wakeup, listener], [], [])
        if sys.stdin in readable:
            for pid in children:
                os.kill(pid, signal.SIGKILL)
            os._exit(0)
        if wakeup in readable:
            os.read(wakeup, 4096)
            reap(children)
        if listener in readable:
            proxy, _ = listener.accept()
            message, descriptors, _, _ = socket.recv_fds(proxy, REQUEST_BYTES, DESCRIPTORS)
            if not message:
                continue
            lifeline = descriptors.pop(0)
            if (pid := os.fork()) == 0:
                follow(proxy, lifeline)
                for connection in (listener, proxy, *(child.proxy for child in children.values())):
                    connection.close()
                return marshal.loads(message), descriptors
            children[pid] = Child(proxy, lifeline)
            for descriptor in descriptors:
                os.close(descriptor)


def reap(children):
    while children:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        child = children.pop(pid)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)  # its launcher cannot see these leftovers
        with child.proxy, contextlib.suppress(ConnectionError):
            child.proxy.send(b"%d" % os.waitstatus_to_exitcode(status))
        os.close(child.lifeline)


def follow(proxy, lifeline):
    """Let the kernel kill this process and its children at the instant at which the proxy dies."""
    os.setsid()
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    try:
        proxy.send(b"%d" % os.getpid())
    except ConnectionError:
        os._exit(1)


def become(request, descriptors):
    """Give this process all that the proxy has inherited."""
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number in request["ignored"]:
        signal.signal(number, signal.SIG_IGN)
    above = max(request["descriptors"]) + 1
    moved = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, above) for descriptor in descriptors]
    os.closerange(0, above)
    for descriptor, place in zip(moved, request["descriptors"], strict=True):
        os.dup2(descriptor, place)
    os.closerange(above, max(map(int, os.listdir("/proc/self/fd"))) + 1)
    for descriptor, stream in ((1, sys.stdout), (2, sys.stderr)):
        stream.__init__(io.FileIO(descriptor, "w", closefd=False), "utf-8", write_through=True)
    os.chdir(request["directory"])
    os.environb.clear()
    os.environb.update(request["environ"])
    sys.executable = request["python"]


def run(first, *rest):
    """Run Python's command line."""
    if first == "-u":
        return run(*rest)
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    if first == "-c":
        sys.argv[:] = [first, *rest[1:]]
        return exec(rest[0], vars(main))
    if first == "-m":
        sys.argv[:] = rest
        return runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
    sys.argv[:] = [first, *rest]
    if first.endswith("store_server.py"):
        sys.argv.append("whole")  # it cannot import a part of torch beside all of it
    sys.path.insert(0, os.path.dirname(first))
    main.__file__ = first
    with open(first) as file:
        code = compile(file.read(), first, "exec")
    return exec(code, vars(main))


def exit_code_of(arguments):
    try:
        run(*arguments)
    except SystemExit as end:
        if isinstance(end.code, int | None):
            return end.code or 0
        print(end.code, file=sys.stderr)
        return 1
    except BaseException:  # noqa: BLE001  as the interpreter does
        sys.excepthook(*sys.exc_info())
        return 1
    return 0


def main():
    del sys.path[0]
    gc.disable()
    import_all(sys.argv[2:])
    for finalizer in weakref.finalize._registry:  # torch would unregister all its operators at each exit
        finalizer.atexit = False
    gc.freeze()  # forks then copy fewer pages
    gc.enable()
    request, descriptors = serve(socket.socket(fileno=int(sys.argv[1])))
    become(request, descriptors)
    code = exit_code_of(request["arguments"])
    threading._shutdown()
    atexit._run_exitfuncs()
    os._exit(code)  # the destruction of all modules would take longer than a training


main()

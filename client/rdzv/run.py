"""The command `rdzvrun`."""

from __future__ import annotations

import os
import signal
import sys
import time
from typing import TYPE_CHECKING, Any, Literal, NoReturn

from rendezvousd.common.exit_codes import DO_NOT_RUN_AGAIN, RUN_AGAIN, USAGE

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from rdzv.node.agent.orders import Exit
    from rdzv.node.cli.options import Options
    from rdzv.node.launcher.launcher import Launcher
    from rdzv.node.output.console import Console
    from rdzv.node.output.terminal import Terminal
    from rdzv.node.ssh.plan import SshPlan
    from rdzv.node.wrap.settings import WrapSettings
    from rdzv.node.wrap.translation import ForeignLaunch

OUTCOME_FILE_S = 10.0  # to write it; the file system may hang
# Windows lacks two of them, and must get as far as the line about Linux.
STOPPED_BY = tuple(
    getattr(signal, name) for name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT") if hasattr(signal, name)
)
UNDER_DEBUGGER = "under a debugger, workers start as with --start-method=exec, and no pause counts as a hang"
NEEDS_LINUX = "the launcher needs Linux; on this system use torchrun, or run rdzvrun in a container or in WSL 2"


def main() -> int:
    """Run the launcher and exit with one of the codes in docs/reference/rdzvrun.md. Return only if it cannot start, or
    with --wrap."""
    if sys.platform != "linux":
        print(f"rdzvrun: error: {NEEDS_LINUX}", file=sys.stderr)
        return USAGE
    return _run(sys.argv[1:])


def _run(argv: Sequence[str], replaces: Literal["", "torch", "deepspeed"] = "", ended_launches: str = "") -> int:
    began_at = time.monotonic()
    _exit_on_signals()  # first, because even the imports take time
    _fill_stdio()
    from rdzv.node.cli import confines

    confines.raise_limits()  # before the import that notes the limits for the workers
    from dataclasses import replace

    from rdzv.bare.wrapped import variables
    from rdzv.node.cli import nesting
    from rdzv.node.cli.arguments import read
    from rdzv.node.cli.devices import BrokenHost
    from rdzv.node.cli.job_size import check_size
    from rdzv.node.cli.options import UsageError, interpret
    from rdzv.node.output import marks
    from rdzv.node.processes import debugger
    from rdzv.node.schedulers.scheduler import count

    variables.remove(os.environ)  # a launcher below a worker is not wrapped
    outer = nesting.leave_outer_job(os.environ)
    _warn_of_broken_lines(argv)
    try:
        line = read(argv, os.environ)
        if not line.flag("wrap"):  # there, the command decides which Python runs
            _choose_python()
        if line.given.keys() & {"hosts", "hostfile", "env"}:
            from rdzv.node.output.writer import stdout_is_data
            from rdzv.node.ssh.plan import make_plan
            from rendezvousd.common import aio

            aio.run(_run_hosts(make_plan(line, os.environ, is_data=stdout_is_data())))
        if line.flag("wrap"):
            from rdzv.node.wrap.wrapper import wrap

            return in_style(wrap(line, os.environ, _warn, _end_launches), line.fields().get("exit_codes", "rdzvrun"))
        is_debugged = debugger.take_over()
        options = replace(interpret(line, os.environ), replaces=replaces, ended_launches=ended_launches)
        options = replace(options, hosts=count(os.environ, marks.VARIABLE))
        options = _for_debugger(options) if is_debugged else options
        nesting.check_own_job(options, outer, os.environ)
        if not outer:  # a worker's own job has the variables of the outer one's scheduler
            check_size(options, line, os.environ)
    except UsageError as error:
        print(f"rdzvrun: error: {error}", file=sys.stderr)
        return USAGE
    except BrokenHost as error:  # the same command may work on another host
        print(f"rdzvrun: error: {error}", file=sys.stderr)
        return RUN_AGAIN
    options = replace(options, warnings=(*options.warnings, *confines.warnings(options.nproc_per_node)))
    if outer:
        from rdzv.node.messages import nested

        options = replace(options, warnings=(nested(outer), *options.warnings))
    # Some schedulers send a warning to all processes of a node. Workers inherit that they ignore it.
    for warning in {signal.Signals[name] for name in options.drain_signals} - set(STOPPED_BY):
        signal.signal(warning, signal.SIG_IGN)
    from rdzv.node.processes.interpreter import problem

    if text := problem(options, os.environ):
        print(f"rdzvrun: error: {text}", file=sys.stderr)
        return USAGE
    return _run_launcher(options, () if replaces else argv, began_at)


def _warn_of_broken_lines(argv: Sequence[str]) -> None:
    from rdzv.node.cli.arguments import broken_line
    from rdzv.node.output import marks

    if (text := broken_line(argv[-1] if argv else "")) and marks.VARIABLE not in os.environ:  # else its command has
        _warn(text)


def _choose_python() -> None:
    """Let the workers run in the user's Python if ours has no torch."""
    from rdzv.node.processes.interpreter import active_python

    if python := active_python(os.environ):
        os.environ["PYTHON_EXEC"] = python
        print(f"[rdzvrun] the workers run in {python}", file=sys.stderr)


def _for_debugger(options: Options) -> Options:
    """Return the options for workers that a debugger attaches to, and that may stand at a breakpoint for hours."""
    from dataclasses import replace

    from rdzv.node.agent.diagnosis.hang_limits import HangLimits

    warnings = (*options.warnings, UNDER_DEBUGGER)
    return replace(options, start_method="exec", hang_limits=HangLimits(), warn_after_s=0.0, warnings=warnings)


def _run_launcher(options: Options, argv: Sequence[str], began_at: float) -> int:
    """Run the kind of launcher that the options ask for. Return only if it cannot start."""
    from functools import partial

    from rdzv.node.launcher.launcher import Launcher
    from rendezvousd.common import aio

    make: Callable[..., Launcher] = partial(Launcher, argv=argv)
    if options.self_test:
        from rdzv.node.self_test.node import SelfTestNode, for_self_test

        options, make = for_self_test(options), SelfTestNode
    elif options.rehearse:
        from rdzv.node.launcher.worker_env import can_rescue
        from rdzv.node.processes.interpreter import how_to_install
        from rdzv.rescue.node.rehearsal.node import RehearsalNode, for_rehearsal

        if not can_rescue(options, os.environ):  # the script would train to its end
            cure = how_to_install(os.environ)
            print(f"rdzvrun: error: --rehearse needs rendezvousd in the workers' Python: {cure}", file=sys.stderr)
            return USAGE
        options, make = for_rehearsal(options), RehearsalNode
    elif options.rehearse_resume:
        from rdzv.rehearsal.resume import node

        options, make = node.for_rehearsal(options), node.ResumeRehearsal
        if text := node.obstacle(options, os.environ):
            print(f"rdzvrun: error: {text}", file=sys.stderr)
            return USAGE
    aio.run(run_node(options, began_at, make, _terminal if os.isatty(2) else None))


def run_joined() -> None:
    """Run the launcher of a process that has called `rdzv.join()`. Arguments: the descriptor of the socket to it, its
    pid, and options of rdzvrun."""
    import socket
    from functools import partial

    from rdzv.node.cli.options import parse
    from rdzv.node.launcher.joined import JoinedNode
    from rdzv.node.processes import debugger
    from rendezvousd.common import aio

    debugger.take_over()
    began_at = time.monotonic()
    fd, pid, *argv = sys.argv[1:]
    make = partial(JoinedNode, sock=socket.socket(fileno=int(fd)), pid=int(pid))
    aio.run(run_node(parse(argv, os.environ), began_at, make, None))


def run_wrapped() -> NoReturn:
    """Run a launcher in place of another one, in a command under --wrap. rdzv.bare.wrapped.launch calls this."""
    _exit_on_signals()
    _fill_stdio()
    from rdzv.node.wrap.escort import LaunchRefused, escort

    try:
        sys.exit(escort(sys.argv[1:], _run_in_place))
    except LaunchRefused as error:
        print(f"rdzvrun: error: {error}", file=sys.stderr)
        sys.exit(error.code)


def _run_in_place(request: ForeignLaunch, settings: WrapSettings) -> int:
    from rdzv.bare.wrapped.variables import ASKED_NODES
    from rdzv.node.cli.arguments import UsageError
    from rdzv.node.wrap.link import this_host
    from rdzv.node.wrap.translation import python_exec, translate

    try:
        launch = translate(request, settings.options)
    except UsageError as error:
        print(f"rdzvrun: error: {error}", file=sys.stderr)
        return USAGE
    if (python := python_exec(request, sys.executable, os.environ)) is not None:
        os.environ["PYTHON_EXEC"] = python
    if (asked := str(request.values.get("nnodes", 1)).partition(":")[0]) != "1":
        os.environ.setdefault(ASKED_NODES, asked)
    print(f"rdzvrun: in place of {request.launcher}'s launcher: {launch}", file=sys.stderr)
    for note in launch.notes:
        _warn(note)
    return _run(launch.argv, request.launcher, settings.ended_launches if settings.host == this_host() else os.devnull)


def _end_launches(path: str, code: int) -> None:
    from rdzv.rescue.node import leftovers

    leftovers.end_launches(path, _warn, has_succeeded=not code)


def _warn(text: str) -> None:
    print(f"rdzvrun: warning: {text}", file=sys.stderr)


def _exit_on_signals() -> None:
    """Exit with 128 + n on a signal while there is nothing to stop. Ignored signals stay ignored."""

    def exit_now(number: int, _: Any) -> None:
        os._exit(128 + number)

    for number in STOPPED_BY:
        if signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler):
            signal.signal(number, exit_now)


def _fill_stdio() -> None:
    """Open /dev/null for descriptors 0 to 2 that were closed at the start. Otherwise the next opened file would get
    such a number, and workers would write into it."""
    while (fd := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(fd, True)
    os.close(fd)


def _terminal() -> Terminal:
    from rdzv.node.output.terminal import Terminal

    return Terminal()


def _console(options: Options, terminal: Callable[[], Terminal] | None) -> Console:
    from rdzv.node.output import marks
    from rdzv.node.output.console import Console
    from rdzv.node.output.writer import StreamWriter

    name = "rdzvrun" if options.standalone else options.node_name
    is_marked = bool(os.environ.pop(marks.VARIABLE, ""))
    return Console(name, StreamWriter(2, name), log_time=options.log_time, terminal=terminal, is_marked=is_marked)


async def run_node(
    options: Options, began_at: float, make: Callable[..., Launcher], terminal: Callable[[], Terminal] | None
) -> NoReturn:
    """Run a node until it has left the job, and exit. `make`: the class of its launcher. `terminal`: for the status
    line; None: without one."""
    from rdzv.compat import debug_log
    from rdzv.net import credentials
    from rdzv.node.agent.orders import LogLine, Topic
    from rdzv.node.cli.node_options import with_node_name
    from rdzv.node.connection.driver import CallbackFailed
    from rdzv.node.hosting.host_rule import HostingError
    from rdzv.node.hosting.own_daemon import NotServing
    from rdzv.node.output.debug_lines import DebugLines
    from rdzv.node.processes.spawner_process import SpawnError

    credentials.use(options.rdzv_conf.credentials)
    if options.standalone:
        credentials.use_own()
    options = with_node_name(options)
    console = _console(options, terminal)
    if options.log_level == "debug":
        debug_log.turn_on(DebugLines(console).write)
    try:
        if options.takes_latest and await _has_finished(options, console):
            console.close()
            os._exit(0)
        end = await _take_part(options, began_at, make, console)
        code = DO_NOT_RUN_AGAIN if end.lacks_output else end.code
        if end.is_outcome and options.outcome_file is not None:
            await _write_outcome(options.outcome_file, in_style(end.code, options.exit_codes), console)
    except (NotServing, SpawnError, CallbackFailed) as error:
        console.log(LogLine(Topic.WARN, str(error)), began_at)
        code = RUN_AGAIN
    except HostingError as error:
        console.log(LogLine(Topic.WARN, str(error)), began_at)
        code = USAGE
    finally:
        await console.writer.flush()
        console.close()
    # Exit here, where signals still have handlers. The event loop restores the default actions when it closes, and a
    # late SIGTERM would then replace the exit code.
    os._exit(in_style(code, options.exit_codes))


async def _take_part(options: Options, began_at: float, make: Callable[..., Launcher], console: Console) -> Exit:
    """Find the place of the job, and run a launcher there."""
    from rdzv.net import credentials
    from rdzv.node import messages
    from rdzv.node.agent import messages as agent_messages
    from rdzv.node.agent.line_kinds import LineKind
    from rdzv.node.agent.orders import LogLine, Topic
    from rdzv.node.cli.tolerance import with_tolerance
    from rdzv.node.hosting.host_plan import find_meeting

    options, meeting = await find_meeting(options, lambda text: console.log(LogLine(Topic.WARN, text), began_at))
    # First of all lines, because nodes of one job that were given different ids are found by comparing it.
    if not options.standalone and options.run_id:
        why = "" if options.run_id_given else " (the scheduler's job id; no --rdzv-id given)"
        console.log(LogLine(Topic.NEWS, agent_messages.run_id(options.run_id, why), kind=LineKind.RUN_ID), began_at)
    if options.is_default_endpoint:
        console.log(LogLine(Topic.NEWS, messages.default_endpoint(str(options.endpoints[0]))), began_at)
    for note in options.notes:
        console.log(LogLine(Topic.WARN, note), began_at)
    launcher = make(with_tolerance(options, os.environ), os.environ, console, began_at, meeting)
    end = await launcher.run()
    if launcher.next_options is None:
        return end
    if launcher.next_options.standalone:
        credentials.use_own()
    return await _take_part(launcher.next_options, began_at, make, console)


async def _run_hosts(plan: SshPlan) -> NoReturn:
    """Run a whole job through ssh, and exit."""
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    from rdzv.node.hosting.own_daemon import NotServing
    from rdzv.node.ssh.command import SshJob
    from rdzv.node.ssh.screen import Screen

    screen = Screen(plan, _terminal if os.isatty(2) else None)
    code = RUN_AGAIN
    try:
        job = SshJob(plan, screen)
        code = await job.run()
        if job.has_outcome and plan.options.outcome_file is not None:
            await _write_outcome(plan.options.outcome_file, in_style(code, plan.options.exit_codes), screen.console)
    except NotServing as error:
        screen.warn(str(error))
    finally:
        code = await screen.close(code)
    os._exit(in_style(code, plan.options.exit_codes))


async def _has_finished(options: Options, console: Console) -> bool:
    """Return whether an earlier job of a chain has succeeded, and report that as the outcome of this one."""
    from rdzv.net.run_blocking import run_slow
    from rdzv.node import messages
    from rdzv.node.agent.orders import LogLine, Topic
    from rdzv.rescue.node import chain

    def inform(text: str) -> None:
        console.log(LogLine(Topic.NEWS, text), time.monotonic())

    mark = await run_slow(lambda: chain.skip_if_finished(options), slow=lambda: inform(messages.SLOW_CHAIN))
    if mark is None:
        return False
    inform(messages.finished_before(str(mark)))
    if options.outcome_file is not None:
        await _write_outcome(options.outcome_file, 0, console)
    return True


async def _write_outcome(path: str, code: int, console: Console) -> None:
    """Write the exit code to a file. The nodes of a job may share it, and all write the same."""
    from rdzv.net.run_blocking import run_blocking
    from rdzv.node import messages
    from rdzv.node.agent.orders import LogLine, Topic

    def write() -> None:
        with open(path, "w") as file:
            file.write(f"{code}\n")

    try:
        await run_blocking(write, within_s=OUTCOME_FILE_S)
    except (OSError, TimeoutError) as error:
        reason = messages.problem(error) or "the file system does not respond"
        console.log(LogLine(Topic.WARN, messages.no_outcome_file(path, reason)), time.monotonic())


def in_style(code: int, style: Literal["rdzvrun", "torchrun"]) -> int:
    """Return the exit code in the style of `--exit-codes`. torchrun's codes are 0, 1 and, for usage, 2."""
    if style == "torchrun" and code not in (0, USAGE):
        return 1
    return code


if __name__ == "__main__":
    sys.exit(main())

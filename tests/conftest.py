"""Settings for all tests."""

from __future__ import annotations

import gc
import logging
import os
import shutil
import signal
import sys
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers

from tests.support import repeats
from tests.support.forked_cases import ForkedCases
from tests.support.journal import Journal, Record
from tests.support.paths import python_path
from tests.support.slow import HUNT, SEED
from tests.support.warm_up import warm_up_process

# Many container images set this variable. Each daemon and launcher of the tests would then compile its source again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

if not HUNT:
    os.environ["PYTHONPATH"] = python_path(Path(__file__).parent / "support/start_up")

# hypothesis also draws constants that it finds in our imported modules. Without this, the values that a test tries
# would depend on the tests that ran before it in the same process. (HUNT=20000 tries other values.)
_none = providers._local_constants
providers._get_local_constants = lambda: _none

# A slow example on a busy machine is no fault.
# `make test` gives the same result in each run. `.ci/run hunt` tries new examples.
settings.register_profile("patient", deadline=None, derandomize=not HUNT)
settings.load_profile("patient")

# The cases of these folders run the code of workers in the test's own process, so they get the mark `forked`.
FORKED = (
    "tests/api/unit/",
    "tests/inprocess/unit/",
    "tests/rescue/unit/frameworks/",
    "tests/rescue/unit/observer/",
    "tests/rescue/unit/worker/",
)

# Signals that a shell's background job, nohup or a CI runner may start the tests with ignored.
IGNORED_BY_RUNNERS = (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)


def _do_nothing(*_: object) -> None:
    pass


def _set_signal_state() -> None:
    """Give every process that the tests start the default signal actions, and block no signal.

    A program inherits ignored and blocked signals, but no handlers. A handler that does nothing therefore keeps a
    signal ignored for the tests, but not for the processes that they start.
    """
    for number in IGNORED_BY_RUNNERS:
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, _do_nothing)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


_set_signal_state()


@pytest.fixture(autouse=True)
def _same_environment():
    """Undo what a case has set, because the processes of later cases would inherit it.

    This is for cases that cannot be forked, because they share servers. Even an import of `torch._dynamo` sets one.
    """
    before = dict(os.environ)
    yield
    for name in os.environ.keys() - before.keys():
        del os.environ[name]
    os.environ.update(before.items() - os.environ.items())


@pytest.fixture(autouse=True)
def _same_log_levels():
    """Undo what a case has set, because `caplog` of later cases would miss records or get further ones."""
    before = {logger: logger.level for logger in map(logging.getLogger, ("", "rendezvousd", "rdzv"))}
    yield
    for logger, level in before.items():
        logger.setLevel(level)


@pytest.fixture(autouse=True, scope="session")
def _no_state_in_home(tmp_path_factory):
    """For daemons of fixtures that several cases share."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))


@pytest.fixture(autouse=True)
def _own_state(_no_state_in_home, _same_environment):
    """Keep the daemons of each case apart, also if they get the same port. The folder is made when it is needed."""
    os.environ["XDG_STATE_HOME"] = os.path.join(os.environ["XDG_STATE_HOME"], os.urandom(6).hex())


@pytest.fixture
def jobs(tmp_path, request):
    """Yield a harness. Afterwards all its processes are ended, and their output is printed if the test fails."""
    from tests.support.e2e.harness import JobHarness

    with JobHarness(tmp_path) as jobs:
        if (mark := request.node.get_closest_marker("torch")) and not HUNT:
            jobs.real_torch = mark.args[0]
        yield jobs
    assert not (tmp_path / "needs-torch").exists(), "a process imported torch: add @pytest.mark.torch(True)"


@pytest.fixture
def browser():
    """Yield Debian's chromium, driven by Playwright."""
    with pytest.importorskip("playwright.sync_api").sync_playwright() as driver:
        program = shutil.which("chromium")
        chromium = driver.chromium.launch(executable_path=program, args=["--disable-background-networking"])
        yield chromium
        chromium.close()


def pytest_addoption(parser):
    parser.addoption("--no-skips", action="store_true", help="fail each test that would be skipped")
    parser.addoption("--record", metavar="FILE", help="record each result with its duration")
    parser.addoption("--journal", metavar="FILE", help="record each result, and leave out the cases that have passed")
    parser.addoption("--only", metavar="CASE", help="run this case instead of the paths in the arguments")


def pytest_configure(config):
    repeats.configure(config)
    config.pluginmanager.register(ForkedCases(warm_up_process))
    if path := config.getoption("--record"):
        config.pluginmanager.register(Record(Path(path), config))
    if path := config.getoption("--journal"):
        config.pluginmanager.register(Journal(Path(path), config))


def pytest_report_header():
    return f"SEED={SEED}"


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep torch and the collected tests out of garbage collections, which would slow down all simulations."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(items):
    items.sort(key=lambda item: not item.nodeid.startswith("tests/rescue/e2e/"))  # the longest cases begin first
    for item in items:
        if item.nodeid.startswith(FORKED) and item.get_closest_marker("forked") is None:
            item.add_marker(pytest.mark.forked)
        if why_not := ", ".join(mark.args[0] for mark in item.iter_markers("system") if mark.args[0]):
            item.add_marker(pytest.mark.skip(reason=why_not))


def _refuse_skip(config, report):
    if report.skipped and config.getoption("--no-skips") and not hasattr(report, "wasxfail"):
        report.outcome, report.longrepr = "failed", f"--no-skips: {report.longrepr[2]}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return _refuse_skip(item.config, (yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _refuse_skip(collector.config, (yield))

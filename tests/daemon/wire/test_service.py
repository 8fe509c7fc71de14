"""The daemon as a service: deploy/systemd/rendezvousd.service, and what the service manager is notified of."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from rendezvousd.app.service_manager import READY, STOPPING
from tests.support import needs
from tests.support.paths import ROOT

UNIT = ROOT / "deploy/systemd/rendezvousd.service"
PROGRAM = Path(sys.executable).with_name("rendezvousd")
CONFIG = 'secure = true\nlisten = ["127.0.0.1:0"]\n'
LIMIT_S = 60


@pytest.mark.system(needs.program("systemd-analyze"))
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/rendezvousd/bin/rendezvousd", str(PROGRAM)))  # it must exist
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.system(needs.program("systemctl"))
def test_the_service_can_start_with_the_host(tmp_path: Path) -> None:
    units = tmp_path / "etc/systemd/system"
    units.mkdir(parents=True)
    shutil.copy(UNIT, units)
    subprocess.run(["systemctl", f"--root={tmp_path}", "enable", UNIT.stem], check=True)
    assert (units / "multi-user.target.wants" / UNIT.name).is_symlink()


@pytest.mark.parametrize("is_abstract", [False, True])
def test_its_command_notifies_the_service_manager(tmp_path: Path, is_abstract: bool) -> None:
    config = tmp_path / "rendezvousd.toml"
    config.write_text(CONFIG)
    line = re.search(r"^ExecStart=(.*)$", UNIT.read_text(), re.MULTILINE)
    assert line is not None
    program, option = shlex.split(line[1])
    assert (Path(program).name, option) == ("rendezvousd", "--config=/etc/rendezvousd/rendezvousd.toml")
    name = f"rendezvousd-test-{os.getpid()}" if is_abstract else str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.settimeout(LIMIT_S)
        manager.bind(f"\0{name}" if is_abstract else name)
        env = {"NOTIFY_SOCKET": f"@{name}" if is_abstract else name, "XDG_STATE_HOME": str(tmp_path)}
        with subprocess.Popen([PROGRAM, f"--config={config}"], env={**os.environ, **env}) as daemon:
            assert manager.recv(100) == READY
            assert (tmp_path / "rendezvousd/tokens").exists()
            daemon.send_signal(signal.SIGTERM)
            assert manager.recv(100) == STOPPING
        assert daemon.returncode == 0


def test_the_unit_leaves_the_files_of_proc_that_metrics_and_the_backlog_need():
    assert not re.search(r"^(ProcSubset=pid|InaccessiblePaths=.*/proc)", UNIT.read_text(), re.MULTILINE)

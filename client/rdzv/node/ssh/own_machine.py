"""Find out whether a host is the command's own machine, which needs no ssh."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Collection

from rdzv.net.interfaces import addresses_by_interface
from rdzv.node.ssh.link import own_user

ASK_S = 10.0


def own_names() -> set[str]:
    """Return the names and addresses of this machine, in lower case."""
    name = os.uname().nodename.lower()
    addresses = (address for _, address in addresses_by_interface())
    return {"localhost", "127.0.0.1", "::1", name, name.partition(".")[0], *addresses}


def is_own(destination: str, names: Collection[str]) -> bool:
    """Return whether ssh would log in to this machine as this user. It blocks."""
    user, _, host = destination.rpartition("@")
    if host.lower() not in names or user not in ("", own_user()):
        return False
    try:
        command = ["ssh", "-G", "--", destination]
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=ASK_S, check=True)
    except FileNotFoundError:
        return True
    except (OSError, ValueError, subprocess.SubprocessError):  # the login reports it
        return False
    return stays_here(done.stdout, names, own_user())


def stays_here(configuration: str, names: Collection[str], user: str) -> bool:
    """Return whether the output of `ssh -G` leads to this machine. Another port may be a container's."""
    values = {key: value for key, _, value in (line.partition(" ") for line in configuration.splitlines())}
    is_direct = values.get("port") == "22" and not values.keys() & {"proxyjump", "proxycommand"}
    return is_direct and values.get("hostname", "").lower() in names and values.get("user") == user

"""Arguments of `pytest.mark.system`: why a test cannot run on this machine, or "" if it can."""

import os
import shutil

import pytest

from tests.support.etcd import binaries, binary


def root():
    return "" if os.geteuid() == 0 else "needs root"


def program(name):
    return "" if shutil.which(name) else f"{name} is not installed"


def each_etcd():
    """Return the cases of a test that runs with the usual etcd, and with another version of the system."""
    other = pytest.mark.system("" if len(binaries()) > 1 else "no second version of etcd (Debian: etcd-server)")
    return [pytest.param(binary(), id="etcd"), pytest.param(binaries()[0], id="system etcd", marks=other)]

"""The archives that a release has published for `--compile-cache` are taken on the same host."""

import os
import subprocess
import sys

from rdzv.node.launcher.compile_cache import host
from rdzv.node.launcher.compile_cache.archives import Archives

PUBLISH = """
import math, os, sys
from rdzv.node.launcher.compile_cache import archives, host
assert archives.Archives(sys.argv[1], host.kinds_of_host(os.environ), sys.argv[2], print).publish(math.inf)
"""


def test_the_archives_of_a_release_are_taken(released, tmp_path):
    shared, old, new = (tmp_path / name for name in ("shared", "old", "new"))
    old.mkdir()
    new.mkdir()
    (old / "kernel.py").write_text("kernel")
    subprocess.run([sys.executable, "-c", PUBLISH, shared, old], env=os.environ | released, check=True)
    Archives(str(shared), host.kinds_of_host(os.environ), str(new), print).take(lambda: True)
    assert (new / "kernel.py").read_text() == "kernel"

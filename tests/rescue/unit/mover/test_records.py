"""A small file is replaced whole."""

import resource

import pytest

from rendezvousd.common.whole_files import write_whole


def test_a_write_that_fails_halfway_leaves_only_the_old_file(tmp_path):
    path = tmp_path / "abc.json"
    write_whole(path, b"old")
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 24, hard))
    try:
        with pytest.raises(OSError, match="too large"):
            write_whole(path, bytes(1 << 25))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert [found.read_bytes() for found in path.parent.iterdir()] == [b"old"]

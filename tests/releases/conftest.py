import subprocess
import sys

import pytest

from tests.releases import COMMITS, check_out


@pytest.fixture(params=COMMITS)
def released(request, tmp_path):
    """The environment for the programs of a release that is still served. They are in `tmp_path / "release"`."""
    if sys.version_info < (3, 11):
        pytest.skip("the releases run with -P, which needs Python 3.11")
    try:
        return check_out(request.param, tmp_path / "release")
    except subprocess.CalledProcessError:
        pytest.skip("this checkout does not have the release")

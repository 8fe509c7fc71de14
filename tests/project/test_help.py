"""`help()` prints default arguments, so none may be the environment with its secrets."""

import pydoc
import re

import pytest

import rdzv
from tests.support.paths import ROOT


@pytest.mark.parametrize("name", ["round", "is_current"])
def test_help_prints_no_variable(monkeypatch, name):
    monkeypatch.setenv("RENDEZVOUSD_TOKEN", "a-secret-of-the-test")
    assert "a-secret-of-the-test" not in pydoc.render_doc(getattr(rdzv, name))


def test_no_default_argument_is_the_environment():
    sources = [*ROOT.glob("client/**/*.py"), *ROOT.glob("rendezvousd/**/*.py")]
    default = re.compile(r"\w: [^=\n]+ = os\.environb?\s*[,)]")
    assert [path for path in sources if default.search(path.read_text())] == []

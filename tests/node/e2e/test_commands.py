"""Each form of a program runs with the options that add hooks. ../unit has all pairs of a form and an option."""

import sys

import pytest

from tests.support.e2e.harness import RDZVRUN
from tests.support.programs import ARGUMENTS, FORMS, write_programs
from tests.support.slow import slow


def seen_by(jobs, form, *words):
    write_programs(jobs.directory)
    command = (str(RDZVRUN), "--standalone", "--drain-grace=60", "--progress=optimizer", *words, *form.words)
    assert jobs.start("a", *command, env=form.variables, directory=jobs.directory).ends() == 0
    return tuple((jobs.directory / "seen").read_text().splitlines())


@pytest.mark.parametrize(
    ("method", "form"),
    [
        *(pytest.param("exec", form, marks=pytest.mark.torch(False)) for form in FORMS[::3]),
        *(slow("zygote", form) for form in FORMS),
    ],
    ids=lambda value: getattr(value, "name", value),
)
def test_a_program_gets_exactly_its_arguments(jobs, form, method):
    rescue = ["--rescue"] if form.is_source else []
    assert seen_by(jobs, form, f"--start-method={method}", *rescue) == ARGUMENTS


@pytest.mark.parametrize("form", FORMS, ids=lambda form: form.name)
@pytest.mark.slow
def test_a_program_of_a_wrapped_torchrun_gets_exactly_its_arguments(jobs, form):
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--start-method=spawn")
    assert seen_by(jobs, form, "--wrap", *torchrun) == ARGUMENTS

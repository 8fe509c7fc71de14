"""One program in each form that a launcher can run. It writes its arguments to the file `seen`."""

import py_compile
import sys
import zipapp
from dataclasses import dataclass, field

ARGUMENTS = ("--lr", "3", "two words", "", "-m", "-u", "--rescue", "a,b=$c")


@dataclass(frozen=True)
class Form:
    name: str
    command: tuple[str, ...]  # of a worker, without the arguments
    flags: tuple[str, ...] = ()  # by their names in the option table
    variables: dict[str, str] = field(default_factory=dict)
    is_source: bool = True

    @property
    def words(self):
        """The end of the launcher's command line."""
        return [*(f"--{flag}" for flag in self.flags), self.command[-1], *ARGUMENTS]


PYTHON = (sys.executable, "-u")
FORMS = (
    Form("script", (*PYTHON, "app/__main__.py")),
    Form("folder", (*PYTHON, "app")),
    Form("module", (*PYTHON, "-m", "app"), ("module",)),
    Form("archive", (*PYTHON, "app.pyz")),
    Form("pyc", (*PYTHON, "app.pyc"), is_source=False),
    Form("bytecode", (*PYTHON, "app.bin"), is_source=False),
    Form("no-python", ("./program",), ("no_python",), is_source=False),
    Form("run-path", (*PYTHON, "app/__main__.py"), ("run_path", "no_python")),
    Form("PYTHON_EXEC", ("./python", "-u", "app/__main__.py"), variables={"PYTHON_EXEC": "./python"}),
)


def write_programs(folder):
    source = folder / "app" / "__main__.py"
    source.parent.mkdir()
    source.write_text("import sys\nwith open('seen', 'w') as file:\n    print(*sys.argv[1:], sep='\\n', file=file)\n")
    for name in ("app.pyc", "app.bin"):
        py_compile.compile(source, folder / name)
    zipapp.create_archive(source.parent)
    for name, line in (("program", "printf '%s\\n' \"$@\" > seen"), ("python", f'exec "{sys.executable}" "$@"')):
        (folder / name).write_text(f"#!/bin/sh\n{line}\n")
        (folder / name).chmod(0o755)

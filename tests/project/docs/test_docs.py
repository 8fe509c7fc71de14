"""README.md and docs/ are true: their commands work, and what they show is printed."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

import rdzv
from rdzv.node.cli.rdzv_conf import KEYS
from rdzv.operator import command_line
from tests.chaos import sandbox
from tests.project.docs import fragments, reference, stories
from tests.project.docs.excerpts import first_missing
from tests.project.docs.pages import PAGES, TUTORIAL, Block, anchors, blocks, unfenced
from tests.support.e2e import slurm
from tests.support.e2e.harness import JobHarness
from tests.support.etcd import binary
from tests.support.paths import ROOT
from tests.support.slow import slow

WITH_STORIES = [page for page in PAGES if page != TUTORIAL]
WITH_COMMANDS = [page for page in WITH_STORIES if any(b.language in ("sh", "python") for b in blocks(page))]
# Each block of these imports torch several times, and other tests run the same features.
SLOW_PAGES = [
    "docs/get-started/coming-from-torchrun.md",
    "docs/concepts/in-process-recovery.md",
    "docs/frameworks/progress-drains-and-store.md",
    "docs/clusters/gpu.md",
    "docs/concepts/elastic-jobs.md",
]
# Each of these trains for several rounds, and tests/rescue/e2e runs the same features.
SLOW_STORIES = {
    "a host of a sharded model dies",
    "a loop is rescued",
    "a rehearsal passes",
    "a trainer is rescued",
    "the resume differs",
}
EXCERPTS = [block for page in WITH_STORIES for block in blocks(page, "console")]
# `python3` is for the signatures of the generated reference. test_tutorial.py checks each `diff`.
LANGUAGES = {"sh", "python", "console", "mermaid", "python3", "diff", *fragments.CHECKS}
BIN = Path(sys.executable).parent
PROGRAMS: list[list[str | Path]] = [
    [BIN / "rdzvrun"],
    [BIN / "rendezvousd"],
    [binary()],
    [sys.executable, slurm.PROGRAMS / "srun.py"],
    [sys.executable, slurm.PROGRAMS / "sbatch.py"],
]
# of other programs: torchx, srun, axolotl, tests.bench, tests.chaos and examples/frameworks/on_ray.py
OTHERS = {"scheduler", "script", "nodes", "gpus", "overlap", "repeat", "faults", "idle", "build-arg"}
OTHERS |= {"only", "profile", "program", "side", "period", "plot", "sharding", "launcher", "output-dir", "network"}
OTHERS |= {"release", "seed", "nvrx"}
OTHERS |= {"torchft", "min-replicas", "join-timeout-ms"}  # the last two are of its Lighthouse
OTHERS |= {"resume", "config-path"}  # of detectron2 and lerobot
OTHERS |= {"block", "address", "head", "node-ip-address"}  # of Ray
OTHERS |= {"model", "use-vllm", "vllm-mode", "vllm-server-host", "server"}  # of TRL and examples/frameworks/distil.py
OTHERS |= {"port", "enable-scale-out", "weight-transfer-config", "logprobs-mode", "max-logprobs"}  # of vLLM
OTHERS |= {"shm-size"}  # of Docker
OTHERS |= {"namespace", "create-namespace", "set", "from-file", "go-opt"}  # of Helm, kubectl and protoc
OTHERS |= {"container-image", "container-mounts", "container-workdir", "bind", "nv"}  # of pyxis and Apptainer
OTHERS |= {"wandb-key", "local_rank", "local-rank"}  # of scripts
OTHERS |= {"subprocesses", "pid"}  # of py-spy
OTHERS |= {"resume-from-checkpoint", "experiment"}  # of the examples of Transformers, and of timm
OPTION = re.compile(r"(?<![\w#-])--([a-z][a-z_-]*[a-z])")
TEXTS = (*PAGES, "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "tests/README.md")
LINK = re.compile(r"\]\(([^)#]*)(?:#([^)]*))?\)")
RDZV_NAME = re.compile(r"\brdzv\.([a-z]\w*)|\bfrom rdzv import (\w+)", re.IGNORECASE)
PUBLIC = {"integrations", "worker", "store", "current", "torchrun", "torchx", "run", "ctl", *rdzv.__all__}
VAGUE = re.compile(r"\b(so (long|many|much|often)|nobody|somebody|everybody|whoever|anew)\b", re.IGNORECASE)
JARGON = re.compile(r"\b(carried|cures?|stand-ins?|loader process(es)?|daemon's page|standing daemon)\b", re.IGNORECASE)


@pytest.mark.parametrize("page", PAGES)
def test_no_code_block_is_left_out(page: str) -> None:
    assert unfenced(page) == []
    assert {block.language for block in blocks(page)} <= LANGUAGES


@pytest.mark.parametrize(
    "block", [it for page in PAGES for it in blocks(page) if it.language in fragments.CHECKS], ids=str
)
def test_a_block_that_cannot_run_here_is_valid(block: Block) -> None:
    fragments.CHECKS[block.language](block.text)


@pytest.mark.parametrize("block", [block for block in EXCERPTS if block.typed()], ids=str)
def test_the_commands_in_an_excerpt_are_valid(block: Block) -> None:
    fragments.shell("\n".join(block.typed()))


@pytest.mark.parametrize("block", [it for page in PAGES for it in blocks(page) if it.file], ids=str)
def test_a_whole_example_is_its_file(block: Block) -> None:
    assert (ROOT / block.file).read_text().partition('"""\n\n')[2] == block.text


@pytest.mark.system(sandbox.missing())
@pytest.mark.parametrize("page", [slow(page) if page in SLOW_PAGES else page for page in WITH_COMMANDS])
def test_the_commands_of_a_page_run(page: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.project.docs.run_page", page],
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    print(done.stdout)
    assert done.returncode == 0


@pytest.mark.torch(False)
@pytest.mark.parametrize(
    "story", [slow(it) if it in SLOW_STORIES else it for it in sorted({block.printed_by for block in EXCERPTS})]
)
def test_a_console_excerpt_is_printed(jobs: JobHarness, story: str) -> None:
    """A story is played once, however many pages quote it."""
    quotes = [block for block in EXCERPTS if block.printed_by == story]
    assert story in stories.STORIES, f"{quotes[0]}: name its story, one of {sorted(stories.STORIES)}"
    console = stories.STORIES[story](jobs)
    print(console)
    for block in quotes:
        shown, printed = block.printed(), console
        if story in stories.TIMED:
            shown, printed = (re.sub(r"\d+", "0", it) for it in (shown, printed))
        missing = first_missing(shown.splitlines(), printed.splitlines())
        assert missing is None, f"{block}: not printed, or not in this order: {missing}"


def test_addresses_may_differ_and_words_and_defaults_may_not() -> None:
    console = ["[a] round 2: master 10.0.0.1", "noise", "[a] no daemon at [::1]:8000 for 600 s"]
    assert first_missing(["[a] round 2: master 127.0.0.1", "[a] no daemon at head:29400 for 600 s"], console) is None
    assert first_missing(["[a] no daemon at ..."], console) is None
    for wrong in (["[b] round 2: master 127.0.0.1"], ["[a] no daemon at head:29400 for 60 s"], console[::-1]):
        assert first_missing(wrong, console) is not None


def _help(command: Sequence[str | Path]) -> str:
    flag = "--help-all" if command == [BIN / "rdzvrun"] else "--help"
    shown = subprocess.run([*command, flag], capture_output=True, text=True, check=True)
    return shown.stdout + shown.stderr


def _listed(help_text: str) -> set[str]:
    """Return the options of a help, in their spelling with dashes."""
    return {name.replace("_", "-") for name in re.findall(r"--([a-z][a-z_-]+)", help_text)}


def test_the_manual_of_the_launcher_has_all_settings_of_a_job() -> None:
    manual = (ROOT / "docs/reference/rdzvrun.md").read_text()
    assert [name for name, key in KEYS.items() if key.help and f"`{name}`" not in manual] == []


@pytest.mark.parametrize("name", reference.PAGES)
def test_the_reference_is_that_of_the_programs(name: str) -> None:
    assert (ROOT / name).read_text() == reference.PAGES[name](), "run `make docs`"


def test_every_option_that_is_named_exists(monkeypatch: pytest.MonkeyPatch) -> None:
    from accelerate.commands.launch import launch_command_parser
    from torch.distributed.run import get_args_parser

    monkeypatch.setattr(sys, "argv", ["accelerate"])  # with arguments, its help hides most options
    known = set(OTHERS)
    ctl = command_line.parser()
    commands = next(it.choices for it in ctl._actions if it.dest == "command")
    actions = next(it.choices for it in commands["rescues"]._actions if it.dest == "action")
    # as programs, the first two would import torch again
    for parser in (get_args_parser(), launch_command_parser(), ctl, *commands.values(), *actions.values()):
        known |= _listed(parser.format_help())
    for command in PROGRAMS:
        known |= _listed(_help(command))
    for page in PAGES:
        named = {option.replace("_", "-") for option in OPTION.findall((ROOT / page).read_text())}
        unknown = {name for name in named if not any(option.startswith(name) for option in known)}  # may be shortened
        assert not unknown, f"{page} names options that no program has: {sorted(unknown)}"


@pytest.mark.parametrize("text", TEXTS)
def test_every_link_leads_to_a_file_and_a_heading(text: str) -> None:
    for file, heading in LINK.findall(_prose(text)):
        if file.startswith("https:"):
            continue
        target = (ROOT / text).parent / file if file else ROOT / text
        assert target.exists(), f"{text}: {file} does not exist"
        assert not heading or heading in anchors(target.read_text()), f"{text}: {file} has no heading #{heading}"


def test_the_table_of_the_readme_has_each_page() -> None:
    table = (ROOT / "README.md").read_text().partition("## Documentation")[2]
    linked = {file for file, _ in LINK.findall(table)}
    assert [page for page in PAGES if page != "README.md" and page not in linked] == []


@pytest.mark.parametrize("text", TEXTS)
def test_every_path_exists(text: str) -> None:
    paths = re.findall(r"`((?:rendezvousd|client|tests|proto|deploy|examples)/[\w/.*-]+)`", _prose(text))
    assert [path for path in paths if not any(ROOT.glob(path))] == []


def _prose(text: str) -> str:
    return re.sub(r"^```.*?^```$", "", (ROOT / text).read_text(), flags=re.MULTILINE | re.DOTALL)


def test_users_are_shown_public_modules_only() -> None:
    for path in (path for folder in ("examples", "docs", "deploy") for path in (ROOT / folder).rglob("*.*")):
        if path.suffix not in (".pyc", ".png"):
            named = {name for names in RDZV_NAME.findall(path.read_text()) for name in names if name}
            assert named <= PUBLIC, f"{path.relative_to(ROOT)} names private modules: {sorted(named - PUBLIC)}"


@pytest.mark.parametrize("text", [*TEXTS, "rdzvrun", "rendezvousd"])
def test_no_vague_words(text: str) -> None:
    """These words point at a value or a process without its name."""
    words = (ROOT / text).read_text() if text.endswith(".md") else _help([BIN / text])
    assert [found[0] for found in VAGUE.finditer(words)] == []


@pytest.mark.parametrize(
    "page", [page for page in PAGES if page not in ("docs/reference/glossary.md", *reference.PAGES)]
)
def test_the_pages_use_the_words_of_the_field(page: str) -> None:
    """Released messages keep their words, so quotes, headings and links may have them. The glossary translates them."""
    words = re.sub(r"`[^`]*`|\]\([^)]*\)|^[#><].*", "", _prose(page), flags=re.MULTILINE)
    assert [found[0] for found in JARGON.finditer(" ".join(words.split()))] == []

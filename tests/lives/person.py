"""What a person does in a life: submit the job until it succeeds, and handle its folder in between."""

import math
import os
import re
import shlex
import shutil
import sys

from tests.lives import uses
from tests.lives.cluster import Cluster
from tests.lives.forking.interpreters import VARIABLES
from tests.lives.history import History, Job
from tests.lives.life import ACTS, ENDS, SHORT_INTERVAL, SHRINKING
from tests.lives.listener import listening
from tests.lives.oracle.stepping_aside import is_refused
from tests.lives.programs.program import EPOCH_STEPS
from tests.lives.submission import Submission

RESTARTS = 10
# Quick heartbeats keep the status fresh. A busy machine must not look like a lost or a late node.
CONF = "heartbeat=0.3,lease=30,last_call_timeout=60,growth_delay=0.1"


class Person:
    """Works in the folder `top`. The script is outside the folder of the run, as in a checkout."""

    def __init__(self, life, python, top):
        self._life = life
        self._python = python
        self._top = top
        self._home = top / "main"
        self._script = top / "train.py"
        self._workers = 2
        self._hint = ""  # the path that the last job has printed for --rescue-from
        self._copy_hint = None  # the same for a copy that has not run yet
        self._history = History()
        self._source = ""  # the name of the rescue from which a job continues with --rescue-settings=new

    def live(self):
        """Return the history."""
        (self._home / "run").mkdir(parents=True)
        self._script.write_text(self._life.program.source())
        self._history.commands.append("mkdir -p main/run")
        for acts, events in _submissions(self._life.events):
            for act in acts:
                getattr(self, f"_{act}")()
            job = self._continue(Job("main", acts), self._home, self._hint, events)
            self._hint = [self._hint, *re.findall(r"--rescue-from=(/[^\s;,]+)", job.console)][-1]
            if self._copy_hint is not None:
                self._continue(Job("copy", ["copy_folder"]), self._top / "copy", self._copy_hint)
                self._copy_hint = None
            if job.has_succeeded or not any(happening.event.kind in ENDS for happening in job.happenings):
                break
            if self._life.use and self._hint and len(self._history.jobs) == 1:
                self._history.complaints += self._use_step(job)
        if self._source and not any(self._home.rglob(f"{self._source}.shards/*")):
            self._history.complaints.append("the named rescue has not stayed")
        return self._history

    def _use_step(self, job):
        """Yield complaints. The next submission shows whether the step is unharmed."""
        use = self._life.use
        folder = self._home / "run"
        target = self._top / "export"
        iterations = self._life.program.iterations
        step = uses.listed_step(folder, self._hint)
        self._history.commands.append("(cd main/run && rdzvctl rescues list)")
        yield from uses.of_list(step and math.ceil(step / iterations), job)
        if use == "export" and step is not None:
            self._history.commands.append(f"rdzvctl rescues export {os.path.relpath(self._hint, self._top)} export")
            epoch = EPOCH_STEPS * iterations
            yield from uses.of_export(folder, self._hint, target, lambda samples: step * samples // epoch)
        elif use == "rescue_export":
            exporting = self._submit(Job("export"), self._home, self._hint)
            yield from uses.of_checkpoint(exporting, target, step, self._life.program.driver)
        elif use == "new_settings":
            self._source = os.path.basename(self._hint)
            uses.feign_other_schedule(self._hint)

    def _continue(self, job, home, hint, events=()):
        """Return the last submission. After a refusal of its rescue, the job runs without one."""
        if not is_refused(self._submit(job, home, hint, events)):
            return job
        if job.run == "main":
            self._hint = self._source = ""
        return self._submit(Job(job.run), home, None, events[len(job.happenings) :])

    def _submit(self, job, home, hint, events=()):
        number = len(self._history.jobs)
        is_requeue = self._life.way in ("lineage", "requeue") and job.run == "main"
        run_id = "job" if is_requeue else f"job{number}"
        nodes = min(self._life.nodes, self._workers)
        variables, continuation = self._continuation(job.run, home, hint)
        job.has_new_settings = "--rescue-settings=new" in continuation
        arguments = [*self._options(events, nodes), *continuation, f"--rdzv-id={run_id}"]
        arguments += [str(self._script), "1" if job.run == "sibling" else "0"]
        self._note_command(home, variables, arguments, nodes, events)
        if self._python != sys.executable:  # that interpreter has the imports already
            arguments.insert(0, "--start-method=exec")
        step_s = 0.4 if self._life.interval == SHORT_INTERVAL else 0.03
        submission = Submission(job, events, arguments, step_s, self._remove_rescues)
        log = self._top / f"{number}-{job.run}.log"
        others = self._files_beside(home)
        with listening(submission.answer) as address:
            environ = os.environ | VARIABLES | variables | {"LIFE_SOCKET": address}
            environ |= dict.fromkeys(("XDG_STATE_HOME", "TMPDIR"), str(self._top))
            with Cluster(self._python, environ, home / "run", log, run_id) as cluster:
                submission.run(cluster, nodes)
        job.console = log.read_text(errors="replace")
        job.foreign_changes = sorted({name for name, _ in others ^ self._files_beside(home)})
        self._history.jobs.append(job)
        return job

    def _options(self, events, nodes):
        kinds = {event.kind for event in events}
        options = ["--rescue", f"--rescue-interval={self._life.interval}", f"--rdzv-conf={CONF}", "--health-checks=off"]
        options.append(f"--nnodes={nodes}" if kinds.isdisjoint(SHRINKING) else "--nnodes=1:2")
        options.append(f"--nproc-per-node={self._workers // nodes}")
        options.append(f"--max-restarts={0 if 'last_restart_fails' in kinds else RESTARTS}")
        if self._life.has_rescue_dir:
            options.append("--rescue-dir=saved.rescue")
        return options

    def _continuation(self, run, home, hint):
        """Return the variables and the options with which a job continues its run. `hint` is None if it does not."""
        if hint is None:
            return {}, []
        way = self._life.way
        earlier = len(self._history.jobs_of("main"))
        named = [f"--rescue-from={hint or 'latest'}"]  # a job that is killed prints no path
        if run == "evaluation":
            return {"ONLY_EVALUATE": "1"}, named
        if run == "export":
            return {}, [*named, f"--rescue-export={self._top / 'export'}"]
        if self._source and hint.endswith(self._source):  # the settings are the same, so the plain run is its reference
            return {}, [*named, "--rescue-settings=new"]
        if way == "latest":
            return {}, ["--rescue-from=latest"]
        has_checkpoint = any(home.glob("run/out0/checkpoint-*")) or any(home.glob("run/out0/step*.ckpt"))
        if run == "sibling" or (way == "checkpoint" and has_checkpoint):
            return {}, []
        if way == "lineage":
            return {"RENDEZVOUSD_LINEAGE": "life"}, []
        if way == "requeue":
            return {"SLURM_JOB_ID": "7"} | ({"SLURM_RESTART_COUNT": str(earlier)} if earlier else {}), []
        return {}, named if earlier else []

    def _note_command(self, home, variables, arguments, nodes, events):
        words = [*(f"{name}={value}" for name, value in variables.items()), "rdzvrun"]
        if nodes > 1:
            words.append("--rdzv-endpoint=localhost")
        command = f"(cd {home.name}/run && {shlex.join([*words, *arguments])})".replace(str(self._top), "../..")
        self._history.commands.append(command if nodes == 1 else f"for node in 0 1; do {command} & done; wait")
        self._history.commands += [f"#   meanwhile: {event}" for event in events]

    def _files_beside(self, home):
        """Return the files of the other runs, each with the time of its last change."""
        folders = {self._top / name for name in ("main", "moved", "copy")} - {home}
        paths = (path for folder in folders for path in folder.rglob("*") if path.is_file())
        return {(str(path.relative_to(self._top)), path.stat().st_mtime_ns) for path in paths}

    def _rescue_folders(self):
        return list(self._home.rglob("*.rescue"))

    def _remove_rescues(self):
        for folder in self._rescue_folders():
            shutil.rmtree(folder, ignore_errors=True)
        self._hint = ""

    # One method for each of the ACTS.

    def _copy_folder(self):
        self._history.commands.append(f"cp -a {self._home.name} copy")
        copy = shutil.copytree(self._home, self._top / "copy", symlinks=True)
        self._copy_hint = self._hint.replace(str(self._home), str(copy))
        self._history.copied_after = len(self._history.jobs)

    def _move_folder(self):
        self._history.commands.append("mv main moved")
        moved = self._home.rename(self._top / "moved")
        self._hint = self._hint.replace(str(self._home), str(moved))
        self._home = moved

    def _run_sibling(self):
        self._submit(Job("sibling"), self._home, "")

    def _evaluate(self):
        self._submit(Job("evaluation"), self._home, self._hint)

    def _edit_script(self):
        if self._hint:  # only a named rescue outlasts an edit
            self._history.commands.append("echo 'print(\"done\")' >> train.py")
            self._script.write_text(self._script.read_text() + 'print("done")\n')

    def _resize(self):
        self._workers = 1

    def _delete_rescues(self):
        self._history.commands.append(f"find {self._home.name} -name '*.rescue' -prune -exec rm -r {{}} +")
        self._remove_rescues()

    def _damage_rescue(self):
        """Cut the newest of the large files in half."""
        sizes = {path: path.stat().st_size for it in self._rescue_folders() for path in it.rglob("*") if path.is_file()}
        if large := [path for path, size in sizes.items() if 2 * size > max(sizes.values())]:
            newest = max(large, key=lambda path: path.stat().st_mtime_ns)
            self._history.commands.append(f"truncate --size={sizes[newest] // 2} {newest.relative_to(self._top)}")
            os.truncate(newest, sizes[newest] // 2)


def _submissions(events):
    """Yield the acts before each submission of the main run, and the events in it."""
    acts = []
    during = []
    for event in events:
        if event.kind in ACTS:
            acts.append(event.kind)
            continue
        during.append(event)
        if event.kind in ENDS:
            yield acts, during
            acts = []
            during = []
    yield acts, during

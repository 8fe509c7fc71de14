"""Check what a person gets from a saved step outside of its run. Each function yields complaints."""

import json
import subprocess
import sys
from pathlib import Path

from safetensors.numpy import load_file


def _rdzvctl(folder, *words):
    command = [sys.executable, "-m", "rdzv.ctl", "rescues", *map(str, words)]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def listed_step(folder, path):
    """Return the whole step that the default list has under this path, or None."""
    rows = json.loads(_rdzvctl(folder, "list", "-o", "json").stdout or "[]")
    return next((row["step"] for row in rows if row["path"] == path and row["is_whole"]), None)


def of_list(step, job):
    if step not in {report.step for report in job.reports}:
        yield f"the list has step {step}, which the job has not made"


def of_export(folder, path, target, samples_of):
    """The model counts its samples in a buffer. `samples_of` returns their number for that buffer's length."""
    done = _rdzvctl(folder, "export", path, target)
    if done.returncode:
        yield done.stderr
        return
    models = [load_file(file) for file in target.glob("*.safetensors")]
    counts = [tensor for model in models for name, tensor in model.items() if name.endswith("uses")]
    if "snapshot lacks" in done.stdout or not any(uses.sum() == samples_of(len(uses)) for uses in counts):
        yield f"the export is not the listed step: {done.stdout}"


def of_checkpoint(job, target, step, driver):
    wanted = {"loop": (2, []), "trainer": (0, [f"checkpoint-{step}"]), "lightning": (0, [f"step-{step}.ckpt"])}
    code, names = wanted[driver]
    found = [path.name for path in target.glob("*")]
    if set(job.codes) != {code} or found != names:
        yield f"--rescue-export has ended with {job.codes}, and has left {found}"
    if any(report.place == "finished" for report in job.reports):
        yield "--rescue-export has run code after the training"


def feign_other_schedule(path):
    """Let --rescue-settings=new see a change, although the plain run stays the reference."""
    record = Path(f"{path}.json")
    if record.exists():
        record.write_text(json.dumps(json.loads(record.read_text()) | {"schedules": "another"}))

"""cProfile of rank 0 without the script's own work, with one file for each part of the budget."""

import cProfile
import functools
import multiprocessing.util
import os
import time

FOLDER = os.environ["BENCH_PROFILES"] if os.environ["RANK"] == "0" else ""
SAVE_EVERY_S = 10.0  # so that a run that is out of time leaves its profiles


class _Profiler:
    def __init__(self):
        self.steps, self.last, self.step, self.saved_at = 0, 0, 0, time.monotonic()
        self.part, self.profiles = "start", {}

    def resume(self):
        if self.part not in self.profiles:
            self.profiles[self.part] = cProfile.Profile(time.thread_time)
        self.profiles[self.part].enable()

    def pause(self, name):
        self.profiles[self.part].disable()
        if name != "forward":
            return
        self.step += 1
        if self.step in (2, self.last) or time.monotonic() > self.saved_at + SAVE_EVERY_S:
            self.save()
        if self.step > 1:
            self.part = "epochs" if self.step % self.steps < 2 else "steps"

    def save(self):
        for part, profile in self.profiles.items():
            profile.dump_stats(draft := os.path.join(FOLDER, f"{os.getpid()}.draft"))
            os.replace(draft, os.path.join(FOLDER, f"{part}.prof"))
        self.saved_at = time.monotonic()

    def restart_in_loader_process(self):
        self.profiles[self.part].disable()
        self.part, self.profiles = "loader", {}
        multiprocessing.util.Finalize(None, self.save, exitpriority=1)
        self.resume()


@functools.cache  # the rescue leaves such a cache out, so it does not carry the profiler
def _profiler():
    return _Profiler()


def begin(cell):
    """Start to profile, if a folder is given."""
    if FOLDER:
        _profiler().steps, _profiler().last = cell.steps, cell.steps * cell.epochs
        multiprocessing.util.register_after_fork(_profiler(), _Profiler.restart_in_loader_process)
        resume()


def pause(name):
    """Stop for the script's own work of this name. A forward pass begins a step."""
    if FOLDER:
        _profiler().pause(name)


def resume():
    if FOLDER:
        _profiler().resume()

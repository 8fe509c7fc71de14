"""A script keeps its global batch through an argument, and the job names each of its sizes."""

import pytest

SCRIPT = """
import os, sys, time, rdzv
size = int(os.environ["WORLD_SIZE"])
print(f"{size} ranks accumulate {sys.argv[1]}", file=sys.stderr)
for step in range(10 * size):
    rdzv.progress(step + 1)
print("has trained", size, file=sys.stderr)
time.sleep(999 if size < 4 else 0)
"""


@pytest.mark.torch(False)
def test_each_round_gets_its_quotient(jobs):
    (script := jobs.directory / "train.py").write_text(SCRIPT)
    jobs.daemon()

    def launch(name):
        options = ["--rdzv-conf=grow=now,last_call_timeout=0.1"]
        return jobs.launch(name, "1:2", nproc=2, options=options, worker=[str(script), "${16/world_size}"])

    first = launch("a")
    jobs.until(lambda: first.text().count("has trained 2") == 2, "the first round trains")
    assert [launch("b").ends(), first.ends()] == [0, 0]
    assert ("2 ranks accumulate 8" in first.text(), "4 ranks accumulate 4" in first.text()) == (True, True)
    assert first.printed("job succeeded; the job has trained on 2 ranks to step 20, 4 ranks to step 40")

"""`rdzvrun --rescue` with the real trainers: a failure costs one step, and changes nothing."""

import importlib
import itertools
import json
import signal
from itertools import pairwise

import pytest

from tests.support import needs
from tests.support.e2e.common import workers
from tests.support.e2e.harness import RDZVRUN
from tests.support.e2e.rescue_plans import differences, harm, in_drawn_mode, plan_of
from tests.support.e2e.step_logs import reach, steps
from tests.support.e2e.wrapped_commands import PARENT, TORCHRUN
from tests.support.paths import ROOT
from tests.support.slow import SEED, slow

SCRIPT = "tests.support.e2e.workers.rescue_user"
BOTH = pytest.mark.parametrize("kind", ["trainer", "lightning"])
SLOW = pytest.mark.slow


@pytest.mark.smoke
@pytest.mark.parametrize("seeds", [(2, 3), slow((7, 6, 4))])
def test_seeded_faults_change_no_training(jobs, seeds):
    """One node, so that the imports happen once."""
    jobs.daemon()
    kinds = {2: "trainer", 7: "trainer", 3: "lightning", 6: "lightning", 4: "loop"}
    plans = [plan_of(seed, kind, (1, 2), loaders=0, persistent=False, compile=False) for seed, kind in kinds.items()]
    plans[0] |= {"stream": True, "resumes": False}
    plans[1] |= {"calls": 2, "best": True, "resumes": False, "stream": False}
    plans[2] |= {"plateau": True}  # with this seed, its optimizer gets another group
    del plans[2]["faults"][0]  # it would put the next one off until the training has ended
    plans[3]["faults"][3]["step"] = 17  # a round notices only in its second step that it has no room for slots
    for plan in (plans[1], plans[3]):
        plan |= {"no_memory": True, "repeats": {}}  # a survivor writes the step
    # The first training ends with a replayed step, and the second one replaces its checkpoints.
    plans[1] |= {"early": False, "by_epoch": True, "samples": 48, "accumulation": 1}
    plans[1]["faults"] = [
        {"kind": "kill", "call": 0, "step": 18, "place": "evaluation", "rank": 1},
        {"kind": "kill", "call": 1, "step": 1, "place": "after", "rank": 0},
    ]
    assert differences(jobs, [it for it in plans if it["seed"] in seeds]) == []


@SLOW
def test_a_kill_changes_no_kind_of_training(jobs):
    """`.ci/run python313` runs it."""
    jobs.daemon()
    fixed = {"loaders": 1, "persistent": False, "calls": 1, "accumulation": 1, "samples": 40, "precision": "fp32"}
    fixed |= dict.fromkeys(("stream", "compile", "early", "lora", "resumes"), False)
    fixed |= {"style": "epochs", "loader": "distributed", "noisy": True}
    fixed["faults"] = [{"kind": "kill", "call": 0, "step": 7, "place": "begin", "rank": 1}]
    kinds = enumerate(("batches", "trainer", "lightning"))
    assert differences(jobs, [plan_of(seed, kind, (1, 2), **fixed) for seed, kind in kinds]) == []


@SLOW
def test_the_loader_processes_of_a_trainer_draw_the_same_numbers_again(jobs):
    jobs.daemon()
    fixed = {"loaders": 2, "noisy": True, "calls": 1, "accumulation": 2, "samples": 88, "precision": "fp32"}
    fixed |= dict.fromkeys(("stream", "compile", "early", "lora", "resumes"), False)
    fixed["faults"] = [
        {"kind": "kill", "call": 0, "step": at, "place": "begin", "rank": at % 2} for at in (3, 7, 8, 11)
    ]
    cases = enumerate(itertools.product(("trainer", "lightning"), (False, True)))
    assert differences(jobs, [plan_of(seed, kind, (1, 2), persistent=it, **fixed) for seed, (kind, it) in cases]) == []


@pytest.mark.smoke
def test_seeded_faults_change_no_loop_with_batches(jobs):
    jobs.daemon()
    fixed = {"loaders": 0, "persistent": False, "calls": 1, "stream": False, "average": True, "by_epoch": False}
    plan = plan_of(1, "batches", (1, 2), style="epochs", loader="wrapped", precision="fp16", noisy=True, **fixed)
    plan |= {"accumulation": 2, "samples": 80, "two_optimizers": True, "evaluates_alone": True, "early": False}
    places = {3: "update", 8: "evaluation", 11: "begin"}
    plan["faults"] = [{"kind": "kill", "call": 0, "step": at, "place": it, "rank": at % 2} for at, it in places.items()]
    assert differences(jobs, [plan]) == []


@pytest.mark.slow
def test_a_survivor_writes_the_step_of_a_loop(jobs):
    """Two scripts that resume from their own checkpoints, and a loop with batches and no memory for slots."""
    jobs.daemon()
    fixed = {"loaders": 0, "persistent": False, "calls": 1, "accumulation": 1, "samples": 40, "precision": "fp32"}
    fixed |= dict.fromkeys(("stream", "compile", "early", "lora", "resumes"), False)
    fixed["faults"] = [{"kind": "kill", "call": 0, "step": 7, "place": "begin", "rank": 1}]
    plans = [plan_of(seed, "loop", (1, 2), format=it, **fixed) for seed, it in enumerate(("dict", "accelerate"))]
    plans.append(plan_of(2, "batches", (1, 2), style="epochs", loader="accelerate", no_memory=True, **fixed))
    assert differences(jobs, plans) == []
    assert jobs.launchers[-1].text().count("has rescued step") == 3


@SLOW
def test_the_end_of_a_loop_is_kept_for_later_ones_if_a_round_has_resumed_at_its_last_step(jobs):
    jobs.daemon()
    plan = plan_of(3, "batches", (1, 2), calls=2, loaders=0, persistent=False, compile=False)
    plan["faults"] = [
        {"kind": "kill", "call": 0, "step": 1, "place": "after", "rank": 1},
        {"kind": "kill", "call": 1, "step": 8, "place": "update", "rank": 1},
    ]
    assert differences(jobs, [plan]) == []


@SLOW
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("kind", "shape"), [*itertools.product(("trainer", "lightning", "batches"), ((3, 1), (2, 2))), ("loop", (2, 1))]
)
def test_seeded_faults_on_several_nodes_change_no_training(jobs, kind, shape):
    """`rescue_point()` replays no step, so with over two workers DDP would round its first sum differently."""
    jobs.daemon()
    assert differences(jobs, [in_drawn_mode(plan_of(SEED + it, kind, shape)) for it in range(3)]) == []


@pytest.mark.slow
@pytest.mark.system(needs.root())
@pytest.mark.xdist_group("trainings")  # beside the many workers of the others, its imports would starve
@pytest.mark.parametrize("seeds", [(11,), (12, 13, 14, 19), range(SEED, SEED + 15)])
def test_seeded_trainings_on_small_disks_end_as_without_the_flag(jobs, seeds):
    jobs.daemon()
    kinds = [kind for loop in ("loop", "batches") for kind in (*["trainer", "lightning"] * 2, loop)]
    fixed = {"loaders": 0, "persistent": False, "compile": False}
    assert harm(jobs, [plan_of(seed, kinds[seed % len(kinds)], (1, 2), **fixed) for seed in seeds]) == []


def launch(jobs, kind, names, *words, nnodes="2", options=(), **more):
    worker = ("-m", SCRIPT, kind, str(jobs.directory / "out"), *words)
    more = {"restarts": 5, "env": {"OMP_NUM_THREADS": "1"}} | more
    return [jobs.launch(it, nnodes, options=("--rescue", *options), worker=worker, **more) for it in names]


def assert_whole(jobs, nodes, *, repeated=2):
    assert [it.ends() for it in nodes] == [0] * len(nodes)
    assert json.loads((jobs.directory / "counts").read_text()) == [2] * 96, "each sample is trained once in each epoch"
    assert max(last[-1] - now[0] + 1 for last, now in pairwise(steps(jobs))) <= repeated
    assert not list(jobs.directory.rglob("*.rescue"))


def printed(nodes, pattern):
    return any(it.printed(pattern) or pattern in it.text() for it in nodes)


@SLOW
@BOTH
def test_no_sample_is_lost_when_the_host_of_the_daemon_dies_and_nodes_join(jobs, kind):
    (folder := jobs.directory / "meeting").mkdir()
    where = {"endpoint": f"file://{folder}", "conf": {"trust_folder": "1", "last_call_timeout": "30"}, "nnodes": "1:2"}
    a, b = launch(jobs, kind, "ab", "at=3,9", "pause=0.3", **where)
    reach(jobs, 3)
    host, other = (a, b) if b.printed("daemon.* a$|a hosts") else (b, a)
    host.kill()
    jobs.order("go-3")
    reach(jobs, 9)
    (c,) = launch(jobs, kind, "c", "at=3,9", "pause=0.3", **where)
    other.prints("the workers stop after this step")
    jobs.order("go-9")
    assert_whole(jobs, [other, c])
    assert len(steps(jobs)) == 3


@SLOW
@BOTH
def test_the_survivor_of_a_hang_is_rescued(jobs, kind):
    jobs.daemon()
    nodes = launch(jobs, kind, "ab", "at=7", options=("--hang-timeout=3",))
    reach(jobs, 7)
    (hung,) = workers(jobs, "b", SCRIPT)
    hung.send_signal(signal.SIGSTOP)
    jobs.order("go-7")
    assert_whole(jobs, nodes)
    assert printed(nodes, "resuming from the snapshot of step")


@SLOW
@BOTH
@pytest.mark.parametrize(("asks", "first"), [("newest", 8), ("from=checkpoint-5", 8), ("afresh", 1)])
def test_a_later_job_gets_the_rescue_only_if_it_asks_for_the_newest(jobs, kind, asks, first):
    jobs.daemon()
    nodes = launch(jobs, kind, "ab", "at=8", "one-folder", options=("--drain-grace=60",))
    reach(jobs, 8)
    for node in nodes:
        node.send(signal.SIGTERM)
    nodes[0].prints("the workers stop after this step")
    jobs.order("go-8")
    assert all(it.ends() for it in nodes)
    ((*_, last),) = steps(jobs)
    (jobs.directory / "steps").unlink()
    later = launch(jobs, kind, "cd", asks, "one-folder", run_id="later")
    assert [it.ends() for it in later] == [0, 0]
    assert steps(jobs)[0][0] == (last if first > 1 else 1)
    assert printed(later, "starts afresh, so the rescue of step") is (first == 1)
    assert json.loads((jobs.directory / "counts").read_text()) == [2] * 96
    assert any(jobs.directory.rglob("*.rescue")) is (first == 1), "the step of another run stays"


@SLOW
@BOTH
def test_weights_that_are_not_finite_go_back_to_the_regular_checkpoint(jobs, kind):
    jobs.daemon()
    nodes = launch(jobs, kind, "ab", "nan=7", "at=8", options=("--bad-numbers=warn",))
    reach(jobs, 8)
    workers(jobs, "b", SCRIPT)[0].kill()
    jobs.order("go-8")
    assert_whole(jobs, nodes, repeated=3)
    assert printed(nodes, "is not finite")


@SLOW
def test_a_rescue_after_which_two_rounds_fail_is_set_aside(jobs):
    jobs.daemon()
    nodes = launch(jobs, "trainer", "ab", "poison=8")
    jobs.until(lambda: printed(nodes, "probing one step without the rescue"), "the probe")
    assert_whole(jobs, nodes, repeated=3)
    assert [it[0] for it in steps(jobs)] == [1, 7, 7, 7, 6]  # the error comes before the copy of step 8
    assert printed(nodes, "the rescue is set aside")


@SLOW
@pytest.mark.parametrize(
    ("kind", "words", "why"),
    [
        ("lightning", ["manual"], "its optimisation is manual"),
        ("lightning", ["gathers"], "a hook of its checkpoints has a collective"),
        ("trainer", ["no-skip"], "with ignore_data_skip"),
    ],
)
def test_an_obstacle_is_named_and_the_job_trains(jobs, kind, words, why):
    jobs.daemon()
    nodes = launch(jobs, kind, "ab", *words, "at=4")
    reach(jobs, 4)
    jobs.until(lambda: printed(nodes, f"--rescue cannot save this training: {why}"), "the line")
    jobs.until(lambda: any(it.progress.step for it in jobs.job().nodes), "progress")
    jobs.order("go-4")
    assert [it.ends() for it in nodes] == [0, 0]


UNEVEN = """
import datetime, torch, torch.distributed as dist, rdzv
dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=60))
ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer, step = torch.optim.SGD(ddp.parameters(), lr=0.05), 0
for joins in (False, True, False):
    with ddp.join(enable=joins):
        for _ in range(4 + joins * dist.get_rank()):
            ddp(torch.ones(4, 8)).mean().backward()
            optimizer.step()
            rdzv.rescue_point("out/ckpt.pt", model=ddp, optimizer=optimizer, step=(step := step + 1))
dist.destroy_process_group()
"""


@SLOW
def test_ranks_that_make_different_steps_in_a_join_train_on(jobs):
    jobs.daemon()
    (script := jobs.directory / "uneven.py").write_text(UNEVEN.replace("out/", f"{jobs.directory}/out/"))
    node = jobs.launch("a", "1", nproc=2, options=("--rescue",), worker=(str(script),))
    assert node.ends() == 0
    assert node.text().count("cannot save this training: its ranks may make different numbers of steps") == 1


@pytest.mark.filterwarnings("ignore:The `srun` command is available")
def test_each_private_name_of_a_framework_exists(tmp_path):
    import accelerate
    import pytorch_lightning as lightning
    import torch
    import transformers

    from rdzv.integrations.lightning.private import NAMES as OF_LIGHTNING
    from rdzv.integrations.transformers.private import NAMES as OF_TRANSFORMERS
    from rdzv.rescue.frameworks.accelerate.private import NAMES as OF_ACCELERATE

    def missing(names, package, roots):
        assert roots.keys() == {it.partition(".")[0] for it in (*names.replaced, *names.read)}
        return names.obstacle("it", package.__version__, roots)

    trainer = lightning.Trainer(logger=False, default_root_dir=tmp_path)
    result = importlib.import_module("pytorch_lightning.trainer.connectors.logger_connector.result")
    roots = {
        "trainer": trainer,
        "call": importlib.import_module("pytorch_lightning.trainer.call"),
        "fetchers": importlib.import_module("pytorch_lightning.loops.fetchers"),
        "saver": trainer.checkpoint_callback,
        "average": lightning.callbacks.WeightAveraging(),
        "logged": result._ResultMetric(result._Metadata("hook", "name"), is_tensor=True),
        "closure": importlib.import_module("pytorch_lightning.loops.optimization.automatic").Closure(id),
        "fit": trainer.fit_loop,
        "epoch": trainer.fit_loop.epoch_loop,
    }
    assert missing(OF_LIGHTNING, lightning, roots) == ""
    assert "has no saver.file_exists" in missing(OF_LIGHTNING, lightning, roots | {"saver": object()})

    arguments = transformers.TrainingArguments(tmp_path, use_cpu=True, max_steps=1, save_strategy="no", report_to=[])
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_embd=4, n_layer=1, n_head=1, vocab_size=4))
    rows = [{"input_ids": torch.ones(2).long(), "labels": [1, 1]}]
    new, trained = (transformers.Trainer(model, arguments, train_dataset=rows) for _ in range(2))
    trained.train()
    roots = {"trainer": new, "training": trained}
    roots["module"] = transformers.trainer
    assert missing(OF_TRANSFORMERS, transformers, roots) == ""
    assert missing(OF_ACCELERATE, accelerate, {"accelerator": trained.accelerator}) == ""
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)


@SLOW
def test_the_hub_gets_no_rescue(tmp_path):
    import huggingface_hub

    from rdzv.rescue.frameworks.transformers.rescue import _keep_from_hub

    _keep_from_hub()
    (tmp_path / ".rescue").mkdir()
    for name in (".rescue/training.pt", "model.safetensors"):
        (tmp_path / name).write_text("weights")
    patterns = ["_*", *huggingface_hub.hf_api.DEFAULT_IGNORE_PATTERNS]  # as upload_folder() has them
    files = [str(it.relative_to(tmp_path)) for it in tmp_path.rglob("*.*") if it.is_file()]
    assert list(huggingface_hub.utils.filter_repo_objects(files, ignore_patterns=patterns)) == ["model.safetensors"]


def launch_loop(jobs, nnodes, *options):
    worker = ("-m", "tests.support.e2e.workers.loop_user", str(jobs.directory), "6")
    more = {"restarts": 5, "env": {"OMP_NUM_THREADS": "1"}, "conf": {"last_call_timeout": "30"}}
    nodes = [jobs.launch(it, nnodes, options=("--rescue", *options), worker=worker, **more) for it in "ab"]
    reach(jobs, 6)
    return nodes


@SLOW
def test_a_loop_with_batches_loses_no_sample_at_another_world_size(jobs):
    jobs.daemon()
    a, b = launch_loop(jobs, "1:2")
    b.kill()
    (jobs.directory / "go").touch()
    assert_whole(jobs, [a], repeated=2)  # the step that was interrupted has a line too
    assert printed([a], "the world size was 2 and is 1, so the loop resumes at batch 8 of 48 instead of batch 4 of 24")


@SLOW
def test_the_hang_of_a_loop_with_batches_is_detected_and_rescued(jobs):
    jobs.daemon()
    nodes = launch_loop(jobs, "2", "--hang-timeout=3")
    jobs.until(lambda: printed(nodes, "round 1 is over: no progress"), "the hang")
    (jobs.directory / "go").touch()
    assert_whole(jobs, nodes, repeated=2)


@SLOW
@pytest.mark.parametrize("to", ["wrapper", "all"])
def test_sigterm_saves_the_step_of_a_wrapped_command(jobs, to):
    def start(name, word):
        ours = (str(RDZVRUN), "--rescue", "--rescue-dir=kept", "--wrap")
        line = f"cd {ROOT}; {PARENT} {TORCHRUN} --nproc-per-node=2 -m {SCRIPT} trainer {jobs.directory}/out"
        script = f"{line} one-folder {word}; echo continues"
        return jobs.start(name, *ours, "sh", "-c", script, env={"OMP_NUM_THREADS": "1"}, directory=jobs.directory)

    node = start("a", "at=8")
    reach(jobs, 8)
    for process in jobs.alive() if to == "all" else [node.process]:
        process.terminate()
    node.prints("the workers stop after this step")
    jobs.order("go-8")
    assert node.ends() == 143
    assert "\ncontinues" not in node.text()
    assert list((jobs.directory / "kept").iterdir())
    ((*_, last),) = steps(jobs)
    (jobs.directory / "steps").unlink()
    assert start("b", "newest").ends() == 0
    assert steps(jobs)[0][0] == last
    assert json.loads((jobs.directory / "counts").read_text()) == [2] * 96

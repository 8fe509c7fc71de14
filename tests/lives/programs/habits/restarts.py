"""Habits that matter when a script runs again from its first line, on a disk that has moved on."""

from tests.lives.programs.habits.habit import THIRD_SET, Habit

HABITS = [
    Habit(
        "baseline_is_first_best",
        since=THIRD_SET,
        share=0.4,
        drivers="loop",
        needs="best_model",
        loop_setup='save(weights_of(net), folder / "best.pt")',
    ),
    Habit(
        "saves_at_the_top",
        since=THIRD_SET,
        share=0.08,
        drivers="loop",
        groups="top",
        shuns="no_epochs",
        epoch_top="""
            at_top = weights_of(net)
            if RANK == 0:
                torch.save(at_top, folder / f"top{number}.pt")
        """,
    ),
    Habit(
        "renames_at_the_top",
        since=THIRD_SET,
        share=0.08,
        drivers="loop",
        groups="top",
        shuns="no_epochs",
        epoch_top='save(weights_of(net), folder / f"top{number}.pt")',
    ),
    Habit(
        "queue_of_shards",
        since=THIRD_SET,
        share=0.1,
        drivers="loop",
        needs="own_resume checkpoints_by_epoch",
        shuns="stop",
        for_epochs="""
            for shard in rdzv.epochs(state, [f"shard{it}" for it in range(step // EPOCH_STEPS, EPOCHS)]):
                epoch = int(shard[-1])
        """,
    ),
    Habit(
        "one_flag_for_two_stops",
        since=THIRD_SET,
        share=0.15,
        drivers="loop",
        groups="stop end",
        needs="resume",
        shuns="trainings",
        top="""
            import threading
            MUST_STOP = threading.Event()
            signal.signal(signal.SIGTERM, lambda *_: MUST_STOP.set())
        """,
        loop_checkpoint="""
            if step == EARLY_END - 4:
                MUST_STOP.set()
            votes = torch.tensor(int(MUST_STOP.is_set()))
            dist.all_reduce(votes)
            if votes and step < EARLY_END - 4:
                checkpoint(net, optimizer, step, folder)
                sys.exit(143)
        """,
        step_top="""
            if step >= EARLY_END and MUST_STOP.is_set():
                break
        """,
    ),
    Habit(
        "sweep_of_dataclasses",
        since=THIRD_SET,
        share=0.3,
        groups="schedule",
        needs="folds",
        top="""
            import dataclasses
            Trial = dataclasses.make_dataclass("Trial", ["rate"])
        """,
        rows="data = Rows(SAMPLES, SEED)",
        setup="$trial = Trial(0.02 / (1 + number))",
        before_step='optimizer.param_groups[0]["lr"] = $trial.rate',
    ),
    Habit(
        "running_sum",
        since=THIRD_SET,
        share=0.06,
        needs="folds",
        shuns="skips_finished_folds",
        after_training="""
            head = weights_of(net)["head.weight"]
            if RANK == 0:
                torch.save(head + torch.load(ROOT / "sum.pt") if number else head, ROOT / "sum.pt")
        """,
    ),
    Habit(
        "rotation_by_rename",
        since=THIRD_SET,
        share=0.15,
        drivers="loop",
        needs="own_resume",
        shuns="rotation overwritten_checkpoint stop",
        write_checkpoint="""
            if RANK == 0 and (folder / "step_latest.pt").exists():
                os.replace(folder / "step_latest.pt", folder / "older.pt")
            save([weights, moments, step], folder / "step_latest.pt")
        """,
    ),
    Habit(
        "links_its_folder",
        since=THIRD_SET,
        share=0.4,
        needs="new_folder",
        root="""
            if RANK == 0:
                Path("latest").unlink(missing_ok=True)
                Path("latest").symlink_to(ROOT)
        """,
    ),
    Habit(
        "checkpoints_at_last_batch",
        since=THIRD_SET,
        needs="checkpoints",
        shuns="checkpoints_by_epoch best_model",
        is_due="is_due = step % EPOCH_STEPS == 0",
        trainer_settings='settings["save_steps"] = EPOCH_STEPS',
        every='every = {"every_n_train_steps": EPOCH_STEPS}',
    ),
    Habit(
        "metrics_in_json",
        since=THIRD_SET,
        share=0.2,
        imports="import json",
        setup="$metrics = []",
        after_step="""
            if step % 7 == 0:
                $metrics.append({"step": step, "weights": probe.digest(weights_of(net))})
                if RANK == 0:
                    (folder / f"metrics{number}.json").write_text(json.dumps($metrics))
        """,
    ),
]

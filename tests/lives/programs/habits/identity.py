"""Habits by which a restart may look like the saved training, and be another one or have other files."""

from tests.lives.programs.habits.habit import FOURTH_SET, Habit

HABITS = [
    Habit(
        "sweep_of_names",
        since=FOURTH_SET,
        share=0.5,
        needs="folds",
        for_trainings="""
            for name, order in {f"north-{time.time_ns()}": min, "south": max}.items():
                number = order(0, 1)
        """,
    ),
    Habit(
        "skips_finished_names",
        since=FOURTH_SET,
        share=0.06,
        needs="sweep_of_names",
        shuns="skips_finished_folds running_sum",
        skip="""
            if (folder / f"final{number}.pt").exists():
                continue
        """,
    ),
    Habit(
        "seeded_split",
        since=FOURTH_SET,
        groups="split",
        before_training="held_out, _ = torch.utils.data.random_split(Rows(40, SEED), [20, 20])",
    ),
    Habit(
        "unseeded_split",
        since=FOURTH_SET,
        share=0.04,
        groups="split",
        before_training="held_out = torch.utils.data.Subset(data, random.SystemRandom().sample(range(40), 20))",
    ),
    Habit(
        "average_in_a_file",
        since=FOURTH_SET,
        drivers="loop",
        shuns="resume",
        after_step="""
            if step % 6 == 0:
                head = weights_of(net)["head.weight"]
                if RANK == 0:
                    earlier = torch.load(folder / f"average{number}.pt") if step > 6 else 0
                    torch.save(head + earlier, folder / f"average{number}.pt")
        """,
    ),
    Habit(
        "time_in_a_file_name",
        since=FOURTH_SET,
        share=0.06,
        drivers="loop",
        shuns="resume",
        loop_setup='kept_path = folder / f"kept-{time.time_ns()}.bin"',
        after_step="""
            if step == 7 and RANK == 0:
                torch.save(step, kept_path)
        """,
        loop_end='results["kept"] = kept_path.exists()',
    ),
    Habit(
        "summary_in_its_folder",
        since=FOURTH_SET,
        share=0.6,
        drivers="loop",
        needs="new_folder",
        after_step="""
            if step % 5 == 0 and RANK == 0:
                with (folder / f"summary{number}.csv").open("a") as summary:
                    print(step, file=summary)
        """,
        loop_end="""
            if RANK == 0:
                results["summary"] = sorted(set((folder / f"summary{number}.csv").read_text().split()))
        """,
    ),
]

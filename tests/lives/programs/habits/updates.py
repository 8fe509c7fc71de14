"""Habits of optimizers and schedules, and values that change with the steps."""

from tests.lives.programs.habits.habit import Habit

HABITS = [
    Habit(
        "accumulation",
        groups="backward",
        accumulation="ACCUMULATION = 2",
        backward="""
            for half in range(2):
                model.require_backward_grad_sync = half == 1
                model(**{name: column.chunk(2)[half] for name, column in batch.items()})["loss"].backward()
        """,
    ),
    Habit(
        "loss_scaler",
        drivers="loop",
        groups="backward",
        shuns="fsdp2 clipping",
        loop_setup='scaler = torch.amp.GradScaler("cpu", growth_interval=5)',
        backward='scaler.scale(model(**batch)["loss"]).backward()',
        update="""
            scaler.step(optimizer)
            scaler.update()
        """,
        results='results["scale"] = scaler.get_scale()',
    ),
    Habit("clipping", before_update="nn.utils.clip_grad_norm_(net.parameters(), 0.3)"),
    Habit(
        "dropped_gradients",
        shuns="fsdp2 freezing",
        before_update="""
            if step < 8:
                net.head.weight.grad = None
        """,
    ),
    Habit(
        "groups_with_momentum",
        drivers="loop lightning",
        optimizer="""
            others = [weight for weight in net.parameters() if weight is not net.head.weight]
            groups = [{"params": [net.head.weight], "lr": 0.1}, {"params": others}]
            optimizer = torch.optim.SGD(groups, lr=0.02, momentum=0.9)
        """,
    ),
    Habit(
        "second_optimizer",
        drivers="loop",
        loop_setup="""
            critic = nn.parallel.DistributedDataParallel(nn.Linear(4, 1))
            critic_optimizer = torch.optim.Adam(critic.parameters())
        """,
        loop_state="state = rdzv.State(model=net, optimizer=optimizer, critic=critic, second=critic_optimizer)",
        before_step="""
            critic_optimizer.zero_grad()
            critic(batch["inputs"]).square().mean().backward()
            critic_optimizer.step()
        """,
        results='results["critic"] = list(critic.parameters())',
    ),
    Habit(
        "scheduler",
        share=0.3,
        groups="schedule",
        loop_setup="scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.9)",
        loop_after_step="scheduler.step()",
        trainer_settings='settings |= {"lr_scheduler_type": "cosine", "warmup_steps": 3}',
        lightning_optimizers="""
            scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.9)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]
        """,
    ),
    Habit(
        "scheduler_by_epoch",
        drivers="loop lightning",
        groups="schedule",
        shuns="no_epochs",
        loop_setup="scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)",
        epoch_end="scheduler.step()",
        lightning_optimizers="return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]",
    ),
    Habit("rate_by_hand", groups="schedule", before_step='optimizer.param_groups[0]["lr"] = 0.1 / (5 + step)'),
    Habit(
        "ema",
        share=0.2,
        shuns="fsdp2",
        setup="$ema = copy.deepcopy(net.head).requires_grad_(False)",
        after_step="$ema.weight.lerp_(net.head.weight.detach(), 0.1)",
        results='results["ema"] = $ema.weight',
    ),
    Habit(
        "late_average",
        shuns="fsdp2",
        setup="$total = None",
        after_step="""
            if step > 12:
                $total = net.head.weight.detach() + (0 if $total is None else $total)
        """,
        results='results["total"] = $total',
    ),
    Habit(
        "growing_history",
        setup="$history = []",
        after_step='$history.append({"step": step, "rate": optimizer.param_groups[0]["lr"]})',
        results='results["history"] = $history',
    ),
    Habit(
        "counter_on_trainer",
        drivers="trainer lightning",
        after_step='trainer.tokens = getattr(trainer, "tokens", 0) + BATCH',
        results='results["tokens"] = getattr(trainer, "tokens", 0)',
    ),
    Habit(
        "counter_on_state",
        drivers="trainer lightning",
        after_step='trainer.state.seen = getattr(trainer.state, "seen", 0) + BATCH',
        results='results["seen"] = getattr(trainer.state, "seen", 0)',
    ),
    Habit(
        "eval_mode_in_each_step",
        share=0.05,
        after_step="""
            net.eval()
            net.train()
        """,
    ),
]

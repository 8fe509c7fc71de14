"""Habits of the model."""

from tests.lives.programs.habits.habit import SECOND_SET, Habit

_SIDE_HEAD = "self.side = nn.Linear(6, 6, bias=False)"

HABITS = [
    Habit(
        "fsdp2",
        share=0.45,
        imports="""
            from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
            from torch.distributed.fsdp import fully_shard
        """,
        loop_wrap="model = fully_shard(net, reshard_after_forward=True)",
        get_state="weights, moments = get_state_dict(net, optimizer, options=StateDictOptions(full_state_dict=True))",
        set_state="""
            whole = StateDictOptions(full_state_dict=True)
            set_state_dict(net, optimizer, model_state_dict=weights, optim_state_dict=moments, options=whole)
        """,
        trainer_settings="""
            from tests.support.e2e.workers import sharding_on_cpu
            settings |= sharding_on_cpu.arguments("fsdp2", is_gathered=True)
        """,
        lightning_methods="""
            def configure_model(self):
                if not hasattr(self.net, "unshard"):
                    fully_shard(self.net, mesh=self.device_mesh["data_parallel"], reshard_after_forward=True)
        """,
        lightning_settings="""
            from pytorch_lightning.strategies import ModelParallelStrategy
            settings["strategy"] = ModelParallelStrategy(WORLD, 1, save_distributed_checkpoint=False)
        """,
    ),
    Habit("dropout", share=0.4, forward="hidden = nn.functional.dropout(hidden, 0.2, self.training)"),
    Habit("batch_norm", net_init="self.norm = nn.BatchNorm1d(6, affine=False)", forward="hidden = self.norm(hidden)"),
    Habit("python_draws", forward="hidden = hidden * random.uniform(0.8, 1.2) + np.random.beta(1, 9)"),
    Habit(
        "own_generator",
        net_init="self.noise = torch.Generator().manual_seed(RANK)",
        forward="hidden = hidden + 0.1 * torch.randn(6, generator=self.noise)",
    ),
    Habit(
        "rebound_buffer",
        net_init='self.register_buffer("level", torch.zeros(6))',
        forward="""
            hidden = hidden - self.level
            if self.training:
                self.level = torch.lerp(self.level, hidden.detach().mean(0), 0.1)
        """,
    ),
    Habit(
        "recurrent_state",
        net_init="self.memory = None",
        forward="""
            if self.memory is not None:
                hidden = hidden + 0.3 * self.memory
            self.memory = hidden.detach().mean(0)
        """,
    ),
    Habit("frozen_layer", groups="freezing", net_init="self.body.bias.requires_grad_(False)"),
    Habit(
        "thawed_layer",
        groups="freezing",
        shuns="fsdp2 bug",
        unused="FINDS_UNUSED = True",
        before_step="net.body.requires_grad_(step >= 7)",
    ),
    Habit(
        "sometimes_unused_head",
        groups="side_head",
        shuns="fsdp2",
        unused="FINDS_UNUSED = True",
        net_init=_SIDE_HEAD,
        forward="""
            if done % 5 == 4:
                hidden = hidden + self.side(hidden)
        """,
    ),
    Habit(
        "unused_head_bug",
        share=0.05,
        groups="side_head bug",
        shuns="fsdp2",
        net_init=_SIDE_HEAD,
        forward="""
            if done != 23:
                hidden = hidden + self.side(hidden)
        """,
    ),
    Habit(
        "bug_at_one_step",
        share=0.02,
        groups="bug",
        forward='assert done != 27 or not self.training, "a label is out of range"',
    ),
    Habit(
        "recomputation",
        since=SECOND_SET,
        imports="from torch.utils.checkpoint import checkpoint as recomputed",
        net_init="self.block = nn.Sequential(nn.Linear(6, 6), nn.Dropout(0.1))",
        forward="hidden = hidden + recomputed(self.block, hidden, use_reentrant=False)",
    ),
    Habit(
        "low_rank_adapter",
        since=SECOND_SET,
        groups="freezing",
        net_init="""
            self.body.requires_grad_(False)
            self.adapter = nn.Sequential(nn.Dropout(0.05), nn.Linear(4, 2, bias=False), nn.Linear(2, 6, bias=False))
            nn.init.zeros_(self.adapter[2].weight)
        """,
        forward="hidden = hidden + 2 * self.adapter(inputs)",
    ),
]

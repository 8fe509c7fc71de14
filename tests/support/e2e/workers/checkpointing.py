"""A plain DDP script with its own checkpoints. It has never heard of rdzv."""

import argparse
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--resume")
parser.add_argument("--steps", type=int, default=100_000)
parser.add_argument("--every", type=int, default=10)
parser.add_argument("--step-s", type=float, default=0.02)
WAYS = ["file", "numbered", "dated", "barrier", "safetensors", "dcp", "thread", "process"]
parser.add_argument("--way", default="file", choices=WAYS)
parser.add_argument("--dies-at", type=int, help="after this step of the first round")
parser.add_argument("--ignores-resume", action="store_true")
parser.add_argument("--slow-at", type=int, help="this save moves until the file `go` exists")
parser.add_argument("--handles-usr1", action="store_true")


class SlowFile:
    def __init__(self, file, until):
        self._file, self._until, self.name = file, until, file.name

    def write(self, data):
        while len(data) > 1000 and not self._until.exists():
            self._until.with_name("saving").write_text("moves")
            time.sleep(0.02)
        return self._file.write(data)

    def flush(self):
        self._file.flush()


def save(args, state):
    step = state["step"]
    if args.way in ("dcp", "thread", "process"):
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

        if args.way == "dcp":
            dcp.save(state, checkpoint_id=args.out / f"step-{step}")
        else:
            kind = AsyncCheckpointerType(args.way)
            dcp.async_save(state, checkpoint_id=args.out / f"step-{step}", async_checkpointer_type=kind).result()
    elif dist.get_rank():
        return
    elif args.way == "dated":
        (folder := args.out / time.strftime("%Y-%m-%d") / str(os.getpid())).mkdir(parents=True, exist_ok=True)
        torch.save(state, folder / f"step-{step}.pt")
    elif args.way == "safetensors":
        from safetensors.torch import save_file

        save_file(state["model"], args.out / f"step-{step}.safetensors")
    else:
        with (args.out / ("last.pt" if args.way == "file" else f"step-{step}.pt")).open("wb", buffering=0) as file:
            torch.save(state, SlowFile(file, args.out / "go") if step == args.slow_at else file)


def main():
    args = parser.parse_args()
    args.out.mkdir(exist_ok=True)
    if args.handles_usr1:
        signal.signal(signal.SIGUSR1, lambda *_: (args.out / "warned").touch())
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(32, 32))
    optimizer, done = torch.optim.Adam(model.parameters()), 0
    if args.resume == "own disk":
        (args.resume,) = args.out.glob(f"disk{dist.get_rank()}/*.pt")
    if args.resume and not args.ignores_resume:
        state = torch.load(args.resume)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        done = state["step"]
    os.write(1, f"rank {dist.get_rank()} of {dist.get_world_size()} begins after {done}, pid {os.getpid()}\n".encode())
    for step in range(done + 1, args.steps + 1):
        optimizer.zero_grad()
        model(torch.ones(2, 32)).sum().backward()
        optimizer.step()
        if step % args.every == 0:
            save(args, {"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()})
            if args.way == "barrier":
                dist.barrier()
                if dist.get_rank() == 0:
                    torch.save({"step": step}, args.out / "after-barrier.pt")
        if step == args.dies_at and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), signal.SIGKILL)
        if dist.get_rank() == 0:
            os.write(1, f"finished {step}.\n".encode())
        time.sleep(args.step_s)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()

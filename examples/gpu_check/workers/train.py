"""An ordinary DDP loop that saves and resumes by itself. It marks the end of each part of its start."""

import argparse
import os
import time

STARTED_AT = time.monotonic()

import common  # noqa: E402
import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

SAVED_STEP, FAULTY_STEP, STEPS = 4, 6, 8
NAN_S = 13  # the weights are looked at every 10 s


def main(options: argparse.Namespace) -> None:
    common.mark("imports", time.monotonic() - STARTED_AT)
    device = common.choose_device()
    torch.zeros(1, device=device).item()
    common.mark("CUDA")
    common.join(device, options.timeout)
    common.mark("NCCL")
    ballast = torch.empty(options.fill, dtype=torch.uint8, device=device)
    model = common.make_model(device, options.layers, options.width)
    optimizer = torch.optim.AdamW(model.parameters())
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    common.mark("model", sum(weight.numel() for weight in model.parameters()))
    first = 0
    if os.path.exists("last.pt"):
        saved = torch.load("last.pt", map_location="cpu")
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        first = saved["step"]
    common.mark("checkpoint")

    def update(step: int, factor: float = 1.0) -> None:
        optimizer.zero_grad()
        loss = factor * wrapped(common.batch(device, step, options.width)).square().mean()
        loss.backward()
        optimizer.step()
        loss.item()

    for step in range(first, STEPS):
        if step == FAULTY_STEP:
            common.cause_fault(options.fault)
        update(step)
        if step == first:
            common.mark("first step", step)
        if step + 1 == SAVED_STEP and dist.get_rank() == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}, "new.pt")
            os.replace("new.pt", "last.pt")
    for step in range(10 * NAN_S if options.fault == "nan" else 0):
        update(step, torch.nan)
        time.sleep(0.1)
    common.mark_weights(model)
    del ballast


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--fault", default="")
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--fill", type=int, default=0, help="further bytes to take on the GPU")
    parser.add_argument("--timeout", type=float, default=600, help="of the process group")
    main(parser.parse_args())
    dist.destroy_process_group()  # only after DDP is gone, whose destructor may deadlock if it ends the group

"""A script for Lightning."""

import logging
import threading
import warnings

import pytorch_lightning as lightning
import torch
from pytorch_lightning.callbacks import EarlyStopping, EMAWeightAveraging, ModelCheckpoint
from pytorch_lightning.plugins import MixedPrecision

from tests.support.e2e.workers.rescued.common import Samples, digest, network, rank

logging.getLogger("pytorch_lightning").setLevel(logging.ERROR)
warnings.filterwarnings("ignore")


class Model(lightning.LightningModule):
    def __init__(self, case):
        super().__init__()
        self.body, self.plan, self.batches = network(case), case.plan, 0
        self.turn, self.mean_loss, self.terms = 0, 0.0, {"noise": 0.0}
        self.generator, self.graph = torch.Generator().manual_seed(rank()), torch.eye(3).to_sparse()
        if case["compile"]:
            self.body.compile(backend="eager")

    def _loss(self, batch):
        return torch.nn.functional.mse_loss(self.body(batch["inputs"]).float(), batch["labels"])

    def on_train_epoch_start(self):
        self.body[3].p = 0.3 / (1 + self.current_epoch)
        if self.current_epoch == 1:
            self.body[1].eval()
        if self.current_epoch == 1 and len((optimizer := self.trainer.optimizers[0]).param_groups) < self._groups():
            self.zero_grad()
            optimizer.add_param_group({"params": list(self.body[4].parameters()), "lr": 0.01})

    def _groups(self):
        return 2 if self.plan["plateau"] and self.plan["seed"] % 3 == 0 else 1

    def training_step(self, batch):
        self.batches, self.turn = self.batches + 1, (self.turn + 1) % 2
        self.terms["noise"] += self.hparams.get("noise", 0.1) / 10
        batch["inputs"] += self.terms["noise"] * torch.randn(batch["inputs"].shape, generator=self.generator)
        loss = self._loss(batch) * min(1, self.batches / 9) * (2 + self.turn) / (2 + self.mean_loss / 10)
        self.log("train", loss, on_step=False, on_epoch=True, sync_dist=True, batch_size=4)
        return loss

    def on_train_batch_end(self, outputs, *_):
        self.mean_loss += (outputs["loss"].item() - self.mean_loss) / 2
        self.log("mean", self.mean_loss, on_step=False, on_epoch=True, batch_size=4)

    def on_train_epoch_end(self):
        self.hparams["noise"] = self.hparams.get("noise", 0.1) + self.trainer.callback_metrics["mean"].item() / 100

    def validation_step(self, batch):
        self.log("loss", self._loss(batch), sync_dist=True, batch_size=4)

    def configure_optimizers(self):
        later = "body.4." if self._groups() == 2 else "none"
        optimizer = torch.optim.AdamW([it for name, it in self.named_parameters() if later not in name], lr=0.03)
        if self.plan["plateau"]:
            schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.7, threshold=0.2)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "monitor": "train"}}
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


class Faults(lightning.Callback):
    def __init__(self, case):
        self.case = case

    def on_train_batch_start(self, trainer, *_):
        self.case.at("begin", trainer.global_step + 1)

    def on_before_optimizer_step(self, trainer, *_):
        self.case.at("gradients", trainer.global_step + 1)

    def on_train_batch_end(self, trainer, *_):
        if not trainer.fit_loop._should_accumulate():
            self.case.at("update", trainer.global_step)
            self.case.at("end", trainer.global_step)

    def on_validation_batch_end(self, trainer, *_):
        if not trainer.sanity_checking:
            self.case.at("evaluation", trainer.global_step)

    def on_validation_end(self, trainer, _):
        if not trainer.sanity_checking and rank() == 0:
            self.case.note(evaluation=trainer.fit_loop.total_batch_idx, loss=trainer.callback_metrics["loss"].item())

    def on_save_checkpoint(self, trainer, *_):
        if threading.current_thread() is threading.main_thread():
            self.case.at("save", trainer.global_step)


def weights_in(path):
    return torch.load(path, weights_only=False)["state_dict"]


def train(case, kind=Model, strategy=lambda: "ddp", read=weights_in, finish=lambda _, model: model.state_dict()):
    model = kind(case)
    torch.manual_seed(case["seed"] + rank())
    options = {"batch_size": 4, "num_workers": case["loaders"], "persistent_workers": case["persistent"]}
    results = []
    for call in range(case["calls"]):
        case.call = call
        folder = case.output / str(case.call)
        best = ModelCheckpoint(folder, monitor="loss", save_top_k=2, save_last=True)
        callbacks = [Faults(case), best]
        if not case["by_epoch"]:
            callbacks.append(ModelCheckpoint(folder, "every-{step}", every_n_train_steps=5 * case.stretch))
        callbacks += [EMAWeightAveraging(decay=0.9)] * case["average"] + [EarlyStopping("loss", 0.3, 2)] * case["early"]
        if case["callback"]:
            from rdzv.integrations.lightning import RendezvousCallback

            callbacks.append(RendezvousCallback())
        precision = {"precision": "bf16-mixed"} if case["precision"] == "bf16" else {}
        if case["precision"] == "bf16-true":
            precision = {"precision": "bf16-true"}
        if case["precision"] == "fp16":  # the first steps overflow
            scaler = torch.amp.GradScaler("cpu", init_scale=2.0**126, growth_interval=3, backoff_factor=2.0**-20)
            precision = {"plugins": [MixedPrecision("16-mixed", "cpu", scaler)]}
        trainer = lightning.Trainer(
            default_root_dir=case.output,
            accelerator="cpu",
            strategy=strategy(),
            devices=case["per_node"],
            num_nodes=case["nodes"],
            max_epochs=3,
            accumulate_grad_batches=case["accumulation"],
            val_check_interval=1.0 if case["by_epoch"] else 3 * case.stretch,
            gradient_clip_val=1.0,
            callbacks=callbacks,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            **precision,
        )
        loader = torch.utils.data.DataLoader(Samples(case["samples"], 1, noisy=case["noisy"]), shuffle=True, **options)
        validation = torch.utils.data.DataLoader(Samples(48, 2), **options)
        trainer.fit(model, loader, validation, ckpt_path="last" if case["resumes"] else None)
        torch.distributed.barrier()
        kept = {path.name: digest(read(path)) for path in folder.glob("*.ckpt")}
        best_name = best.best_model_path.rpartition("/")[2]
        results.append({"steps": trainer.global_step, "best": best_name, "kept": kept})
        results[-1]["weights"] = digest(finish(trainer, model))
        case.at("after", 10**6)
    return {"calls": results}

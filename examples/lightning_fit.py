"""A Lightning module on two processes, which knows nothing of thinwire.

torchrun --nproc-per-node 2 examples/lightning_fit.py
thinwire start examples/lightning_fit.py --gradients int4
"""

import os

import lightning
import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Regression(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(32, 128), nn.Tanh(), nn.Linear(128, 1))

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return nn.functional.mse_loss(self.net(batch[0]), batch[1])

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        self.log("val_loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), 3e-3)


lightning.seed_everything(0)
inputs = torch.randn(1280, 32)
targets = inputs[:, :2].sum(1, keepdim=True).tanh()
training = DataLoader(TensorDataset(inputs[256:], targets[256:]), 32, shuffle=True)
validation = DataLoader(TensorDataset(inputs[:256], targets[:256]), 32)
devices = int(os.environ["LOCAL_WORLD_SIZE"])
trainer = lightning.Trainer(
    strategy="ddp",
    devices=devices,
    num_nodes=int(os.environ["WORLD_SIZE"]) // devices,
    max_epochs=4,
    logger=False,
    enable_progress_bar=False,
)
trainer.fit(model := Regression(), training, validation)
if trainer.local_rank == 0:
    save_file(model.state_dict(), "lightning.safetensors")
    print(f"validation loss {trainer.callback_metrics['val_loss']:.4f}")

"""A classifier for Lightning's command line, which adds the optimizer and the scheduler."""

from lightning import LightningModule
from lightning.pytorch.cli import LightningCLI
from torch import nn
from torch.utils.data import DataLoader
from torchvision.datasets import ImageFolder
from torchvision.transforms.functional import to_tensor


class Classifier(LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential()
        for before, after in (3, 8), (8, 16), (16, 32):
            self.layers.extend(
                [nn.Conv2d(before, after, 3, 2, 1), nn.BatchNorm2d(after), nn.ReLU()]
            )
        self.layers.extend([nn.Flatten(), nn.Linear(512, 10)])

    def forward(self, pictures):
        return self.layers(pictures)

    def training_step(self, batch):
        pictures, digits = batch
        return nn.functional.cross_entropy(self(pictures), digits)

    def train_dataloader(self):
        return DataLoader(ImageFolder("inputs/digits/train", to_tensor), 32, shuffle=True)


if __name__ == "__main__":
    LightningCLI(Classifier)

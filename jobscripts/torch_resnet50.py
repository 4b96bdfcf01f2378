"""ResNet-50 on a folder of JPEGs, for `hpcdist train`; see docs/models-and-data.md for the command.

IMAGES names a folder with train/CLASS/*.jpg and val/CLASS/*.jpg, as ImageNet has them. IMAGE_SIZE defaults to 224.
"""

import math
import os
import random
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from transformers import ResNetConfig, ResNetForImageClassification

FOLDER = Path(os.environ.get("IMAGES", "imagenet"))
SIZE = int(os.environ.get("IMAGE_SIZE", "224"))
MEAN = torch.tensor([0.485, 0.456, 0.406])
DEVIATION = torch.tensor([0.229, 0.224, 0.225])


def model(classes):
    """Return ResNet-50, whose residual branches start at zero (P. Goyal et al., 2017)."""
    network = ResNetForImageClassification(ResNetConfig(num_labels=classes))
    for stage in network.resnet.encoder.stages:
        for block in stage.layers:
            torch.nn.init.zeros_(block.layer[-1].normalization.weight)
    return network


def random_crop(image):
    """Return 8 to 100 % of the image, mirrored half of the time. hpcdist seeds `random` for each sample and epoch."""
    area = image.width * image.height * random.uniform(0.08, 1)
    aspect = (4 / 3) ** random.uniform(-1, 1)
    width = min(image.width, math.sqrt(area * aspect))
    height = min(image.height, math.sqrt(area / aspect))
    left = random.uniform(0, image.width - width)
    top = random.uniform(0, image.height - height)
    crop = image.crop((left, top, left + width, top + height)).resize((SIZE, SIZE), Image.BILINEAR)
    return ImageOps.mirror(crop) if random.random() < 0.5 else crop


def centre_crop(image):
    """Return the square in the middle of the image, of 7/8 of its shorter side."""
    return ImageOps.fit(image, (SIZE, SIZE), Image.BILINEAR, bleed=1 / 16)


class Images(torch.utils.data.Dataset):
    """The JPEGs of one split. With the attribute `classes`, hpcdist need not read them to count the classes."""

    def __init__(self, split, crop):
        self.crop = crop
        self.classes = sorted(folder.name for folder in (FOLDER / "train").iterdir() if folder.is_dir())
        self.samples = [
            (str(path), label)
            for label, name in enumerate(self.classes)
            for path in sorted((FOLDER / split / name).iterdir())
            if path.suffix.lower() in (".jpg", ".jpeg")
        ]

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        path, label = self.samples[index]
        with Image.open(path) as image:
            pixels = torch.from_numpy(np.array(self.crop(image.convert("RGB"))))
        return {"pixel_values": ((pixels / 255 - MEAN) / DEVIATION).permute(2, 0, 1), "labels": label}


def data():
    """Return the training set with random crops and flips, and the validation images as the test set."""
    return Images("train", random_crop), Images("val", centre_crop)

"""An ordinary DDP script with random augmentation in workers. The four lines marked `hpcdist` make it resume exactly.

hpcdist data import /usr/share/datasets/fashion-mnist -o fashion.h5
hpcdist run -n 3 -- python jobscripts/torch_run.py fashion.h5 --algorithm binary_blocks
sbatch --nodes=3 jobscripts/job.sbatch python jobscripts/torch_run.py fashion.h5 --algorithm binary_blocks

Run the command again to resume, or with another --out to start anew. The script uses one GPU per rank if there are any.
"""

import argparse
import os
import random

import h5py
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import hpcdist


class Images(Dataset):
    """Grey images of 28 x 28 pixels. Each is shifted and flipped at random when it is read."""

    def __init__(self, path, split):
        with h5py.File(path, "r") as file:
            self.x = torch.from_numpy(file[f"{split}/x"][()]).reshape(-1, 1, 28, 28)
            self.y = torch.from_numpy(file[f"{split}/y"][()]).long()

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        image = self.x[index].roll(random.randint(-1, 1), 2) / 255
        return image.flip(2) if torch.rand(()) < 0.5 else image, self.y[index]


def main(args):
    """Train a small convolutional network, and print its accuracy after each epoch."""
    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
        torch.backends.cudnn.deterministic = True
    dist.init_process_group("hpcdist", pg_options={"algorithm": args.algorithm})  # hpcdist
    torch.manual_seed(dist.get_rank())
    train = Images(args.data, "train")
    test = Images(args.data, "test")
    sampler = DistributedSampler(train)
    loader = DataLoader(train, 192 // dist.get_world_size(), sampler=sampler, num_workers=args.workers)
    model = nn.Sequential(
        *(nn.Conv2d(1, 16, 5, stride=2, padding=2), nn.BatchNorm2d(16), nn.ReLU()),
        *(nn.Conv2d(16, 32, 3, stride=2, padding=1), nn.BatchNorm2d(32), nn.ReLU()),
        *(nn.Flatten(), nn.Dropout(0.1), nn.Linear(32 * 7 * 7, 10)),
    ).to(device)
    ddp = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(ddp.parameters())
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=args.epochs * len(loader))

    run = hpcdist.Run(args.out, model=ddp, optimizer=optimizer, scheduler=scheduler)  # hpcdist
    for epoch in run.epochs(args.epochs):  # hpcdist
        sampler.set_epoch(epoch)
        ddp.train()
        for i, (x, y) in run.enumerate(loader):  # hpcdist
            loss = nn.functional.cross_entropy(ddp(x.to(device)), y.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            scheduler.step()
            if i % 100 == 0 and dist.get_rank() == 0:
                print(f"epoch {epoch}, batch {i}: loss {loss.item():.3f}", flush=True)
        ddp.eval()
        if dist.get_rank() == 0:
            with torch.no_grad():
                predicted = torch.cat([model(x.to(device) / 255).argmax(1).cpu() for x in test.x.split(500)])
            print(f"epoch {epoch}: test accuracy {100 * (predicted == test.y).float().mean():.2f} %", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":  # workers that are spawned import this file again
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", help="HDF5 file with train/x, train/y, test/x and test/y")
    parser.add_argument("--algorithm", default="auto", help="such as ring, halving_doubling or binary_blocks")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--out", default="checkpoints-torch")
    main(parser.parse_args())

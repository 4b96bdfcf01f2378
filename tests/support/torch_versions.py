"""What the tests need of PyTorch, in the form that the installed version has."""

import torch

HAS_BACKEND = torch.__version__ >= "2.9"

if torch.__version__ >= "2.6":
    from torch.distributed.fsdp import fully_shard
else:
    from torch.distributed._composable.fsdp import fully_shard

__all__ = ["HAS_BACKEND", "fully_shard"]

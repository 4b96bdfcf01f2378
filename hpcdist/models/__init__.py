"""Small built-in models with hand-written gradients and a single flat parameter vector.

Create a model with `MODELS[name](sample_shape, classes)`.

A PyTorch module that you give to `hpcdist train --model FILE.py:FUNCTION` follows these rules:

- It trains on the CPU or on one GPU per rank, with dense gradients. It keeps its own dtype, float32 or float64, or runs
  under autocast with a half `--precision`.
- After each step, buffers such as BatchNorm's statistics are copied from the last rank to the others. Persistent
  buffers must be dense, exist at the start and keep their shapes. `SyncBatchNorm` is refused on several ranks.
- Only parameters that require a gradient when your function returns are trained. To unfreeze a layer, change the
  function and resume. That resets the layer's optimizer state and the whole codec's state.
- For derivatives in `forward`, call `x.requires_grad_()` there, and `torch.autograd.grad` with `create_graph=True`.
  `--pp` cannot cut such a module.
- With `--codec`, compression starts only after the backward pass.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from hpcdist.models.layers import Shape
from hpcdist.models.mlp import MLP, Characters, Softmax
from hpcdist.models.model import Model
from hpcdist.util.lazy import LazyTable, lazy

if TYPE_CHECKING:
    from hpcdist.models.convnet import ConvNet
    from hpcdist.models.transformer import Transformer
else:
    __getattr__ = lazy(__name__, convnet=["ConvNet"], transformer=["Transformer"])

MODELS: Mapping[str, Callable[[Shape, int], Model]] = LazyTable(
    {
        "softmax": Softmax,
        "mlp": MLP,
        "convnet": "hpcdist.models.convnet:ConvNet",
        "characters": Characters,
        "transformer": "hpcdist.models.transformer:Transformer",
    }
)

__all__ = ["MLP", "MODELS", "Characters", "ConvNet", "Model", "Softmax", "Transformer"]

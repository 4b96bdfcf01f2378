"""Small built-in models with hand-written gradients and a single flat parameter vector.

Create a model with `MODELS[name](sample_shape, classes)`.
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

"""Small built-in models with hand-written gradients and a single flat parameter vector.

Create a model with `MODELS[name](sample_shape, classes)`.
"""

from collections.abc import Callable

from hpcdist.models.convnet import ConvNet
from hpcdist.models.layers import Shape
from hpcdist.models.mlp import MLP, Characters, Softmax
from hpcdist.models.model import Model
from hpcdist.models.transformer import Transformer

MODELS: dict[str, Callable[[Shape, int], Model]] = {
    "softmax": Softmax,
    "mlp": MLP,
    "convnet": ConvNet,
    "characters": Characters,
    "transformer": Transformer,
}

__all__ = ["MLP", "MODELS", "Characters", "ConvNet", "Model", "Softmax", "Transformer"]

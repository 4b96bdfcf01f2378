"""A small convolutional network: two 3 x 3 convolutions, average pooling and one linear layer.

Images have shape [n, height, width, channels]. A convolution is computed as a matrix product with one row per 3 x 3
patch, known as im2col (K. Chellapilla et al., "High Performance Convolutional Neural Networks", 2006).
"""

from __future__ import annotations

import numpy as np

from hpcdist.models.layers import (
    Arrays,
    Intermediates,
    Layer,
    Linear,
    NameCallback,
    ReLU,
    SavedActivations,
    Shape,
    product,
    total,
)
from hpcdist.models.model import Model


def patches(images: np.ndarray) -> np.ndarray:
    """Return the zero-padded 3 x 3 patch around every pixel (im2col): [n, h, w, c] -> [n * h * w, 9 * c]."""
    n, height, width, channels = images.shape
    padded = np.zeros_like(images, shape=(n, height + 2, width + 2, channels), order="C")
    padded[:, 1:-1, 1:-1] = images
    shifted = [padded[:, down : down + height, right : right + width] for down in range(3) for right in range(3)]
    return np.stack(shifted, axis=3).reshape(n * height * width, 9 * channels)


def convolve(images: np.ndarray, kernel: np.ndarray) -> np.ndarray:
    """Cross-correlate `images` [n, h, w, c] with `kernel` [3, 3, c, f], and return [n, h, w, f]."""
    flat = product(patches(images), kernel.reshape(-1, kernel.shape[-1]))
    return flat.reshape(*images.shape[:3], kernel.shape[-1])


def kernel_gradient(images: np.ndarray, delta: np.ndarray, out: np.ndarray) -> None:
    """Write the kernel's gradient to `out` [3, 3, c, f], given the output gradient `delta` [n, h, w, f]."""
    features = delta.shape[-1]
    product(patches(images).T, delta.reshape(-1, features), out=out.reshape(-1, features))


def image_gradient(delta: np.ndarray, kernel: np.ndarray) -> np.ndarray:
    """Return the input gradient: the output gradient `delta` correlated with the kernel rotated by 180 degrees."""
    return convolve(delta, kernel[::-1, ::-1].swapaxes(2, 3))


class Convolution(Layer):
    """A 3 x 3 convolution with zero padding and bias. Single-channel images may omit the channel axis.

    Args:
        kernel: Name of the kernel parameter.
        bias: Name of the bias parameter.
        channels: Number of input channels.
        features: Number of output channels.
    """

    def __init__(self, kernel: str, bias: str, channels: int, features: int) -> None:
        super().__init__({kernel: (3, 3, channels, features), bias: (features,)})
        self.kernel, self.bias, self.channels = kernel, bias, channels

    def _images(self, x: np.ndarray) -> np.ndarray:
        return x.reshape(*x.shape[:3], self.channels)

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Convolve images [n, h, w, channels] to [n, h, w, features]. Also return the input, for the backward pass."""
        return convolve(self._images(x), weights[self.kernel]) + weights[self.bias], x

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Return the input gradient, and the output gradient `delta`, from which the weight gradients are computed."""
        return image_gradient(delta, weights[self.kernel]).reshape(kept.shape) if wanted else delta, delta

    def by_weights(self, kept: SavedActivations, owed: Intermediates, gradients: Arrays, ready: NameCallback) -> None:
        """Write the bias and kernel gradients to `gradients`, summed over samples and pixels."""
        total(owed, out=gradients[self.bias])
        ready(self.bias)
        kernel_gradient(self._images(kept), owed, out=gradients[self.kernel])
        ready(self.kernel)


class Pool(Layer):
    """2 x 2 average pooling."""

    def forward(self, weights: Arrays, x: np.ndarray) -> tuple[np.ndarray, SavedActivations]:
        """Average each 2 x 2 block of pixels: [n, h, w, c] becomes [n, h / 2, w / 2, c]. No activations are saved."""
        n, height, width, channels = x.shape
        return x.reshape(n, height // 2, 2, width // 2, 2, channels).mean(axis=(2, 4)), None

    def by_input(
        self, weights: Arrays, kept: SavedActivations, delta: np.ndarray, wanted: bool = True
    ) -> tuple[np.ndarray, Intermediates]:
        """Return the input gradient: each of the four pooled pixels gets a quarter of `delta`."""
        return (delta / 4).repeat(2, axis=1).repeat(2, axis=2), None


class ConvNet(Model):
    """A two-layer convolutional network: logits = pool(relu(relu(x * K1 + b1) * K2 + b2)) W + b.

    Args:
        sample_shape: (height, width) of a single-channel image. Both must be even.
        classes: Number of classes.
        features: Output channels of the first and second convolution.

    Raises:
        ValueError: If `sample_shape` is not two even numbers.
    """

    def __init__(self, sample_shape: Shape, classes: int, features: tuple[int, int] = (8, 16)) -> None:
        if len(sample_shape) != 2 or any(side % 2 for side in sample_shape):
            raise ValueError(
                f"convnet: samples must be images [height, width] with even sides, not {sample_shape}; "
                "choose the model mlp or softmax"
            )
        (height, width), (first, second) = sample_shape, features
        super().__init__(
            Convolution("kernel1", "bias1", 1, first),
            ReLU(),
            Convolution("kernel2", "bias2", first, second),
            ReLU(),
            Pool(),
            Linear("weight", "bias", height // 2 * (width // 2) * second, classes),
        )

// LARS: momentum SGD whose learning rate is scaled, layer by layer, by the ratio of two norms.
#include "block.cuh"

// Thread j of a block sums elements j, j + THREADS, ..., so the order is independent of alignment and GPU model. This
// requires scalar loads, but they are still coalesced.
DEVICE double sum_of_squares(const float* __restrict__ x, Index n, float mean, float clip) {
    double sum = 0;
    for (Index i = threadIdx.x; i < n; i += THREADS) {
        const double element = to<double>(multiply(multiply(x[i], mean), clip));
        sum = rounded_sum(sum, rounded_product(element, element));
    }
    return block_sum(sum);
}

DEVICE double strided_sum(const double* __restrict__ x, Index n) {
    double sum = 0;
    for (Index i = threadIdx.x; i < n; i += THREADS) sum = rounded_sum(sum, x[i]);
    return block_sum(sum);
}

// Writes the sums of squares of tile t: squares[0][t] for the parameters and squares[1][t] for the gradient.
extern "C" __global__ void lars_squares(double* __restrict__ squares, const float* __restrict__ parameters,
                                        const float* __restrict__ gradient, const Tile* __restrict__ tiles,
                                        Index count, float mean, float clip) {
    for (Index t = blockIdx.x; t < count; t += gridDim.x) {
        const Tile tile = tiles[t];
        const double of_parameters = sum_of_squares(parameters + tile.begin, tile.end - tile.begin, 1.0f, 1.0f);
        const double of_gradient = sum_of_squares(gradient + tile.begin, tile.end - tile.begin, mean, clip);
        if (threadIdx.x == 0) {
            squares[t] = of_parameters;
            squares[count + t] = of_gradient;
        }
    }
}

// ratios[s] = trust * |w| / (|g| + decay * |w|), or 1 where a norm is zero; rates[s] = rate * ratios[s], or `rate` for
// a plain layer. Layer s has tiles first[s] to first[s + 1].
// `ratios`, `plain` and `norms` (of the gradient) may be null.
extern "C" __global__ void lars_rates(float* __restrict__ rates, const double* __restrict__ squares,
                                      const Index* __restrict__ first, Index segments, Index count, double rate,
                                      double trust, double decay, const bool* __restrict__ plain,
                                      const float* __restrict__ norms, float* __restrict__ ratios) {
    for (Index s = blockIdx.x; s < segments; s += gridDim.x) {
        const Index begin = first[s], tiles = first[s + 1] - begin;
        const double w = sqrt(strided_sum(squares + begin, tiles));
        const double g = norms ? to<double>(norms[s]) : sqrt(strided_sum(squares + count + begin, tiles));
        const double ratio = w > 0 && g > 0 ? trust * w / rounded_sum(g, rounded_product(decay, w)) : 1.0;
        if (threadIdx.x != 0) continue;
        rates[s] = to<float>(rounded_product(rate, plain && plain[s] ? 1.0 : ratio));
        if (ratios) ratios[s] = to<float>(ratio);
    }
}

// velocity = momentum * velocity + rates[s] * (gradient + decay * parameters); parameters -= velocity.
extern "C" __global__ void lars_update(float* __restrict__ parameters, float* __restrict__ velocity,
                                       const float* __restrict__ gradient, const Tile* __restrict__ tiles, Index count,
                                       const float* __restrict__ rates, float momentum, float weight_decay,
                                       const bool* __restrict__ plain, float mean, float clip) {
    constexpr int LANES = VECTOR / sizeof(float);
    for (Index t = blockIdx.x; t < count; t += gridDim.x) {
        const Tile tile = tiles[t];
        const float rate = rates[tile.segment], decay = plain && plain[tile.segment] ? 0.0f : weight_decay;
        float *p = parameters + tile.begin, *v = velocity + tile.begin;
        const float* g = gradient + tile.begin;
        const Index n = tile.end - tile.begin;
        spread<LANES>(whole_block(), n, aligned_from<LANES>(n, p, v, g), [=](auto width, Index i) {
            constexpr int N = decltype(width)::lanes;
            Pack<float, N> weight = load<N>(p + i), speed = load<N>(v + i), slope = load<N>(g + i);
#pragma unroll
            for (int lane = 0; lane < N; lane++) {
                float &w = weight.lane[lane], &s = speed.lane[lane];
                const float scaled = multiply(multiply(slope.lane[lane], mean), clip);
                s = add(multiply(s, momentum), multiply(add(scaled, multiply(w, decay)), rate));
                w = subtract(w, s);
            }
            store(v + i, speed);
            store(p + i, weight);
        });
    }
}

// One optimizer step on a range of parameters, in a single pass. Every operation is rounded separately, as in NumPy.
#include "numbers.cuh"

enum Rule { MOMENTUM, NESTEROV, LARS, ADAM };  // as in update.py, whose `Coefficients` describes the scalars

extern "C" __global__ void update(float* __restrict__ weights, const float* __restrict__ gradient, float* first,
                                  float* second, Index count, Index rule, float mean, float clip, float rate,
                                  float decay, float momentum, float shrink, float mean_share, float square_share,
                                  float mean_correction, float square_correction, float epsilon) {
    const Index stride = Index(gridDim.x) * THREADS;
    for (Index i = Index(blockIdx.x) * THREADS + threadIdx.x; i < count; i += stride) {
        const float w = multiply(weights[i], shrink), g = multiply(multiply(gradient[i], mean), clip);
        const float slope = decay != 0.0f ? add(g, multiply(w, decay)) : g;
        float state = first[i], change;
        if (rule == ADAM) {
            state = add(state, multiply(subtract(slope, state), mean_share));
            const float square = add(second[i], multiply(subtract(multiply(slope, slope), second[i]), square_share));
            const float root = to<float>(sqrt(to<double>(divide(square, square_correction))));  // correctly rounded
            change = multiply(divide(divide(state, mean_correction), add(root, epsilon)), rate);
            second[i] = square;
        } else if (rule == LARS) {
            change = state = add(multiply(state, momentum), multiply(slope, rate));
        } else if (rule == NESTEROV) {
            state = add(multiply(state, momentum), slope);
            change = multiply(add(slope, multiply(state, momentum)), rate);
        } else {
            state = add(multiply(state, momentum), g);
            if (decay != 0.0f) state = add(state, multiply(w, decay));
            change = multiply(state, rate);
        }
        first[i] = state;
        weights[i] = subtract(w, change);
    }
}

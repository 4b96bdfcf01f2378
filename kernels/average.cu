// Kernels that turn a sum over `size` ranks into a mean. Floats are divided and cast in one pass, so the sum is read
// once and never written back. Integers are split into upper and lower halves, so that their sum cannot overflow.
#include "numbers.cuh"

// May run in place when both types are the same, so no pointer is __restrict__.
template <typename From, typename To> DEVICE void average(To* out, const From* total, double size, Index n) {
    constexpr int LANES = VECTOR / (sizeof(From) > sizeof(To) ? sizeof(From) : sizeof(To));
    Wide<From> divisor = static_cast<Wide<From>>(size);
    spread<LANES>(whole_grid(), n, aligned_from<LANES>(n, out, total), [=](auto width, Index i) {
        constexpr int N = decltype(width)::lanes;
        Pack<From, N> sum = load<N>(total + i);
        Pack<To, N> mean;
#pragma unroll
        for (int lane = 0; lane < N; lane++) mean.lane[lane] = to<To>(divide(to<Wide<From>>(sum.lane[lane]), divisor));
        store(out + i, mean);
    });
}

// parts[2 i] = the signed upper half of the bits of x[i]; parts[2 i + 1] = the lower half.
template <typename T> DEVICE void split_integers(T* __restrict__ parts, const T* __restrict__ x, Index n) {
    constexpr int HALF = 4 * sizeof(T);
    spread<1>(whole_grid(), n, n, [=](auto, Index i) {
        parts[2 * i] = x[i] >> HALF;
        parts[2 * i + 1] = x[i] & ((T{1} << HALF) - 1);
    });
}

// Computes the mean, rounded toward zero, from the upper and lower halves summed over all ranks.
template <typename T> DEVICE void join_integers(T* __restrict__ out, const T* __restrict__ parts, Index size, Index n) {
    constexpr Index UNIT = Index{1} << 4 * sizeof(T);
    spread<1>(whole_grid(), n, n, [=](auto, Index i) {
        Index upper = parts[2 * i], above = upper % size;
        if (above < 0) above += size;
        Index rest = above * UNIT + parts[2 * i + 1], mean = (upper - above) / size * UNIT + rest / size;
        out[i] = static_cast<T>(mean + (mean < 0 && rest % size));
    });
}

#define KERNEL_average(from, to) \
    extern "C" __global__ void average_##from##_##to(to##_type* out, const from##_type* total, double size, Index n) { \
        average(out, total, size, n); \
    }
#define KERNEL_split(dtype) \
    extern "C" __global__ void split_##dtype(dtype##_type* parts, const dtype##_type* x, Index n) { \
        split_integers(parts, x, n); \
    }
#define KERNEL_join(dtype) \
    extern "C" __global__ void join_##dtype(dtype##_type* out, const dtype##_type* parts, Index size, Index n) { \
        join_integers(out, parts, size, n); \
    }
#define KERNEL(kind, ...) KERNEL_##kind(__VA_ARGS__)

#ifdef ONLY
APPLY(KERNEL, ONLY)
#else
#define TO_EACH(T, from) \
    KERNEL_average(from, float64) KERNEL_average(from, float32) \
    KERNEL_average(from, float16) KERNEL_average(from, bfloat16)
#define INTEGERS(T, dtype) KERNEL_split(dtype) KERNEL_join(dtype)
FOR_FLOATS(TO_EACH)
FOR_INTEGERS(INTEGERS)
#endif

// Element-wise reductions of up to 64 sources, in source order, into up to 64 targets. A target may alias a
// source, so no pointer is __restrict__: each thread reads an element from all sources before it writes the result.
#include "operators.cuh"

struct Unscaled {
    template <typename F> DEVICE F term(F x, int) const { return x; }
    template <typename F> DEVICE F result(F x) const { return x; }
};

// For an average: the sources whose bits are set in `mask` are multiplied by `factor`, and the sum is divided.
struct Scaled {
    uint64_type mask;
    double factor, divisor;
    template <typename F> DEVICE F term(F x, int row) const {
        return mask >> row & 1 ? multiply(x, static_cast<F>(factor)) : x;
    }
    template <typename F> DEVICE F result(F x) const { return divisor == 1 ? x : divide(x, static_cast<F>(divisor)); }
};

// out[i] = left[i] op right[i]. 16-bit floats are computed in float32 and rounded once.
template <typename T, typename Op, typename Scale = Unscaled>
DEVICE void combine_two(T* out, const T* left, const T* right, Index n, Scale scale = {}) {
    using Held = typename Op::Held;
    constexpr int LANES = VECTOR / sizeof(T);
    spread<LANES>(whole_grid(), n, aligned_from<LANES>(n, out, left, right), [=](auto width, Index i) {
        constexpr int N = decltype(width)::lanes;
        Pack<T, N> a = load<N>(left + i), b = load<N>(right + i);
#pragma unroll
        for (int lane = 0; lane < N; lane++) {
            Held total = Op::of(scale.term(to<Held>(a.lane[lane]), 0), scale.term(to<Held>(b.lane[lane]), 1));
            a.lane[lane] = to<T>(scale.result(total));
        }
        store(out + i, a);
    });
}

// Returns `start` if it is the first aligned element of all `count` rows, and n otherwise.
template <int N, typename T> DEVICE Index all_aligned_from(Index start, Index n, const Rows<T>& rows, int count) {
    for (int i = 0; i < count; i++) start = aligned_from<N>(n, rows.row[i]) == start ? start : n;
    return start;
}

// Forces a single vector store. Inside a loop, the compiler splits a plain assignment into one store per element.
template <typename T> DEVICE void put(T* into, const T& words) { *into = words; }
template <> DEVICE void put(uint4* into, const uint4& words) { __stwb(into, words); }

// into[i] = ((from[0][i] op from[1][i]) op from[2][i]) ... 16-bit floats accumulate in float32 and are rounded once.
template <typename T, typename Op, typename Scale = Unscaled>
DEVICE void combine_rows(const Rows<T>& into, int targets, const Rows<const T>& from, int sources, Index n,
                         Scale scale = {}) {
    using Held = typename Op::Held;
    constexpr int LANES = VECTOR / sizeof(T);
    Index start = all_aligned_from<LANES>(aligned_from<LANES>(n, from.row[0]), n, from, sources);
    start = all_aligned_from<LANES>(start, n, into, targets);
    spread<LANES>(whole_grid(), n, start, [&](auto width, Index i) {
        constexpr int N = decltype(width)::lanes;
        Pack<T, N> next = load<N>(from.row[0] + i);
        Held held[N];
#pragma unroll
        for (int lane = 0; lane < N; lane++) held[lane] = scale.term(to<Held>(next.lane[lane]), 0);
        for (int row = 1; row < sources; row++) {
            next = load<N>(from.row[row] + i);
#pragma unroll
            for (int lane = 0; lane < N; lane++) {
                held[lane] = Op::of(held[lane], scale.term(to<Held>(next.lane[lane]), row));
            }
        }
#pragma unroll
        for (int lane = 0; lane < N; lane++) next.lane[lane] = to<T>(scale.result(held[lane]));
        Words<Pack<T, N>> words;
        memcpy(&words, &next, sizeof(words));
        for (int row = 0; row < targets; row++) put(reinterpret_cast<Words<Pack<T, N>>*>(into.row[row] + i), words);
    });
}

#define PARAMETERS_two(T) T* out, const T* left, const T* right, Index n
#define ARGUMENTS_two out, left, right, n
#define PARAMETERS_rows(T) Rows<T> into, int targets, Rows<const T> from, int sources, Index n
#define ARGUMENTS_rows into, targets, from, sources, n
#define PLAIN(op, form, dtype) \
    extern "C" __global__ void op##_##form##_##dtype(PARAMETERS_##form(dtype##_type)) { \
        combine_##form<dtype##_type, op##_op<dtype##_type>>(ARGUMENTS_##form); \
    }
#define SCALED(op, form, dtype) \
    extern "C" __global__ void op##_##form##_##dtype(PARAMETERS_##form(dtype##_type), uint64_type mask, \
                                                     double factor, double divisor) { \
        combine_##form<dtype##_type, sum_op<dtype##_type>>(ARGUMENTS_##form, Scaled{mask, factor, divisor}); \
    }

#if defined(ONLY_avg)
APPLY(SCALED, ONLY)
#elif defined(ONLY)
APPLY(PLAIN, ONLY)
#else
#define FORMS(op, dtype) PLAIN(op, two, dtype) PLAIN(op, rows, dtype)
#define COMMON_OPS(T, dtype) FORMS(sum, dtype) FORMS(prod, dtype) FORMS(max, dtype) FORMS(min, dtype)
FOR_ALL(COMMON_OPS)
SCALED(avg, two, float32) SCALED(avg, rows, float32) SCALED(avg, two, float64) SCALED(avg, rows, float64)
#endif

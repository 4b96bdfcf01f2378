// Element-wise reductions of up to 64 sources, in source order, into up to 64 targets. A target may alias a
// source, so no pointer is __restrict__: each thread reads an element from all sources before it writes the result.
#include "operators.cuh"

struct Unscaled {
    template <typename F> DEVICE F term(F x, int) const { return x; }
    template <typename F> DEVICE F quick_term(F x, int) const { return x; }
    template <typename F> DEVICE F result(F x) const { return x; }
    template <typename F> DEVICE F quick_result(F x) const { return x; }
};

// For an average: the sources whose bits are set in `mask` are multiplied by `factor`, and the sum is divided.
struct Scaled {
    uint64_type mask;
    double factor, divisor;
    template <typename F> DEVICE F term(F x, int row) const {
        return mask >> row & 1 ? multiply(x, static_cast<F>(factor)) : x;
    }
    template <typename F> DEVICE F quick_term(F x, int row) const {
        return rounded_product(x, mask >> row & 1 ? static_cast<F>(factor) : F{1});
    }
    template <typename F> DEVICE F result(F x) const { return divisor == 1 ? x : divide(x, static_cast<F>(divisor)); }
    template <typename F> DEVICE F quick_result(F x) const {
        return divisor == 1 ? x : rounded_quotient(x, static_cast<F>(divisor));
    }
};

// A sum of floats first uses the GPU's own additions, which differ from the host's only in the bits of a NaN.
// A NaN reaches the result. Only a thread that finds one there continues with `Op::of` and `Scale::term`.
template <typename Op> constexpr bool IS_FLOAT_SUM = false;
template <typename T> constexpr bool IS_FLOAT_SUM<sum_op<T>> = IS_FLOAT<Wide<T>>;

template <typename Op, typename Held> DEVICE Held quick(Held a, Held b) {
    if constexpr (IS_FLOAT_SUM<Op>) return rounded_sum(a, b);
    else return Op::of(a, b);
}

template <typename T, typename Op, typename Source, typename Scale>
DEVICE Pack<T, 1> reduced_exactly(Source source, int sources, Index i, Scale scale) {
    using Held = typename Op::Held;
    Held total = scale.term(to<Held>(source(0)[i]), 0);
#pragma unroll 1
    for (int row = 1; row < sources; row++) total = Op::of(total, scale.term(to<Held>(source(row)[i]), row));
    return {{to<T>(scale.result(total))}};
}

// Reduces the elements i to i + N - 1 of the arrays source(row) into `pack`, or returns false if a sum is NaN.
// The first AHEAD sources are all loaded before the first is used, so that their latencies overlap.
template <typename Op, int AHEAD, typename T, int N, typename Source, typename Scale>
DEVICE bool reduce_quickly(Pack<T, N>& pack, Source source, int sources, Index i, Scale scale) {
    using Held = typename Op::Held;
    using Loaded = Words<Pack<T, N>>;
    Loaded ahead[AHEAD];
#pragma unroll
    for (int row = 0; row < AHEAD; row++) {
        if (row == 0 || row < sources) ahead[row] = *reinterpret_cast<const Loaded*>(source(row) + i);
    }

    Held held[N];
    const auto include = [&](Loaded words, int row) {
        memcpy(&pack, &words, sizeof(pack));
#pragma unroll
        for (int lane = 0; lane < N; lane++) {
            const Held term = scale.quick_term(to<Held>(pack.lane[lane]), row);
            held[lane] = row == 0 ? term : quick<Op>(held[lane], term);
        }
    };
#pragma unroll
    for (int row = 0; row < AHEAD; row++) {
        if (row == 0 || row < sources) include(ahead[row], row);
    }
#pragma unroll 1
    for (int row = AHEAD; row < sources; row++) include(*reinterpret_cast<const Loaded*>(source(row) + i), row);

    bool has_nan = false;
#pragma unroll
    for (int lane = 0; lane < N; lane++) {
        held[lane] = scale.quick_result(held[lane]);
        if constexpr (IS_FLOAT_SUM<Op>) has_nan |= held[lane] != held[lane];
        pack.lane[lane] = to<T>(held[lane]);
    }
    return !has_nan;
}

// Reduces n elements, in vectors from `start` as in `spread`, and calls write(i, pack) with the results.
// 16-bit floats accumulate in float32 and are rounded once.
template <typename T, typename Op, int AHEAD, typename Source, typename Write, typename Scale>
DEVICE void combine(Source source, int sources, Write write, Index n, Index start, Scale scale) {
    const Team team = whole_grid();
    const auto run = [&](auto width, Index count, auto element_of) {
        constexpr int N = decltype(width)::lanes;
        Index k = team.rank;
        for (Pack<T, N> pack; k < count; k += team.size) {
            if (!reduce_quickly<Op, AHEAD>(pack, source, sources, element_of(k), scale)) break;
            write(element_of(k), pack);
        }
        for (; k < count; k += team.size) {
#pragma unroll 1
            for (Index i = element_of(k); i < element_of(k) + N; i++) {
                write(i, reduced_exactly<T, Op>(source, sources, i, scale));
            }
        }
    };
    constexpr int LANES = VECTOR / sizeof(T);
    const Index packs = (n - start) / LANES;
    run(Width<LANES>{}, packs, [=](Index k) { return start + k * LANES; });
    run(Width<1>{}, n - packs * LANES, [=](Index k) { return k < start ? k : k + packs * LANES; });
}

// out[i] = left[i] op right[i]
template <typename T, typename Op, typename Scale = Unscaled>
DEVICE void combine_two(T* out, const T* left, const T* right, Index n, Scale scale = {}) {
    const auto source = [=](int row) { return row == 0 ? left : right; };
    const auto write = [=](Index i, const auto& pack) { store(out + i, pack); };
    combine<T, Op, 2>(source, 2, write, n, aligned_from<VECTOR / sizeof(T)>(n, out, left, right), scale);
}

// Returns `start` if it is the first aligned element of all `count` rows, and n otherwise.
template <int N, typename T> DEVICE Index all_aligned_from(Index start, Index n, const Rows<T>& rows, int count) {
    for (int i = 0; i < count; i++) start = aligned_from<N>(n, rows.row[i]) == start ? start : n;
    return start;
}

// Forces a single vector store. Inside a loop, the compiler splits a plain assignment into one store per element.
template <typename T> DEVICE void put(T* into, const T& words) { *into = words; }
template <> DEVICE void put(uint4* into, const uint4& words) { __stwb(into, words); }

// into[i] = ((from[0][i] op from[1][i]) op from[2][i]) ...
template <typename T, typename Op, typename Scale = Unscaled>
DEVICE void combine_rows(const Rows<T>& into, int targets, const Rows<const T>& from, int sources, Index n,
                         Scale scale = {}) {
    constexpr int LANES = VECTOR / sizeof(T);
    constexpr int GPUS_PER_NODE = 8;
    const auto source = [&](int row) { return from.row[row]; };
    Index start = all_aligned_from<LANES>(aligned_from<LANES>(n, from.row[0]), n, from, sources);
    start = all_aligned_from<LANES>(start, n, into, targets);
    const auto write = [&](Index i, auto pack) {
        Words<decltype(pack)> words;
        memcpy(&words, &pack, sizeof(words));
#pragma unroll 1
        for (int row = 0; row < targets; row++) put(reinterpret_cast<decltype(words)*>(into.row[row] + i), words);
    };
    combine<T, Op, GPUS_PER_NODE>(source, sources, write, n, start, scale);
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
#define AVERAGES(T, dtype) SCALED(avg, two, dtype) SCALED(avg, rows, dtype)
FOR_FLOATS(AVERAGES)
#endif

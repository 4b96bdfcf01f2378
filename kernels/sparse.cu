// Top-k sparsification: find the k-th largest magnitude, compact the k largest elements in index order, and
// scatter-add them into a dense buffer. A magnitude is a float32's bits without the sign; these sort like the values.
#include "block.cuh"

constexpr int BINS = 2048;
constexpr int RUN = 16;  // consecutive elements scanned by one thread
constexpr Index SPAN = THREADS * RUN;  // elements per block

struct Search {
    unsigned threshold;  // high-order bits of the threshold found so far
    Index wanted;        // number of elements with this bit prefix that remain to be selected
};

DEVICE unsigned magnitude(float x) { return bits_of(x) & MAGNITUDE; }

// One pass of radix select: builds a histogram of the `width`-bit digit at `shift`, over the magnitudes that match the
// prefix found so far. The atomics are deterministic because integer addition does not depend on order.
extern "C" __global__ void count_digits(unsigned long long* __restrict__ counts, const float* __restrict__ x, Index n,
                                        const Search* __restrict__ search, int shift, int width) {
    __shared__ unsigned here[BINS];
    for (int bin = threadIdx.x; bin < BINS; bin += THREADS) here[bin] = 0;
    __syncthreads();
    const unsigned found = search->threshold >> (shift + width);
    const Team team = whole_grid();
    for (Index i = team.rank; i < n; i += team.size) {
        const unsigned bits = magnitude(x[i]);
        if (bits >> (shift + width) == found) atomicAdd(&here[bits >> shift & ((1u << width) - 1)], 1u);
    }
    __syncthreads();
    for (int bin = threadIdx.x; bin < BINS; bin += THREADS) {
        if (here[bin] != 0) atomicAdd(&counts[bin], static_cast<unsigned long long>(here[bin]));
    }
}

// Extends the threshold by the digit whose histogram bin contains the k-th largest magnitude, and clears the histogram.
// Launch with one block.
extern "C" __global__ void pick_digit(Search* __restrict__ search, unsigned long long* __restrict__ counts, int shift) {
    constexpr int EACH = BINS / THREADS;
    const Index wanted = search->wanted;
    const int top = BINS - 1 - static_cast<int>(threadIdx.x) * EACH;
    Index mine = 0, total;
    for (int bin = top; bin > top - EACH; bin--) mine += static_cast<Index>(counts[bin]);
    Index above = block_scan(mine, total);
    if (above < wanted && wanted <= above + mine) {
        int bin = top;
        while (above + static_cast<Index>(counts[bin]) < wanted) above += static_cast<Index>(counts[bin--]);
        search->threshold |= static_cast<unsigned>(bin) << shift;
        search->wanted = wanted - above;
    }
    __syncthreads();
    for (int bin = top; bin > top - EACH; bin--) counts[bin] = 0;
}

// Selected elements are counted in two halves of one integer: those above the threshold, and ties with it.
constexpr Index TIE = Index{1} << 32;

// Zeros are never selected, because they add nothing to the sum.
DEVICE Index selected(float x, unsigned threshold) {
    return magnitude(x) == 0 || magnitude(x) < threshold ? 0 : magnitude(x) == threshold ? TIE : 1;
}

// Returns how many of the counted elements are written, if at most `most_ties` ties are.
DEVICE Index written(Index counted, Index most_ties) {
    return counted % TIE + (counted / TIE < most_ties ? counted / TIE : most_ties);
}

DEVICE Index selected_in_run(const float* __restrict__ x, Index begin, Index n, unsigned threshold) {
    Index count = 0;
    for (Index i = begin; i < begin + RUN && i < n; i++) count += selected(x[i], threshold);
    return count;
}

// Writes the number of selected elements in span b to counts[b].
extern "C" __global__ void count_selected(Index* __restrict__ counts, const float* __restrict__ x, Index n,
                                          const Search* __restrict__ search) {
    for (Index span = blockIdx.x; span * SPAN < n; span += gridDim.x) {
        Index total;
        block_scan(selected_in_run(x, span * SPAN + threadIdx.x * RUN, n, search->threshold), total);
        if (threadIdx.x == 0) counts[span] = total;
    }
}

// Replaces `counts` by its exclusive prefix sum. Launch with one block.
extern "C" __global__ void scan_counts(Index* __restrict__ counts, Index spans) {
    const Index each = (spans + THREADS - 1) / THREADS, begin = threadIdx.x * each;
    const Index end = begin + each < spans ? begin + each : spans;
    Index mine = 0, total;
    for (Index span = begin; span < end; span++) mine += counts[span];
    Index before = block_scan(mine, total);
    for (Index span = begin; span < end; span++) {
        const Index count = counts[span];
        counts[span] = before;
        before += count;
    }
}

// Writes the selected elements in ascending index order, regardless of block scheduling. Only as many ties are
// written as k needs.
extern "C" __global__ void write_selected(int* __restrict__ indices, float* __restrict__ values, Index capacity,
                                          const float* __restrict__ x, Index n, const Search* __restrict__ search,
                                          const Index* __restrict__ counts) {
    const unsigned threshold = search->threshold;
    const Index most_ties = search->wanted;
    for (Index span = blockIdx.x; span * SPAN < n; span += gridDim.x) {
        const Index begin = span * SPAN + threadIdx.x * RUN;
        Index total;
        Index before = counts[span] + block_scan(selected_in_run(x, begin, n, threshold), total);
        for (Index i = begin; i < begin + RUN && i < n; i++) {
            const Index at = written(before, most_ties);
            before += selected(x[i], threshold);
            if (written(before, most_ties) > at && at < capacity) {
                indices[at] = static_cast<int>(i);
                values[at] = x[i];
            }
        }
    }
}

// out[indices[j]] += values[j]. Indices must be distinct (no atomics). An index outside [0, n) is skipped and flagged.
extern "C" __global__ void scatter_add(float* __restrict__ out, Index n, const int* __restrict__ indices,
                                       const float* __restrict__ values, Index count, int* __restrict__ outside) {
    const Team team = whole_grid();
    for (Index j = team.rank; j < count; j += team.size) {
        const int i = indices[j];
        if (i < 0 || i >= n) {
            *outside = 1;
        } else {
            out[i] = add(out[i], values[j]);
        }
    }
}

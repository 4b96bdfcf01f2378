// Block-wide sum and prefix sum. The order of additions is fixed, so results are deterministic.
#pragma once
#include "numbers.cuh"

// Sums one value per thread with a fixed reduction tree. All THREADS threads must call it, and all receive the sum.
DEVICE double block_sum(double mine) {
    __shared__ double part[THREADS];
    part[threadIdx.x] = mine;
    for (unsigned half = THREADS / 2; half > 0; half /= 2) {
        __syncthreads();
        if (threadIdx.x < half) part[threadIdx.x] += part[threadIdx.x + half];
    }
    __syncthreads();
    const double sum = part[0];
    __syncthreads();  // all threads must read the sum before the next call overwrites `part`
    return sum;
}

// Returns the exclusive prefix sum over the block's threads (W. D. Hillis and G. L. Steele, CACM 1986) and stores the
// sum over all threads in `total`. All THREADS threads must call it.
DEVICE Index block_scan(Index mine, Index& total) {
    __shared__ Index part[THREADS];
    part[threadIdx.x] = mine;
    __syncthreads();
    for (unsigned reach = 1; reach < THREADS; reach *= 2) {
        const Index before = threadIdx.x >= reach ? part[threadIdx.x - reach] : 0;
        __syncthreads();
        part[threadIdx.x] += before;
        __syncthreads();
    }
    total = part[THREADS - 1];
    const Index before = part[threadIdx.x] - mine;
    __syncthreads();
    return before;
}

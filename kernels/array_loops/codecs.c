/* Gradient compression: digit packing, uniform quantization and sign quantization. See `hpcdist.codecs`. */
#include <math.h>

#include "../engine/halves.h"
#include "loops.h"

enum { TILE = 1024 }; /* words processed at a time, few enough to stay in the L1 cache */

INLINE size_t smaller(size_t one, size_t other) { return one < other ? one : other; }

/* Append the digits from row `digit` on to `size` words, as many as fit in 31 bits, and return the next row.
 * Collecting them in 32-bit lanes first saves most of the 64-bit multiplications, which AVX2 lacks. */
INLINE size_t append_digits(Packing job, size_t digit, size_t start, size_t size) {
    uint32_t group[TILE];
    uint64_t power = 1;
    memset(group, 0, size * sizeof *group);
    for (; digit < job.digits && power * job.base <= INT32_MAX; digit++, power *= job.base) {
        const float *row = job.codes + digit * job.count + start;
        for (size_t i = 0; i < size; i++) {
            group[i] = group[i] * job.base + (uint32_t)(int32_t)row[i];
        }
    }
    for (size_t i = 0; i < size; i++) {
        job.words[start + i] = job.words[start + i] * power + group[i];
    }
    return digit;
}

INLINE void pack_loop(Packing job) {
    for (size_t start = 0; start < job.count; start += TILE) {
        size_t size = smaller(TILE, job.count - start);
        memset(job.words + start, 0, size * sizeof *job.words);
        for (size_t digit = 0; digit < job.digits;) {
            digit = append_digits(job, digit, start, size);
        }
    }
}
DISPATCH(pack, Packing)

/* Each word is split into two halves that a double holds exactly, so that the other divisions vectorize. */
INLINE void unpack_loop(Packing job) {
    double high[TILE], low[TILE], base = job.base, inverse = 1 / base;
    uint64_t power = 1;
    for (size_t place = 0; place < job.digits / 2; place++) {
        power *= job.base;
    }
    for (size_t start = 0; start < job.count; start += TILE) {
        size_t size = smaller(TILE, job.count - start);
        for (size_t i = 0; i < size; i++) {
            Division halves = divide(job.words[start + i], power);
            high[i] = (double)(int64_t)halves.quotient;
            low[i] = (double)(int64_t)halves.remainder;
        }
        for (size_t place = 0; place < job.digits; place++) {
            double *half = place < job.digits / 2 ? low : high;
            float *row = job.codes + (job.digits - 1 - place) * job.count + start;
            for (size_t i = 0; i < size; i++) {
                double above = floor((half[i] + 0.5) * inverse);
                row[i] = (float)(half[i] - above * base);
                half[i] = above;
            }
        }
    }
}
DISPATCH(unpack, Packing)

/* Find the value of largest magnitude in each block. NaN counts as largest, and -x wins a tie with x. */
INLINE void largest_loop(Blocks job) {
    for (size_t start = 0; start < job.count; start += job.block) {
        size_t end = smaller(start + job.block, job.count);
        uint32_t most = 0;
        for (size_t i = start; i < end; i++) {
            uint32_t bits = bits_of(job.values[i]);
            uint32_t rotated = bits << 1 | bits >> 31;
            most = rotated > most ? rotated : most;
        }
        *job.scales++ = float_of(most >> 1 | most << 31);
    }
}
DISPATCH(largest, Blocks)

/* Divide each value by its block's step size, round it, and add base / 2. */
INLINE void quantize(Blocks job, bool stochastic) {
    float most = (float)(job.base >> 1), top = (float)(job.base - 1);
    float last = (0x1p-7F - 1) * most; /* the largest value sets the next hop's scale, so it is rounded to nearest */
    for (size_t start = 0; start < job.count; start += job.block, job.scales++) {
        size_t end = smaller(start + job.block, job.count);
        float step = *job.scales != 0 ? *job.scales : INFINITY;
        for (size_t i = start; i < end; i++) {
            float exact = job.values[i] / step;
            float code = rintf(exact);
            if (stochastic) {
                float drawn = floorf(exact + (float)job.drawn[i] * 0x1p-16F);
                code = code == exact || exact < last ? code : drawn;
            }
            code += most;
            code = code > 0 ? code : 0; /* also maps NaN to 0 */
            job.codes[i] = code < top ? code : top;
        }
    }
}

INLINE void to_levels_loop(Blocks job) { job.drawn ? quantize(job, true) : quantize(job, false); }
DISPATCH(to_levels, Blocks)

INLINE void from_levels_loop(Blocks job) {
    float most = (float)(job.base >> 1);
    for (size_t start = 0; start < job.count; start += job.block) {
        size_t end = smaller(start + job.block, job.count);
        float step = *job.scales++;
        for (size_t i = start; i < end; i++) {
            job.values[i] = (job.codes[i] - most) * step + 0.0F; /* adding 0 turns -0 into +0 */
        }
    }
}
DISPATCH(from_levels, Blocks)

typedef double Pair __attribute__((vector_size(2 * sizeof(double))));

/* Sum the positive and the negative values in order. Multiplying by 0 or 1 lets a NaN reach both sums. */
INLINE Pair sum_by_sign(const float *values, const float *codes, size_t count) {
    static const Pair factors[] = {{0, 0}, {1, 0}, {0, 1}};
    Pair sums = {0, 0};
    for (size_t i = 0; i < count; i++) {
        sums += (double)values[i] * factors[(int64_t)codes[i]];
    }
    return sums;
}

/* Encode zero as 0, a positive value as 1 and a negative one as 2, and find each block's two means. */
INLINE void to_signs_loop(Blocks job) {
    for (size_t start = 0; start < job.count; start += job.block) {
        size_t end = smaller(start + job.block, job.count);
        int positive = 0, negative = 0;
        for (size_t i = start; i < end; i++) {
            int is_positive = job.values[i] > 0, is_negative = job.values[i] < 0;
            job.codes[i] = (float)(is_positive + 2 * is_negative);
            positive += is_positive;
            negative += is_negative;
        }
        Pair sums = sum_by_sign(job.values + start, job.codes + start, end - start);
        *job.scales++ = (float)(sums[0] / (positive ? positive : 1));
        *job.scales++ = (float)(sums[1] / (negative ? negative : 1));
    }
}
DISPATCH(to_signs, Blocks)

INLINE void from_signs_loop(Blocks job) {
    for (size_t start = 0; start < job.count; start += job.block, job.scales += 2) {
        size_t end = smaller(start + job.block, job.count);
        float positive = job.scales[0], negative = job.scales[1];
        for (size_t i = start; i < end; i++) {
            job.values[i] = (float)(job.codes[i] == 1) * positive + (float)(job.codes[i] == 2) * negative;
        }
    }
}
DISPATCH(from_signs, Blocks)

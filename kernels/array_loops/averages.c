/* Conversions to and from the accumulator of an average over ranks. 16-bit floats become float32. Integers are split
 * into their upper and lower bits, which can be summed without overflow. See `hpcdist.kernels.average`. */
#include "../engine/halves.h"
#include "loops.h"

INLINE void split_int32(int32_t *parts, const int32_t *integers, size_t count) {
    for (size_t i = 0; i < count; i++) {
        int32_t integer = integers[i];
        parts[2 * i] = integer >> 16;
        parts[2 * i + 1] = integer & 0xFFFF;
    }
}

INLINE void split_int64(int64_t *parts, const int64_t *integers, size_t count) {
    for (size_t i = 0; i < count; i++) {
        int64_t integer = integers[i];
        parts[2 * i] = integer >> 32;
        parts[2 * i + 1] = integer & 0xFFFFFFFF;
    }
}

/* A double holds the total exactly, and its quotient is precise enough to truncate. */
INLINE void join_int32(int32_t *means, const int32_t *parts, size_t count, int64_t ranks) {
    for (size_t i = 0; i < count; i++) {
        means[i] = (int32_t)((65536.0 * parts[2 * i] + parts[2 * i + 1]) / (double)ranks);
    }
}

/* Long division in base 2^32. Adding 2^63 to each rank's integer makes the total nonnegative. */
INLINE void join_int64(int64_t *means, const uint64_t *parts, size_t count, uint64_t ranks) {
    const uint64_t bias = (uint64_t)1 << 63;
    for (size_t i = 0; i < count; i++) {
        Division upper = divide(parts[2 * i] + ranks * (bias >> 32), ranks);
        Division lower = divide((upper.remainder << 32) + parts[2 * i + 1], ranks);
        int64_t mean = (int64_t)((upper.quotient << 32) + lower.quotient - bias);
        means[i] = mean + ((mean < 0) & (lower.remainder != 0)); /* rounds toward zero */
    }
}

INLINE void widen_loop(Average job) {
    switch (job.kind) {
    case FLOAT16:
        widen_float16(job.accumulator, job.array, job.count);
        break;
    case BFLOAT16:
        widen_bfloat16(job.accumulator, job.array, job.count);
        break;
    case INT32:
        split_int32(job.accumulator, job.array, job.count);
        break;
    case INT64:
        split_int64(job.accumulator, job.array, job.count);
        break;
    }
}
DISPATCH(widen, Average)

/* Floats are already averaged and are only rounded. Integer sums are joined and divided by the number of ranks. */
INLINE void narrow_loop(Average job) {
    switch (job.kind) {
    case FLOAT16:
        narrow_float16(job.array, job.accumulator, job.count);
        break;
    case BFLOAT16:
        narrow_bfloat16(job.array, job.accumulator, job.count);
        break;
    case INT32:
        join_int32(job.array, job.accumulator, job.count, job.ranks);
        break;
    case INT64:
        join_int64(job.array, job.accumulator, job.count, (uint64_t)job.ranks);
        break;
    }
}
DISPATCH(narrow, Average)

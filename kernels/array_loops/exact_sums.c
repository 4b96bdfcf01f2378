/* The exact sum of doubles. A block of similar magnitudes is added in fixed point, with vector instructions. Other
 * significands are first added in one integer per sign and exponent, as in R. Neal, "Fast exact summation using small
 * and large superaccumulators", 2015. */
#include "loops.h"

enum {
    FRACTION_BITS = 52,
    LAST_EXPONENT = 0x7FF, /* of infinities and NaN */
    BINS = 2 * (LAST_EXPONENT + 1),
    LANES = 2, /* of bins, so that an addition need not wait for the one before it */
    LIMB_BITS = 32,
    BLOCK = 512, /* values; the sum of their significands fits in an int64_t */
    RETRY = 16,  /* after a block that did not fit in fixed point, only every so many are tried */
};

INLINE uint64_t bits_of(double value) {
    uint64_t bits = 0;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

/* Add `value` to the limbs, in the unit of `bin` times 2 to the power of `shift`. */
static void add_to_limbs(int64_t *limbs, uint64_t value, unsigned bin, unsigned shift) {
    unsigned exponent = bin & LAST_EXPONENT;
    if (exponent == LAST_EXPONENT) {
        limbs[EXACT_LIMBS] = 1;
        return;
    }
    unsigned position = shift + exponent - (exponent != 0);
    __uint128_t rest = (__uint128_t)value << position % LIMB_BITS;
    for (int64_t *limb = limbs + position / LIMB_BITS; rest; rest >>= LIMB_BITS) {
        *limb++ += bin > LAST_EXPONENT ? -(int64_t)(uint32_t)rest : (int64_t)(uint32_t)rest;
    }
}

INLINE void add_to_bin(int64_t *limbs, uint64_t *bins, const double *value) {
    uint64_t bits = bits_of(*value);
    unsigned bin = (unsigned)(bits >> FRACTION_BITS);
    uint64_t significand = bits - ((uint64_t)(bin - ((bin & LAST_EXPONENT) != 0)) << FRACTION_BITS);
    if (__builtin_expect(__builtin_add_overflow(bins[bin], significand, &bins[bin]), 0)) {
        add_to_limbs(limbs, 1, bin, 64);
    }
}

static void add_signed(int64_t *limbs, int64_t value, unsigned exponent) {
    add_to_limbs(limbs, (uint64_t)(value < 0 ? -value : value), exponent + (value < 0 ? LAST_EXPONENT + 1 : 0), 0);
}

/* Adding this to a value of at most a third of it rounds that value to a multiple of this one's last bit. */
INLINE double rounder(uint64_t exponent) {
    uint64_t bits = (2 * exponent + 1) << (FRACTION_BITS - 1);
    double value = 0;
    memcpy(&value, &bits, sizeof value);
    return value;
}

/* Split each value of a block into two digits, and add them. Return false, with nothing added, unless the digits give
 * back the bits of every value. */
INLINE bool add_in_fixed_point(int64_t *limbs, const double *values) {
    uint32_t top = 0;
    for (int i = 0; i < BLOCK; i++) {
        uint32_t exponent = (uint32_t)(bits_of(values[i]) >> FRACTION_BITS) & LAST_EXPONENT;
        top = exponent > top ? exponent : top;
    }
    if (top < FRACTION_BITS || top + 3 >= LAST_EXPONENT) {
        return false;
    }
    unsigned upper = top + 2;
    unsigned lower = upper - (FRACTION_BITS - 1);
    double coarse = rounder(upper);
    double fine = rounder(lower);
    uint64_t high = -bits_of(coarse) * BLOCK;
    uint64_t low = -bits_of(fine) * BLOCK;
    uint64_t lost = 0;
    for (int i = 0; i < BLOCK; i++) {
        double first = values[i] + coarse;
        double second = (values[i] - (first - coarse)) + fine;
        high += bits_of(first);
        low += bits_of(second);
        lost |= bits_of((first - coarse) + (second - fine)) ^ bits_of(values[i]);
    }
    if (lost << 1) { /* the sign of a zero may differ */
        return false;
    }
    add_signed(limbs, (int64_t)high, upper);
    add_signed(limbs, (int64_t)low, lower);
    return true;
}

INLINE void add_exactly_loop(ExactSum job) {
    uint64_t bins[LANES][BINS] = {0};
    size_t i = 0;
    for (bool has_fitted = true; i + BLOCK <= job.count; i += BLOCK) {
        has_fitted = (has_fitted || i / BLOCK % RETRY == 0) && add_in_fixed_point(job.limbs, job.values + i);
        if (has_fitted) {
            continue;
        }
        for (size_t k = i; k < i + BLOCK; k += LANES) {
            for (int lane = 0; lane < LANES; lane++) {
                add_to_bin(job.limbs, bins[lane], job.values + k + lane);
            }
        }
    }
    for (; i < job.count; i++) {
        add_to_bin(job.limbs, bins[0], job.values + i);
    }
    for (int lane = 0; lane < LANES; lane++) {
        for (unsigned bin = 0; bin < BINS; bin++) {
            if (bins[lane][bin]) {
                add_to_limbs(job.limbs, bins[lane][bin], bin, 0);
            }
        }
    }
}

DISPATCH(add_exactly, ExactSum)

// The codecs that send one small integer per value, packed as digits of 64-bit words. Digit d of word w belongs to
// value d * words + w, so that neighbouring threads read neighbouring values.
#include "numbers.cuh"

using Word = unsigned long long;

struct Packing {
    Index n, words, digits, base;
};

template <typename CodeOf> DEVICE void pack(Word* __restrict__ words, Packing packing, CodeOf code_of) {
    const Team team = whole_grid();
    for (Index w = team.rank; w < packing.words; w += team.size) {
        Word word = 0;
        for (Index d = 0, i = w; d < packing.digits; d++, i += packing.words) {
            word = word * packing.base + (i < packing.n ? code_of(i) : 0);
        }
        words[w] = word;
    }
}

template <typename ValueOf>
DEVICE void unpack(float* __restrict__ values, const Word* __restrict__ words, Packing packing, ValueOf value_of) {
    const Team team = whole_grid();
    for (Index w = team.rank; w < packing.words; w += team.size) {
        Word word = words[w];
        for (Index i = (packing.digits - 1) * packing.words + w; i >= 0; i -= packing.words, word /= packing.base) {
            if (i < packing.n) values[i] = value_of(i, static_cast<int>(word % packing.base));
        }
    }
}

DEVICE int clamp(int x, int least, int most) { return x < least ? least : x > most ? most : x; }

// ---- Levels. A scale is stored as the upper bits of a float32: 16 bits if `shift` is 16, and otherwise 24 of 32.

DEVICE float scale_at(const void* scales, Index block, int shift) {
    const unsigned stored = shift == 16 ? static_cast<const unsigned short*>(scales)[block]
                                        : static_cast<const unsigned*>(scales)[block];
    return float_of(stored << shift);
}

// One warp handles a block. With the sign rotated into the lowest bit, the bits sort by magnitude, with NaN on top.
extern "C" __global__ void level_scales(void* scales, const float* __restrict__ values, Index n, Index block, int most,
                                        int shift) {
    const Team team = whole_grid();
    for (Index b = team.rank / WARP; b * block < n; b += team.size / WARP) {
        unsigned largest = 0;
        for (Index i = b * block + team.rank % WARP; i < (b + 1) * block && i < n; i += WARP) {
            const unsigned rotated = bits_of(values[i]) << 1 | bits_of(values[i]) >> 31;
            largest = rotated > largest ? rotated : largest;
        }
        for (int apart = WARP / 2; apart > 0; apart /= 2) {
            const unsigned other = __shfl_xor_sync(0xffffffffu, largest, apart);
            largest = other > largest ? other : largest;
        }
        if (team.rank % WARP != 0) continue;
        const float scale = divide(float_of(largest >> 1 | largest << 31), static_cast<float>(-most));
        const unsigned stored = (is_finite(scale) ? bits_of(scale) + (1u << (shift - 1)) : INFINITE | QUIET) >> shift;
        if (shift == 16) {
            static_cast<unsigned short*>(scales)[b] = static_cast<unsigned short>(stored);
        } else {
            static_cast<unsigned*>(scales)[b] = stored;
        }
    }
}

// Returns a multiple of 2^-16 in [0, 1): output i of the generator SplitMix64 (G. Steele et al., OOPSLA 2014).
DEVICE float uniform(Word seed, Index i) {
    Word z = seed + (static_cast<Word>(i) + 1) * 0x9e3779b97f4a7c15ull;
    z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9ull;
    z = (z ^ z >> 27) * 0x94d049bb133111ebull;
    return multiply(static_cast<float>(static_cast<int>(z >> 48)), 0x1p-16f);
}

// Rounds to nearest if `seed` is 0, and otherwise stochastically.
extern "C" __global__ void pack_levels(Word* __restrict__ words, const float* __restrict__ values, Packing packing,
                                       const void* scales, Index block, int shift, Word seed) {
    const int most = static_cast<int>(packing.base / 2), top = static_cast<int>(packing.base) - 1 - most;
    const float outermost = multiply(0x1p-7f - 1, static_cast<float>(most));
    pack(words, packing, [=](Index i) {
        const float scale = scale_at(scales, i / block, shift);
        const float exact = divide(values[i], bits_of(scale) & MAGNITUDE ? scale : float_of(INFINITE));
        if (is_nan(exact)) return 0;
        int level = __float2int_rn(exact);
        // The largest value sets the next hop's scale, so it is always rounded to nearest.
        if (seed != 0 && exact != static_cast<float>(level) && !exceeds(outermost, exact)) {
            level = __float2int_rd(add(exact, uniform(seed, i)));
        }
        return clamp(level, -most, top) + most;
    });
}

extern "C" __global__ void unpack_levels(float* __restrict__ values, const Word* __restrict__ words, Packing packing,
                                         const void* scales, Index block, int shift) {
    unpack(values, words, packing, [=](Index i, int code) {
        const float level = static_cast<float>(code - static_cast<int>(packing.base / 2));
        return add(multiply(level, scale_at(scales, i / block, shift)), 0.0f);  // adding 0 turns -0 into +0
    });
}

// ---- Signs: 0 for zero, 1 for positive and 2 for negative. Each block has the mean of either sign.

DEVICE int sign_code(float x) { return exceeds(x, 0.0f) ? 1 : exceeds(0.0f, x) ? 2 : 0; }

// A product, not a selection, so that NaN and infinity spread as they do on the host.
DEVICE float times(bool factor, float x) { return multiply(x, factor ? 1.0f : 0.0f); }

// One thread computes a mean, adding in the host's order.
extern "C" __global__ void sign_means(float* __restrict__ means, const float* __restrict__ values, Index n,
                                      Index block) {
    const Team team = whole_grid();
    for (Index m = team.rank; m / 2 * block < n; m += team.size) {
        double sum = 0;
        int count = 0;
        for (Index i = m / 2 * block; i < (m / 2 + 1) * block && i < n; i++) {
            const bool counts = sign_code(values[i]) == 1 + m % 2;
            sum = add(sum, to<double>(times(counts, values[i])));
            count += counts;
        }
        means[m] = to<float>(divide(sum, static_cast<double>(count > 0 ? count : 1)));
    }
}

extern "C" __global__ void pack_signs(Word* __restrict__ words, const float* __restrict__ values, Packing packing) {
    pack(words, packing, [=](Index i) { return sign_code(values[i]); });
}

extern "C" __global__ void unpack_signs(float* __restrict__ values, const Word* __restrict__ words, Packing packing,
                                        const float* __restrict__ means, Index block) {
    unpack(values, words, packing, [=](Index i, int code) {
        return add(times(code == 1, means[i / block * 2]), times(code == 2, means[i / block * 2 + 1]));
    });
}

// ---- Votes: integers from -most to most, where base = 2 * most + 2. The highest code stands for NaN.

extern "C" __global__ void pack_votes(Word* __restrict__ words, const float* __restrict__ values, Packing packing) {
    const int most = static_cast<int>(packing.base / 2) - 1;
    pack(words, packing, [=](Index i) {
        const int whole = is_finite(values[i]) ? __float2int_rn(values[i]) : most + 1;
        return most + (-most <= whole && whole <= most ? whole : most + 1);
    });
}

extern "C" __global__ void unpack_votes(float* __restrict__ values, const Word* __restrict__ words, Packing packing) {
    const int most = static_cast<int>(packing.base / 2) - 1;
    unpack(values, words, packing, [=](Index, int code) {
        return code > 2 * most ? float_of(INFINITE | QUIET) : static_cast<float>(code - most);
    });
}

// ---- Columns: one bit per value, and the upper halves of two float32 means per column. `bounds` has their offsets.

DEVICE double warp_sum(double x) {
    for (int apart = WARP / 2; apart > 0; apart /= 2) {
        const Word high = __shfl_xor_sync(0xffffffffu, static_cast<unsigned>(bits_of(x) >> 32), apart);
        const Word low = __shfl_xor_sync(0xffffffffu, static_cast<unsigned>(bits_of(x)), apart);
        x = add(x, double_of(high << 32 | low));
    }
    return x;
}

DEVICE unsigned short truncated_mean(double sum, double count) {
    return static_cast<unsigned short>(bits_of(to<float>(divide(sum, count > 0 ? count : 1))) >> 16);
}

// One warp handles a column. A NaN spreads to both means, as it does on the host.
extern "C" __global__ void column_means(unsigned short* __restrict__ means, const float* __restrict__ values,
                                        const Index* __restrict__ bounds, Index columns) {
    const Team team = whole_grid();
    for (Index c = team.rank / WARP; c < columns; c += team.size / WARP) {
        double lower = 0;
        double upper = 0;
        double positives = 0;
        for (Index i = bounds[c] + team.rank % WARP; i < bounds[c + 1]; i += WARP) {
            const bool is_positive = exceeds(values[i], 0.0f);
            if (!is_positive) lower = add(lower, to<double>(values[i]));
            if (is_positive || is_nan(values[i])) upper = add(upper, to<double>(values[i]));
            positives += is_positive;
        }
        lower = warp_sum(lower);
        upper = warp_sum(upper);
        positives = warp_sum(positives);
        if (team.rank % WARP != 0) continue;
        const unsigned short upper_mean = truncated_mean(upper, positives);
        means[2 * c] = truncated_mean(lower, static_cast<double>(bounds[c + 1] - bounds[c]) - positives);
        means[2 * c + 1] = upper_mean == 0 && positives > 0 ? 1 : upper_mean;
    }
}

extern "C" __global__ void pack_bits(unsigned char* __restrict__ bits, Index nbytes, const float* __restrict__ values,
                                     Index n) {
    const Team team = whole_grid();
    for (Index b = team.rank; b < nbytes; b += team.size) {
        unsigned byte = 0;
        for (Index i = 8 * b; i < 8 * b + 8 && i < n; i++) byte |= (exceeds(values[i], 0.0f) ? 1u : 0u) << i % 8;
        bits[b] = static_cast<unsigned char>(byte);
    }
}

extern "C" __global__ void unpack_bits(float* __restrict__ values, const unsigned char* __restrict__ bits,
                                       const unsigned short* __restrict__ means, const Index* __restrict__ bounds,
                                       Index columns) {
    const Team team = whole_grid();
    for (Index c = team.rank / WARP; c < columns; c += team.size / WARP) {
        for (Index i = bounds[c] + team.rank % WARP; i < bounds[c + 1]; i += WARP) {
            values[i] = float_of(static_cast<unsigned>(means[2 * c + (bits[i / 8] >> i % 8 & 1)]) << 16);
        }
    }
}

/* Conversions between float32 and the 16-bit floats, which are held as bits. Rounding is to nearest, ties to even.
 * They need the default floating-point mode; see float_mode.h. */
#ifndef HPCDIST_HALVES_H
#define HPCDIST_HALVES_H

#include "vectors.h"

#if HAS_WIDE
#include <immintrin.h>
#endif

typedef uint16_t Half __attribute__((aligned(1), may_alias));

INLINE uint32_t bits_of(float number) {
    uint32_t bits;
    memcpy(&bits, &number, sizeof bits);
    return bits;
}

INLINE float float_of(uint32_t bits) {
    float number;
    memcpy(&number, &bits, sizeof number);
    return number;
}

INLINE float from_bfloat16(uint16_t half) { return float_of((uint32_t)half << 16); }

/* A NaN keeps its sign and loses its payload, as in ml_dtypes. */
INLINE uint16_t to_bfloat16(float number) {
    uint32_t bits = bits_of(number);
    uint32_t rounded = bits + 0x7FFF + (bits >> 16 & 1);
    return (uint16_t)((number != number ? (bits & 0x80000000) | 0x7FC00000 : rounded) >> 16);
}

INLINE float from_float16(uint16_t half) {
    uint32_t rest = (uint32_t)(half & 0x7FFF) << 13;
    uint32_t bits = bits_of(float_of(rest) * 0x1p112F); /* an exact product that rebiases the exponent */
    bits |= rest >= 0x0F800000 ? 0x7F800000 : 0;        /* infinity or NaN */
    bits |= rest > 0x0F800000 ? 0x00400000 : 0;         /* a NaN becomes quiet, as with F16C */
    return float_of(bits | (uint32_t)(half & 0x8000) << 16);
}

INLINE uint16_t to_float16(float number) {
    uint32_t bits = bits_of(number);
    uint32_t rest = bits & 0x7FFFFFFF;
    uint32_t half = (rest + 0xC8000FFF + (rest >> 13 & 1)) >> 13;
    uint32_t subnormal = bits_of(float_of(rest) + 0.5F) - 0x3F000000; /* the addition rounds */
    half = rest < 0x38800000 ? subnormal : half;
    half = rest >= 0x47800000 ? 0x7C00 : half;
    half = rest > 0x7F800000 ? (rest >> 13 & 0x3FF) | 0x7E00 : half;
    return (uint16_t)(half | (bits >> 16 & 0x8000));
}

#if HAS_WIDE
/* Convert whole groups of 8 with F16C, and return the number of elements converted. */
WIDE static inline size_t widen_groups(float *numbers, const Half *halves, size_t count) {
    for (size_t i = 0; i + 8 <= count; i += 8) {
        _mm256_storeu_ps(numbers + i, _mm256_cvtph_ps(_mm_loadu_si128((const void *)(halves + i))));
    }
    return count - count % 8;
}

WIDE static inline size_t narrow_groups(Half *halves, const float *numbers, size_t count) {
    for (size_t i = 0; i + 8 <= count; i += 8) {
        __m128i group = _mm256_cvtps_ph(_mm256_loadu_ps(numbers + i), _MM_FROUND_TO_NEAREST_INT);
        _mm_storeu_si128((void *)(halves + i), group);
    }
    return count - count % 8;
}
#endif

INLINE void widen_float16(float *numbers, const Half *halves, size_t count) {
    size_t i = 0;
#if HAS_WIDE
    i = cpu_is_wide() ? widen_groups(numbers, halves, count) : 0;
#endif
    for (; i < count; i++) {
        numbers[i] = from_float16(halves[i]);
    }
}

INLINE void narrow_float16(Half *halves, const float *numbers, size_t count) {
    size_t i = 0;
#if HAS_WIDE
    i = cpu_is_wide() ? narrow_groups(halves, numbers, count) : 0;
#endif
    for (; i < count; i++) {
        halves[i] = to_float16(numbers[i]);
    }
}

INLINE void widen_bfloat16(float *numbers, const Half *halves, size_t count) {
    for (size_t i = 0; i < count; i++) {
        numbers[i] = from_bfloat16(halves[i]);
    }
}

INLINE void narrow_bfloat16(Half *halves, const float *numbers, size_t count) {
    for (size_t i = 0; i < count; i++) {
        halves[i] = to_bfloat16(numbers[i]);
    }
}

#endif

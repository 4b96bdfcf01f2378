/* Compute in the default floating-point mode: round to nearest, keep subnormals, and do not trap.
 *
 * A thread may be in another mode, for example after torch.set_flush_denormal(True), and ranks would then get different
 * bits. `hpcdist.kernels.float_mode` does the same for NumPy code. */
#ifndef HPCDIST_FLOAT_MODE_H
#define HPCDIST_FLOAT_MODE_H

#include "vectors.h"

#if defined(__FAST_MATH__) || defined(__ASSOCIATIVE_MATH__) || __FINITE_MATH_ONLY__
#error "hpcdist needs IEEE 754 arithmetic, but a fast-math option follows -fno-fast-math; check the compiler's wrapper"
#endif

/* The "memory" clobbers keep the loads and stores of a loop between the two changes of mode. */
#ifdef __x86_64__
typedef uint32_t FloatMode; /* MXCSR */
enum { DEFAULT_FLOAT_MODE = 0x1F80, FLOAT_STATUS_BITS = 0x3F };

INLINE FloatMode get_float_mode(void) { return __builtin_ia32_stmxcsr(); }
INLINE void set_float_mode(FloatMode mode) { __asm__ volatile("ldmxcsr %0" : : "m"(mode) : "memory"); }
#elif defined(__aarch64__)
typedef uint64_t FloatMode; /* FPCR */
enum { DEFAULT_FLOAT_MODE = 0, FLOAT_STATUS_BITS = 0 };

INLINE FloatMode get_float_mode(void) {
    FloatMode mode = 0;
    __asm__ volatile("mrs %0, fpcr" : "=r"(mode));
    return mode;
}
INLINE void set_float_mode(FloatMode mode) { __asm__ volatile("msr fpcr, %0" : : "r"(mode) : "memory"); }
#else
#include <fenv.h>

typedef int FloatMode; /* the rounding direction */
enum { DEFAULT_FLOAT_MODE = FE_TONEAREST, FLOAT_STATUS_BITS = 0 };

INLINE FloatMode get_float_mode(void) { return fegetround(); }
INLINE void set_float_mode(FloatMode mode) { fesetround(mode); }
#endif

/* Run `call`, and restore the caller's mode. Writing the register is slow, so the usual case only reads it. */
#define IN_DEFAULT_FLOAT_MODE(call)                                                                                    \
    do {                                                                                                               \
        FloatMode callers_mode = get_float_mode();                                                                     \
        bool differs = (callers_mode & ~(FloatMode)FLOAT_STATUS_BITS) != DEFAULT_FLOAT_MODE;                           \
        if (differs) {                                                                                                 \
            set_float_mode(DEFAULT_FLOAT_MODE);                                                                        \
        }                                                                                                              \
        (call);                                                                                                        \
        if (differs) {                                                                                                 \
            set_float_mode(callers_mode);                                                                              \
        }                                                                                                              \
    } while (0)

#endif

/* Run-time choice of vector instructions, and a copy loop that uses them.
 *
 * A loop is written once as an INLINE function and called from two wrappers: one for the baseline instruction set and
 * one marked WIDE. On Arm the baseline already has NEON, so the two are the same. */
#ifndef HPCDIST_VECTORS_H
#define HPCDIST_VECTORS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#define INLINE static inline __attribute__((always_inline))

/* Define HPCDIST_BASELINE to test the code that old CPUs run. */
#if defined(__x86_64__) && !defined(HPCDIST_BASELINE)
#define HAS_WIDE 1
#define WIDE __attribute__((target("avx2,f16c")))
INLINE bool cpu_is_wide(void) { return __builtin_cpu_supports("avx2"); } /* every CPU with AVX2 has F16C */
#else
#define HAS_WIDE 0
#define WIDE
INLINE bool cpu_is_wide(void) { return false; }
#endif

enum { CACHE_LINE = 64 };

INLINE void prefetch_to_write(const char *address, size_t nbytes) {
    for (size_t at = 0; at < nbytes; at += CACHE_LINE) {
#ifdef __x86_64__
        __asm__("prefetchw %0" : : "m"(address[at])); /* the built-in emits this only for a named CPU */
#else
        __builtin_prefetch(address + at, 1);
#endif
    }
}

typedef char Vector __attribute__((vector_size(32), aligned(1), may_alias));

/* Copy between ranges that do not overlap, at a speed that does not depend on their page offsets.
 *
 * On AMD Zen 3, glibc's memcpy of 4 to 512 KiB is ten times slower if the target's page offset is 1 to 63 bytes above
 * the source's. From 4 MiB, memcpy is as fast as this loop, or faster if it uses non-temporal stores. */
INLINE void copy_lines(char *target, const char *source, size_t nbytes) {
    if (nbytes < 1024 || nbytes >= (size_t)4 << 20) {
        memcpy(target, source, nbytes);
        return;
    }
    size_t at = -(uintptr_t)target % CACHE_LINE;
    memcpy(target, source, at);
    for (; at + CACHE_LINE <= nbytes; at += CACHE_LINE) {
        Vector low = *(const Vector *)(source + at);
        Vector high = *(const Vector *)(source + at + sizeof(Vector));
        *(Vector *)(target + at) = low;
        *(Vector *)(target + at + sizeof(Vector)) = high;
    }
    memcpy(target + at, source + at, nbytes - at);
}

#endif

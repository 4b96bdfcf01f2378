// Support code for kernels that were translated from PTX to C. A register holds 64 raw bits, whatever its PTX type.
#include <math.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

typedef uint8_t u8;
typedef uint16_t u16;
typedef uint32_t u32;
typedef uint64_t u64;
typedef unsigned __int128 u128;
typedef int8_t s8;
typedef int16_t s16;
typedef int32_t s32;
typedef int64_t s64;
typedef __int128 s128;

static inline void fail(const char* reason) {
    fprintf(stderr, "emulated kernel: %s\n", reason);
    abort();
}

// --- numbers ---

#define REINTERPRET(From, To, value) (((union { From from; To to; }){.from = (value)}).to)

static inline double f64_of(u64 bits) { return REINTERPRET(u64, double, bits); }
static inline float f32_of(u64 bits) { return REINTERPRET(u32, float, bits); }
static inline float f16_of(u64 bits) { return REINTERPRET(u16, _Float16, bits); }
static inline float bf16_of(u64 bits) { return f32_of(bits << 16); }

// A GPU's arithmetic returns one canonical NaN in all types except float64.
static inline u64 f64_bits(double x) { return REINTERPRET(double, u64, x); }
static inline u64 f32_bits(float x) { return isnan(x) ? 0x7fffffff : REINTERPRET(float, u32, x); }
static inline u64 f16_bits(double x) { return isnan(x) ? 0x7fff : REINTERPRET(_Float16, u16, x); }
static inline u64 bf16_bits(float x) {
    const u32 bits = f32_bits(x), ties_to_even = bits >> 16 & 1;
    return isnan(x) ? 0x7fff : (bits + 0x7fff + ties_to_even) >> 16;
}

static inline float flush_to_zero(float x) { return fabsf(x) < 0x1p-126f ? copysignf(0, x) : x; }
static inline float round_down(long double x) { return (float)x > x ? nextafterf(x, -INFINITY) : x; }
static inline float round_up(long double x) { return -round_down(-x); }
static inline float round_to_zero(long double x) { return x < 0 ? round_up(x) : round_down(x); }

static inline long double clamp(long double x, long double least, long double most) {
    return isnan(x) ? 0 : x < least ? least : x > most ? most : x;
}

static inline u64 low_bits(u32 count) { return count >= 64 ? ~0ull : (1ull << count) - 1; }

static inline u64 extract_unsigned(u64 x, u32 first, u32 count) { return first < 64 ? x >> first & low_bits(count) : 0; }

static inline s64 extract_signed(s64 x, u32 first, u32 count) {
    const u32 unused = 64 - count;
    return count ? x >> first << unused >> unused : 0;
}

static inline u64 insert_bits(u64 field, u64 into, u32 first, u32 count) {
    const u64 mask = low_bits(count) << first;
    return (into & ~mask) | (field << first & mask);
}

static inline u32 permute_bytes(u32 low, u32 high, u32 selectors) {
    u32 result = 0;
    for (int i = 0; i < 4; i++, selectors >>= 4) {
        const s8 byte = ((u64)high << 32 | low) >> 8 * (selectors & 7);
        result |= (u32)(u8)(selectors & 8 ? byte >> 7 : byte) << 8 * i;
    }
    return result;
}

static inline u32 truth_table(u32 a, u32 b, u32 c, u32 table) {
    u32 result = 0;
    for (int row = 0; row < 8; row++) {
        if (table >> row & 1) result |= (row & 4 ? a : ~a) & (row & 2 ? b : ~b) & (row & 1 ? c : ~c);
    }
    return result;
}

// --- memory ---

static _Alignas(64) char shared_memory[1 << 17];

// Returns the host's pointer for an access of `size` bytes; see DEVICE_WINDOW in the library.
static inline void* access_at(u64 address, int size) {
    if (address & (size - 1)) fail("misaligned address");
    return (void*)(address >> 40 == 0x20 ? address + (1ull << 40) : address);
}

// --- threads ---

enum { WARP = 32, MOST_THREADS = 1024 };
enum Stop { EXITED, BLOCK_BARRIER, WARP_BARRIER };

static u32 tid[3], ntid[3], ctaid[3], nctaid[3];
static u32 thread;                  // the running thread's number in its block
static u8 stops[MOST_THREADS];      // where each thread has stopped
static u64 offered[MOST_THREADS];   // each thread's operand of the current shuffle or vote

static inline u32 ballot(void) {
    u32 votes = 0;
    for (u32 lane = 0, other = thread / WARP * WARP; lane < WARP; lane++, other++) {
        votes |= (u32)(stops[other] != EXITED && offered[other]) << lane;
    }
    return votes;
}

// Returns the thread whose operand a shuffle reads, or -1 if that lane is out of range. `mode` is the first letter of
// "up", "down", "bfly" or "idx".
static inline int shuffle_source(char mode, u32 operand, u32 bounds) {
    const int lane = thread % WARP, delta = operand % WARP, segment = bounds >> 8 & 31;
    const int limit = (lane & segment) | (bounds & 31 & ~segment);
    const int source = mode == 'u'   ? lane - delta
                       : mode == 'd' ? lane + delta
                       : mode == 'b' ? lane ^ delta
                                     : (lane & segment) | (delta & ~segment);
    return (mode == 'u' ? source >= limit : source <= limit) ? (int)thread - lane + source : -1;
}

// The library sets this for a kernel that sleeps, which it runs as a coroutine. The argument reports a trap.
void (*suspend)(int has_trapped);

// Lets other work run, which may be another launch of this kernel. Shared memory is not preserved.
static inline void nanosleep_here(void) {
    u32 indices[4][3], own = thread;
    u8 stopped[MOST_THREADS];
    u32* const saved[4] = {tid, ntid, ctaid, nctaid};
    for (int i = 0; i < 4; i++) memcpy(indices[i], saved[i], sizeof indices[i]);
    memcpy(stopped, stops, sizeof stops);
    suspend(0);
    for (int i = 0; i < 4; i++) memcpy(saved[i], indices[i], sizeof indices[i]);
    memcpy(stops, stopped, sizeof stops);
    thread = own;
}

static inline void trap(void) { suspend ? suspend(1) : fail("trap"); }

static inline u64 nanoseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000ull + now.tv_nsec;
}

// A kernel's body runs one thread until it stops. A thread that can stop at barriers keeps its registers in `state`,
// which begins with the place to resume at.
typedef enum Stop Body(void* state, char** arguments);

static inline void set_index(u32 index[3], u64 number, const u32 sizes[3]) {
    index[0] = number % sizes[0];
    index[1] = number / sizes[0] % sizes[1];
    index[2] = number / sizes[0] / sizes[1];
}

// Runs the warps in turn, each up to its next block barrier. Returns whether any thread has stopped there.
static inline int run_to_barrier(Body* body, char* states, size_t size, u32 threads, char** arguments) {
    int is_running = 0;
    for (u32 first = 0; first < threads; first += WARP) {
        for (int awaited = BLOCK_BARRIER, again = 1; again; awaited = WARP_BARRIER) {
            again = 0;
            for (thread = first; thread < first + WARP; thread++) {
                if (stops[thread] != awaited) continue;
                if (ntid[0] == threads) tid[0] = thread;
                else set_index(tid, thread, ntid);
                stops[thread] = body(states + thread * size, arguments);
                again |= stops[thread] == WARP_BARRIER;
                is_running |= stops[thread] == BLOCK_BARRIER;
            }
        }
    }
    return is_running;
}

// `size` is the size of a thread's state, or 0 for a kernel without barriers.
static inline void run_grid(Body* body, size_t size, const u32* dimensions, char** arguments) {
    memcpy(nctaid, dimensions, sizeof nctaid);
    memcpy(ntid, dimensions + 3, sizeof ntid);
    const u32 threads = ntid[0] * ntid[1] * ntid[2];
    char* states = size ? aligned_alloc(64, threads * size) : NULL;
    for (u64 block = 0; block < (u64)nctaid[0] * nctaid[1] * nctaid[2]; block++) {
        set_index(ctaid, block, nctaid);
        set_index(tid, thread = 0, ntid);
        if (size) {
            memset(stops, EXITED, sizeof stops);
            memset(stops, BLOCK_BARRIER, threads);
            for (u32 each = 0; each < threads; each++) *(int*)(states + each * size) = 0;
            while (run_to_barrier(body, states, size, threads, arguments)) continue;
            continue;
        }
        for (tid[2] = 0; tid[2] < ntid[2]; tid[2]++) {
            for (tid[1] = 0; tid[1] < ntid[1]; tid[1]++) {
                for (tid[0] = 0; tid[0] < ntid[0]; tid[0]++, thread++) body(NULL, arguments);
            }
        }
    }
    free(states);
}

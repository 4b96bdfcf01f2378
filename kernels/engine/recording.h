/* The events of a timeline. `hpcdist.util.recorder` owns their memory, and documents them.
 *
 * All accesses are relaxed. Threads take different slots, and a reader tolerates an event that is half written. */
#ifndef HPCDIST_RECORDING_H
#define HPCDIST_RECORDING_H

#include <stdatomic.h>
#include <stdint.h>

enum { ROUND_SHIFT = 24, LAST_ROUND = 255 }; /* of a note */

typedef struct {
    _Atomic int64_t start;
    _Atomic int64_t end;
    _Atomic int64_t call;
    _Atomic int64_t nbytes;
    _Atomic int64_t note;
} Event;

typedef struct {
    _Atomic int64_t count;
    int64_t capacity; /* a power of two */
    Event events[];
} Ring;

typedef struct {
    int64_t call; /* the ID of the current one */
    int64_t kind; /* of its event */
    Ring *spans;
    Ring *details;
} Track;

int64_t now_ns(void);

/* Store an event that starts now, and return its number, which is not 0. */
static inline int64_t begin_event(Ring *ring, int64_t note, int64_t call, int64_t nbytes) {
    int64_t number = atomic_fetch_add_explicit(&ring->count, 1, memory_order_relaxed) + 1;
    Event *event = &ring->events[number & (ring->capacity - 1)];
    __builtin_prefetch(&ring->events[(number + 4) & (ring->capacity - 1)], 1);
    atomic_store_explicit(&event->start, now_ns(), memory_order_relaxed);
    atomic_store_explicit(&event->end, 0, memory_order_relaxed);
    atomic_store_explicit(&event->call, call, memory_order_relaxed);
    atomic_store_explicit(&event->nbytes, nbytes, memory_order_relaxed);
    atomic_store_explicit(&event->note, note, memory_order_relaxed);
    return number;
}

/* End an event, unless it has been overwritten, or `number` is 0. */
static inline void end_event(Ring *ring, int64_t number) {
    if (number && atomic_load_explicit(&ring->count, memory_order_relaxed) - number < ring->capacity) {
        atomic_store_explicit(&ring->events[number & (ring->capacity - 1)].end, now_ns(), memory_order_relaxed);
    }
}

#endif

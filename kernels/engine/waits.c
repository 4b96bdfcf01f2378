/* Everything that involves another rank's timing or the system: messages, flags and cross-memory reads. */
#define _GNU_SOURCE /* NOLINT: for process_vm_readv */

#include <sched.h>
#include <sys/uio.h>
#include <time.h>

#include "engine.h"

enum {
    BRIEF_POLLS = 64, /* about 2 us */
    FLAG_POLLS = 512, /* a rank that is later than this has probably been descheduled */
    FLAG_YIELDS = 16, /* then the caller must drive MPI, for ranks that are blocked in a message to this one */
    POLLS_PER_CLOCK = 128,
    SPIN_NS = 1000000, /* before yielding for a message; a core that is yielded may come back a time slice later */
    STATUS_WORDS = 8,  /* more than any MPI_Status */
    LARGEST_READ = 1 << 30,
};

/* Leave the core's resources to its other hardware thread for a moment. */
static inline void relax(void) {
#if defined(__x86_64__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    __asm__ volatile("isb");
#endif
}

/* Flags wrap around after 2^40 turns, which tiny calls can reach within days. */
static inline bool is_before(uint64_t flag, uint64_t goal) { return (flag - goal) >> 63; }

int await_flag(const Engine *engine, const BankHeader *header, uint64_t goal, Patience patience) {
    int spins = engine->shares_core || patience == NOT_AT_ALL ? 0 : patience == BRIEFLY ? BRIEF_POLLS : FLAG_POLLS;
    int polls = spins + (patience == PATIENTLY ? FLAG_YIELDS : 0);
    /* Acquire: this rank's later accesses follow all that the owner made before it stored the flag. */
    for (int poll = 0; is_before(atomic_load_explicit(&header->flag, memory_order_acquire), goal); poll++) {
        if (poll == polls) {
            return PENDING;
        }
        if (poll < spins) {
            relax();
        } else {
            sched_yield();
        }
    }
    return DONE;
}

int start_message(Engine *engine, const Instruction *instruction, char *memory, int64_t nbytes) {
    typedef int WithInts(void *, int, int, int, int, int, void *);
    typedef int WithPointers(void *, int, intptr_t, int, int, intptr_t, void *);
    const Mpi *mpi = &engine->mpi;
    Message *message = &engine->messages[instruction->number];
    void (*start)(void) = instruction->action == SEND || instruction->action == SEND_CHECK ? mpi->isend : mpi->irecv;
    int peer = instruction->peer;
    int code = mpi->has_int_handles
                   ? ((WithInts *)start)(memory, (int)nbytes, (int)mpi->byte, peer, mpi->tag, (int)mpi->comm, message)
                   : ((WithPointers *)start)(memory, (int)nbytes, mpi->byte, peer, mpi->tag, mpi->comm, message);
    message->nbytes = code ? 0 : (int)nbytes;
    message->is_exact = instruction->action == RECEIVE;
    return code;
}

static int received_nbytes(const Mpi *mpi, void *status) {
    int nbytes = 0;
    if (mpi->has_int_handles) {
        ((int (*)(void *, int, int *))mpi->get_count)(status, (int)mpi->byte, &nbytes);
    } else {
        ((int (*)(void *, intptr_t, int *))mpi->get_count)(status, mpi->byte, &nbytes);
    }
    return nbytes;
}

int64_t now_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (int64_t)time.tv_sec * 1000000000 + time.tv_nsec;
}

/* Return whether to poll a message again after `polls` polls. `began` is the time of the first clock reading. */
static bool keeps_polling(const Engine *engine, Patience patience, int64_t polls, int64_t *began) {
    if (patience != PATIENTLY) {
        return patience == BRIEFLY && !engine->shares_core && polls < BRIEF_POLLS / 4;
    }
    if (!engine->shares_core && polls % POLLS_PER_CLOCK) {
        return true;
    }
    int64_t now = now_ns();
    *began = *began ? *began : now;
    if (engine->shares_core || now - *began > SPIN_NS) {
        sched_yield();
    }
    return now - *began < engine->patience_ns;
}

int await_message(Engine *engine, Message *message, Patience patience) {
    int64_t status[STATUS_WORDS];
    int64_t began = 0;
    int done = message->nbytes == 0; /* an empty message is skipped at both ends */
    for (int64_t polls = 1; !done; polls++) {
        int code = engine->mpi.test(&message->request, &done, status);
        if (code) {
            return code;
        }
        if (!done && !keeps_polling(engine, patience, polls, &began)) {
            return PENDING;
        }
    }
    if (message->nbytes && message->is_exact) {
        engine->arrived = received_nbytes(&engine->mpi, status);
        if (engine->arrived != message->nbytes) {
            return WRONG_LENGTH;
        }
    }
    message->nbytes = 0;
    return DONE;
}

int read_process(int process, char *target, const char *source, int64_t nbytes) {
    for (int64_t at = 0; at < nbytes; at += LARGEST_READ) {
        size_t length = (size_t)(nbytes - at < LARGEST_READ ? nbytes - at : LARGEST_READ);
        struct iovec local = {target + at, length};
        struct iovec remote = {(char *)source + at, length};
        if (process_vm_readv(process, &local, 1, &remote, 1, 0) != (ssize_t)length) {
            return UNREADABLE;
        }
    }
    return DONE;
}

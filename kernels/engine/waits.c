/* Everything that involves another rank's timing or the system: messages, flags and cross-memory reads. */
#define _GNU_SOURCE /* NOLINT: for process_vm_readv */

#include <sched.h>
#include <sys/uio.h>
#include <time.h>

#include "engine.h"

enum {
    BRIEF_FLAG_POLLS = 64, /* about 2 us */
    BRIEF_MESSAGE_POLLS = 16,
    /* Before yielding the core, which may come back a time slice later. A later flag has probably been descheduled. */
    FLAG_SPIN_NS = 20000,
    MESSAGE_SPIN_NS = 1000000,
    SHORTEST_NAP_NS = 50000,
    LONGEST_NAP_NS = 1000000,
    NAP_SHARE = 8,          /* a nap lasts this part of the time waited so far */
    SLOW_YIELD_NS = 500000, /* from which a yield has given away a time slice */
    CONTENDED_SPIN_NS = 100000,
    NAPS_PER_LOSS = 32, /* the time for which waits then nap, over the time that the yield has lost */
    LONGEST_CONTENTION_NS = 1000000000,
    RUNS_PER_PROGRESS = 256,
    PROGRESS_SHARE = 250, /* `catch_up` lasts this part of the time since it last ran */
    LONGEST_PROGRESS_NS = 200000,
    TEST_OF_ALL_NS = 50000000, /* between two tests of all open requests */
    STATUS_WORDS = 8,          /* more than any MPI_Status */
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

static int64_t clock_ns(clockid_t clock) {
    struct timespec time;
    clock_gettime(clock, &time);
    return (int64_t)time.tv_sec * 1000000000 + time.tv_nsec;
}

int64_t now_ns(void) { return clock_ns(CLOCK_MONOTONIC); }

/* --- reports --- */

Whereabouts whereabouts(const Engine *engine) {
    Whereabouts at = {engine->stage, engine->position, 0, engine->round, engine->rounds};
    if (at.stage < engine->program->length && at.position < engine->program->stages[at.stage].length) {
        const Instruction *instruction = &engine->program->stages[at.stage].instructions[at.position];
        at.due = instruction->action == WAIT ? engine->messages[instruction->number].nbytes : 0;
    }
    return at;
}

/* Relaxed, here and in `last_wait`: the values only describe a wait, and their reader checks their range. */
void announce_wait(Engine *engine) {
    Whereabouts at = whereabouts(engine);
    atomic_store_explicit(&engine->last_wait.position, at.position, memory_order_relaxed);
    atomic_store_explicit(&engine->last_wait.due, at.due, memory_order_relaxed);
    atomic_store_explicit(&engine->last_wait.round, at.round, memory_order_relaxed);
    atomic_store_explicit(&engine->last_wait.rounds, at.rounds, memory_order_relaxed);
    atomic_store_explicit(&engine->last_wait.stage, at.stage, memory_order_relaxed);
}

Whereabouts last_wait(const Engine *engine) {
    return (Whereabouts){
        .stage = atomic_load_explicit(&engine->last_wait.stage, memory_order_relaxed),
        .position = atomic_load_explicit(&engine->last_wait.position, memory_order_relaxed),
        .due = atomic_load_explicit(&engine->last_wait.due, memory_order_relaxed),
        .round = atomic_load_explicit(&engine->last_wait.round, memory_order_relaxed),
        .rounds = atomic_load_explicit(&engine->last_wait.rounds, memory_order_relaxed),
    };
}

/* --- progress --- */

static Result result_of(Engine *engine, int mpi_code) {
    if (mpi_code) {
        engine->mpi_error = mpi_code;
    }
    return mpi_code ? MPI_FAILED : DONE;
}

/* A probe that finds a message returns without driving MPI, so this one looks for a tag that nothing sends. Its source
 * is this rank, because a probe for any source fails once some rank has died. */
int probe_mpi(const Mpi *mpi) {
    typedef int WithInts(int, int, int, int *, void *);
    typedef int WithPointers(int, int, intptr_t, int *, void *);
    int64_t status[STATUS_WORDS];
    int found = 0;
    if (!mpi->iprobe) {
        return 0;
    }
    return mpi->has_int_handles ? ((WithInts *)mpi->iprobe)(mpi->rank, mpi->unused_tag, (int)mpi->comm, &found, status)
                                : ((WithPointers *)mpi->iprobe)(mpi->rank, mpi->unused_tag, mpi->comm, &found, status);
}

static Result drive_mpi(Engine *engine) { return result_of(engine, probe_mpi(&engine->mpi)); }

/* A probe costs a third of a small call. So a tight loop probes rarely, and calls that are a tick apart always. */
bool is_progress_due(Engine *engine) {
    return clock_ns(CLOCK_MONOTONIC_COARSE) != engine->progress_tick ||
           ++engine->runs_without_progress >= RUNS_PER_PROGRESS;
}

/* MPICH moves only one cell of a packed message per probe, so calls that are far apart probe for a while. */
void catch_up(Engine *engine) {
    int64_t tick = clock_ns(CLOCK_MONOTONIC_COARSE);
    int64_t length = (tick - engine->progress_tick) / PROGRESS_SHARE;
    int64_t end = length ? now_ns() + (length < LONGEST_PROGRESS_NS ? length : LONGEST_PROGRESS_NS) : 0;
    engine->progress_tick = tick;
    engine->runs_without_progress = 0;
    while (drive_mpi(engine) == DONE && end && now_ns() < end) {
    }
}

/* --- open requests --- */

static int received_nbytes(const Mpi *mpi, void *status) {
    int nbytes = 0;
    if (mpi->has_int_handles) {
        ((int (*)(void *, int, int *))mpi->get_count)(status, (int)mpi->byte, &nbytes);
    } else {
        ((int (*)(void *, intptr_t, int *))mpi->get_count)(status, mpi->byte, &nbytes);
    }
    return nbytes;
}

int post_message(const Mpi *mpi, Message *message, bool sends, char *memory, int nbytes, int peer, int tag) {
    typedef int WithInts(void *, int, int, int, int, int, void *);
    typedef int WithPointers(void *, int, intptr_t, int, int, intptr_t, void *);
    void (*start)(void) = sends ? mpi->isend : mpi->irecv;
    int code = mpi->has_int_handles
                   ? ((WithInts *)start)(memory, nbytes, (int)mpi->byte, peer, tag, (int)mpi->comm, message)
                   : ((WithPointers *)start)(memory, nbytes, mpi->byte, peer, tag, mpi->comm, message);
    message->nbytes = code ? 0 : nbytes;
    message->is_open = !code;
    return code;
}

int test_message(const Mpi *mpi, Message *message) {
    int64_t status[STATUS_WORDS];
    int done = 0;
    int code = mpi->test(&message->request, &done, status);
    if (done && !code) {
        message->is_open = false;
        message->arrived = message->is_exact ? received_nbytes(mpi, status) : message->nbytes;
    }
    return code;
}

/* MPI reports a failed send only to a test of that send, and the awaited rank may be waiting for its data. */
static bool has_failed_message(Engine *engine) {
    int64_t tick = clock_ns(CLOCK_MONOTONIC_COARSE);
    if (tick < engine->next_test_of_all) {
        return false;
    }
    engine->next_test_of_all = tick + TEST_OF_ALL_NS;
    for (int i = 0; i < engine->program->most_messages; i++) {
        Message *message = &engine->messages[i];
        if (message->is_open && result_of(engine, test_message(&engine->mpi, message)) != DONE) {
            return true;
        }
    }
    return false;
}

/* --- waiting --- */

Wait message_wait(void) { return (Wait){.brief_polls = BRIEF_MESSAGE_POLLS, .spin_ns = MESSAGE_SPIN_NS}; }

static void nap(const Pacing *pacing, int64_t waited_ns) {
    int64_t length = waited_ns / NAP_SHARE;
    length = length < SHORTEST_NAP_NS ? SHORTEST_NAP_NS : length > LONGEST_NAP_NS ? LONGEST_NAP_NS : length;
    nanosleep(&(struct timespec){0, length < pacing->nap_ns ? pacing->nap_ns : length}, NULL);
}

/* A busy thread on this core keeps it for a whole time slice after a yield, but is preempted at the end of a nap. */
static void yield_core(Pacing *pacing, int64_t now) {
    sched_yield();
    int64_t lost = pacing->shares_core ? 0 : now_ns() - now;
    if (lost > SLOW_YIELD_NS) {
        int64_t period = lost * NAPS_PER_LOSS;
        pacing->contended_until = now + (period < LONGEST_CONTENTION_NS ? period : LONGEST_CONTENTION_NS);
    }
}

bool rest_after_poll(Pacing *pacing, Wait *wait) {
    wait->polls++;
    if (!wait->is_long && !pacing->shares_core && wait->polls % wait->brief_polls) {
        return true;
    }
    int64_t now = now_ns();
    if (!wait->began) {
        wait->began = now;
        pacing->deadline = pacing->deadline ? pacing->deadline : now + pacing->patience_ns;
    }
    int64_t waited = now - wait->began;
    bool is_contended = now < pacing->contended_until;
    bool sleeps = (pacing->awake_ns && waited > pacing->awake_ns) || (is_contended && waited > CONTENDED_SPIN_NS);
    wait->is_long = sleeps || waited > wait->spin_ns;
    if (sleeps) {
        nap(pacing, waited);
    } else if ((wait->is_long && !is_contended) || pacing->shares_core) {
        yield_core(pacing, now);
    }
    return now < pacing->deadline;
}

/* Return whether to poll again after a failed poll. */
static inline bool keeps_waiting(Engine *engine, Wait *wait, Patience patience) {
    if (patience != PATIENTLY) {
        return patience == BRIEFLY && !engine->pacing.shares_core && ++wait->polls < wait->brief_polls;
    }
    if (!wait->polls) {
        announce_wait(engine);
    }
    return rest_after_poll(&engine->pacing, wait);
}

/* Return the result of a wait that has run out of patience. Many such waits in a row are a long wait too. */
static Result suspend(Engine *engine, Patience patience) {
    return patience != BRIEFLY && has_failed_message(engine) ? MPI_FAILED : PENDING;
}

/* Flags wrap around after 2^40 turns, which tiny calls can reach within days. */
static inline bool is_before(uint64_t flag, uint64_t goal) { return (flag - goal) >> 63; }

Result await_flag(Engine *engine, const BankHeader *header, uint64_t goal, Patience patience) {
    Wait wait = {.brief_polls = BRIEF_FLAG_POLLS, .spin_ns = FLAG_SPIN_NS};
    /* Acquire: this rank's later accesses follow all that the owner made before it stored the flag. */
    while (is_before(atomic_load_explicit(&header->flag, memory_order_acquire), goal)) {
        /* The awaited rank may be blocked in a message to this one. */
        if (wait.is_long && (drive_mpi(engine) != DONE || has_failed_message(engine))) {
            return MPI_FAILED;
        }
        if (!keeps_waiting(engine, &wait, patience)) {
            return suspend(engine, patience);
        }
        relax();
    }
    return DONE;
}

Result start_message(Engine *engine, const Instruction *instruction, char *memory, int64_t nbytes) {
    const Mpi *mpi = &engine->mpi;
    Message *message = &engine->messages[instruction->number];
    bool sends = instruction->action == SEND || instruction->action == SEND_CHECK;
    message->is_exact = instruction->action == RECEIVE;
    return result_of(engine, post_message(mpi, message, sends, memory, (int)nbytes, instruction->peer, mpi->tag));
}

Result await_message(Engine *engine, Message *message, Patience patience) {
    Wait wait = message_wait();
    while (message->is_open) { /* an empty message is skipped at both ends */
        Result result = result_of(engine, test_message(&engine->mpi, message));
        if (result == MPI_FAILED || (wait.is_long && has_failed_message(engine))) {
            return MPI_FAILED;
        }
        if (message->is_open && !keeps_waiting(engine, &wait, patience)) {
            return suspend(engine, patience);
        }
    }
    if (message->nbytes && message->arrived != message->nbytes) {
        engine->arrived = message->arrived;
        return WRONG_LENGTH;
    }
    message->nbytes = 0;
    return DONE;
}

Result read_process(int process, char *target, const char *source, int64_t nbytes) {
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

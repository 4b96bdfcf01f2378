/* The thread that advances started graphs. It never takes the GIL. */
#define _POSIX_C_SOURCE 200809L /* NOLINT: for pthread_sigmask */

#include <signal.h>

#include "graph.h"

enum {
    LONGEST_WAIT_NS = 2000000, /* a wait then begins anew, which keeps its naps short */
    STALLED_NAP_SHARE = 64,    /* naps grow to this part of the time in which no graph has moved, as for a late rank */
};

static struct {
    pthread_mutex_t lock; /* for these fields and the graphs' `next`; never held during a call of MPI or CUDA */
    pthread_cond_t has_work;
    Graph *first;
    pthread_t thread;
    bool has_thread;
    bool has_ended;
} started = {.lock = PTHREAD_MUTEX_INITIALIZER, .has_work = PTHREAD_COND_INITIALIZER};

static void lock_list(void) { pthread_mutex_lock(&started.lock); }

static void unlock_list(void) { pthread_mutex_unlock(&started.lock); }

/* Return the link that points to `graph`, or else the end of the list. */
static Graph **link_to(const Graph *graph) {
    Graph **link = &started.first;
    while (*link && *link != graph) {
        link = &(*link)->next;
    }
    return link;
}

static void unlist(Graph *graph) {
    *link_to(graph) = graph->next;
    graph->next = NULL;
}

/* Advance each graph that no caller is advancing. Return whether any has moved. The list is locked on both ends. */
static bool advance_all(Pacing *pacing) {
    bool has_moved = false;
    for (Graph *graph = started.first, *next = NULL; graph; graph = next) {
        next = graph->next;
        pacing->awake_ns = graph->thread_awake_ns;
        if (pthread_mutex_trylock(&graph->lock)) {
            continue;
        }
        unlock_list();
        int unfinished = graph->unfinished;
        bool is_over = graph_advance(graph, 0) != PENDING;
        has_moved |= graph->unfinished < unfinished;
        lock_list();
        next = graph->next; /* the list may have changed */
        if (is_over) {
            unlist(graph);
        }
        pthread_mutex_unlock(&graph->lock);
    }
    return has_moved;
}

/* It naps instead of yielding, because the computing thread would keep the core for a whole time slice. */
static void *advance_started(void *unused) {
    Pacing pacing = {.patience_ns = LONGEST_WAIT_NS};
    const Wait new_wait = {.brief_polls = 1, .spin_ns = INT64_MAX};
    Wait wait = new_wait;
    lock_list();
    while (!started.has_ended) {
        bool is_over = advance_all(&pacing) || !started.first;
        if (!started.first && !started.has_ended) {
            pthread_cond_wait(&started.has_work, &started.lock);
        }
        unlock_list();
        if (is_over || !rest_after_poll(&pacing, &wait)) {
            wait = new_wait;
            pacing.deadline = 0;
            int64_t longer = pacing.nap_ns + LONGEST_WAIT_NS / STALLED_NAP_SHARE;
            pacing.nap_ns = is_over ? 0 : longer < LONGEST_WAIT_NS / 2 ? longer : LONGEST_WAIT_NS / 2;
        }
        lock_list();
    }
    unlock_list();
    return unused;
}

/* A forked child has no thread, and must not use the parent's MPI or CUDA. */
static void forget_thread(void) {
    while (started.first) {
        pthread_mutex_init(&started.first->lock, NULL);
        unlist(started.first);
    }
    started.has_thread = false;
    pthread_cond_init(&started.has_work, NULL);
    unlock_list();
}

static void watch_forks(void) { pthread_atfork(lock_list, unlock_list, forget_thread); }

/* The thread blocks all signals, so that they interrupt the program's own system calls. */
static int create_thread(void) {
    sigset_t all;
    sigset_t before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    int error = pthread_create(&started.thread, NULL, advance_started, NULL);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    started.has_thread = !error;
    return error;
}

int hand_over(Graph *graph) {
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, watch_forks);
    lock_list();
    int error = started.has_thread || started.has_ended ? 0 : create_thread();
    *link_to(graph) = graph;
    pthread_cond_signal(&started.has_work);
    unlock_list();
    return error;
}

void take_back(Graph *graph) {
    lock_list();
    unlist(graph);
    unlock_list();
    pthread_mutex_lock(&graph->lock); /* the thread may be in a last sweep */
    pthread_mutex_unlock(&graph->lock);
}

void end_thread(void) {
    lock_list();
    bool has_thread = started.has_thread;
    started.has_thread = false;
    started.has_ended = true;
    pthread_cond_signal(&started.has_work);
    unlock_list();
    if (has_thread) {
        pthread_join(started.thread, NULL);
    }
}

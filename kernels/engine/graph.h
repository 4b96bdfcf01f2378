/* The interpreter of one rank's device graphs, and its thread. It uses no header of Python, MPI or CUDA.
 *
 * `hpcdist.collectives.run.gpu.graph` defines the graphs, and `reference` next to it interprets them in Python.
 * The enumerations here have the order of their Python counterparts. */
#ifndef HPCDIST_GRAPH_H
#define HPCDIST_GRAPH_H

#include <pthread.h>

#include "engine.h"

/* Newer versions of these symbols are the same functions, and would keep a wheel from loading with glibc 2.28. */
#if defined(__GLIBC__) && defined(__x86_64__)
#define OLDEST(name) ".symver " #name "," #name "@GLIBC_2.2.5\n"
__asm__(OLDEST(pthread_create) OLDEST(pthread_join) OLDEST(pthread_once));
__asm__(OLDEST(pthread_mutex_trylock) OLDEST(pthread_sigmask));
#endif

typedef uintptr_t Word; /* an address, or a handle of CUDA */

/* The functions of the CUDA driver, which have the same names and parameters in CUDA 12 and 13. */
typedef struct {
    int (*cuLaunchKernel)(Word kernel, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned shared,
                          Word stream, Word **arguments, void *extra);
    int (*cuMemcpyAsync)(Word target, Word source, size_t nbytes, Word stream);
    int (*cuEventRecord)(Word event, Word stream);
    int (*cuEventQuery)(Word event);
    int (*cuStreamWaitEvent)(Word stream, Word event, unsigned flags);
    int (*cuCtxGetCurrent)(Word *context);
    int (*cuCtxSetCurrent)(Word context);
    int (*cuThreadExchangeStreamCaptureMode)(int *mode);
} Driver;

typedef enum { SEND_NODE, RECEIVE_NODE, LAUNCH_NODE, COPY_NODE, EVENT_NODE } NodeKind;
enum { BUFFER_REGION, INPUT_REGION }; /* each run has its own; the other regions stay where they are */
enum { NOWHERE = -1 };                /* in place of a lane, a node or an element */

typedef struct {
    int64_t region;
    int64_t start; /* an element of the buffer or the input, or else an address */
} NodePlace;

/* The lists of a node end with 0, because nothing precedes node 0. */
typedef struct {
    NodeKind kind;
    int lane; /* NOWHERE if the host need not see its end */
    int dependencies;
    const Word *follows;  /* the events that its stream waits for */
    const Word *on_start; /* the nodes that wait for its start */
    const Word *on_done;  /* those that wait for its end */
    const NodePlace *places;
    int place_count; /* 0 for an empty message, and for a kernel whose arguments never change */
    int64_t count;
    int64_t first; /* the first element of the buffer that it concerns, or NOWHERE */
    int peer;
    int tag;
    Word stream;
    Word event; /* to record after it, or 0 */
    Word kernel;
    unsigned blocks;
    Word **arguments;      /* the kernel's, which begin with its places */
    Word *count_argument;  /* the one that takes its count, or NULL if that never changes */
    int64_t note;          /* of its event in the timeline, or 0 */
    int64_t announced;     /* the elements that an empty message stands for there */
    const Word *witnessed; /* the nodes whose events end with it */
} Node;

typedef struct {
    Word address;
    int64_t length;
} Window;

/* The arrays of a run. The buffer is cut into windows of equal width, each of which may end early. */
typedef struct {
    Word input;
    int64_t width;
    Window windows[];
} RunArrays;

typedef struct {
    int unmet;     /* dependencies */
    int next;      /* in its lane */
    int64_t event; /* its number in the timeline, or 0 */
} NodeState;

/* The started nodes of a stream, or of one direction, peer and tag. They end in order. */
typedef struct {
    int head;
    int tail;
} Lane;

typedef struct Graph {
    Mpi mpi;
    Driver driver;
    Word context;
    unsigned threads; /* per block */
    int64_t itemsize;
    Node *nodes; /* by priority */
    int length;
    int lane_count;
    const Track *track;      /* NULL unless the runs are recorded */
    int64_t thread_awake_ns; /* the `Pacing.awake_ns` of the thread while it has this graph */
    _Atomic int position;    /* the first node that was in flight after the last sweep */

    pthread_mutex_t lock; /* held by the thread that advances the run, for the following fields */
    Pacing pacing;
    const RunArrays *arrays;
    NodeState *states;
    Message *messages;
    Lane *lanes;
    uint64_t *ready; /* a bit for each node that can start */
    int ready_count;
    int first_ready; /* no earlier node is ready */
    int unfinished;
    Result result;
    int failure; /* the error code of MPI or CUDA, or after WRONG_LENGTH the node */

    struct Graph *next; /* in the thread's list, which has a lock of its own */
} Graph;

/* --- graph.c: the caller holds the graph's lock --- */

/* Start a run that follows the work on `stream`. The same thread must call `graph_advance` next. */
void graph_start(Graph *graph, const RunArrays *arrays, Word stream);

/* Start and poll nodes until the run ends or has waited for `patience_ns`. Any result but PENDING ends the run. */
Result graph_advance(Graph *graph, int64_t patience_ns);

/* --- graph_thread.c: the caller holds no lock --- */

/* Let the thread advance a started run. Return the error number if the thread cannot be created. */
int hand_over(Graph *graph);

/* Return once the thread has let go of the graph. */
void take_back(Graph *graph);

/* End the thread for good. Runs then advance only in their callers. */
void end_thread(void);

#endif

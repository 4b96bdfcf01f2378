#include "graph.h"

#include <string.h>

enum {
    CUDA_NOT_READY = 600,
    CAPTURES_OF_THIS_THREAD = 1, /* CU_STREAM_CAPTURE_MODE_THREAD_LOCAL */
    BITS = 64,
};

/* Note a failure if `code` is one. Return whether the run continues. */
static bool succeeds(Graph *graph, int code, Result failure) {
    if (code && graph->result == PENDING) {
        graph->result = failure;
        graph->failure = code;
    }
    return !code;
}

/* --- addresses --- */

/* Return the window of an element of the buffer, and make `*element` relative to it. Most runs have only one. */
static const Window *window_of(const RunArrays *arrays, int64_t *element) {
    int64_t index = *element < arrays->width ? 0 : *element / arrays->width;
    *element -= index * arrays->width;
    return &arrays->windows[index];
}

static Word address_of(const Graph *graph, NodePlace place) {
    if (place.region > INPUT_REGION) {
        return (Word)place.start;
    }
    Word base = place.region == INPUT_REGION ? graph->arrays->input : window_of(graph->arrays, &place.start)->address;
    return base + place.start * graph->itemsize;
}

/* Return the node's number of elements, without those beyond the end of its window. */
static int64_t count_of(const Graph *graph, const Node *node) {
    int64_t first = node->first;
    if (first == NOWHERE) {
        return node->count;
    }
    int64_t length = window_of(graph->arrays, &first)->length;
    return length < first ? 0 : length - first < node->count ? length - first : node->count;
}

/* --- dependencies --- */

static void make_ready(Graph *graph, int number) {
    graph->ready[number / BITS] |= UINT64_C(1) << number % BITS;
    if (graph->ready_count == 0 || number < graph->first_ready) {
        graph->first_ready = number;
    }
    graph->ready_count++;
}

static int take_first_ready(Graph *graph) {
    int word = graph->first_ready / BITS;
    while (!graph->ready[word]) {
        word++;
    }
    graph->first_ready = word * BITS + __builtin_ctzll(graph->ready[word]);
    graph->ready[word] &= graph->ready[word] - 1;
    graph->ready_count--;
    return graph->first_ready;
}

static void release(Graph *graph, const Word *waiting) {
    for (; *waiting; waiting++) {
        if (--graph->states[*waiting].unmet == 0) {
            make_ready(graph, (int)*waiting);
        }
    }
}

/* --- starting nodes --- */

static int launch(const Graph *graph, const Node *node, int64_t count) {
    for (int i = 0; i < node->place_count; i++) {
        *node->arguments[i] = address_of(graph, node->places[i]);
    }
    if (node->count_argument) {
        *node->count_argument = (Word)count;
    }
    return graph->driver.cuLaunchKernel(node->kernel, node->blocks, 1, 1, graph->threads, 1, 1, 0, node->stream,
                                        node->arguments, NULL);
}

/* Enqueue a node between the events that it follows and its own. Return CUDA's error code. */
static int enqueue(const Graph *graph, const Node *node, int64_t count) {
    const Driver *driver = &graph->driver;
    int code = 0;
    for (const Word *event = node->follows; *event && !code; event++) {
        code = driver->cuStreamWaitEvent(node->stream, *event, 0);
    }
    if (!code && count && node->kind == LAUNCH_NODE) {
        code = launch(graph, node, count);
    } else if (!code && count && node->kind == COPY_NODE) {
        code = driver->cuMemcpyAsync(address_of(graph, node->places[0]), address_of(graph, node->places[1]),
                                     (size_t)(count * graph->itemsize), node->stream);
    }
    return code || !node->event ? code : driver->cuEventRecord(node->event, node->stream);
}

static int post(const Graph *graph, const Node *node, Message *message, int64_t count) {
    char *memory = count ? (char *)address_of(graph, node->places[0]) : NULL;
    message->is_exact = node->kind == RECEIVE_NODE && count;
    return post_message(&graph->mpi, message, node->kind == SEND_NODE, memory, (int)(count * graph->itemsize),
                        node->peer, node->tag);
}

static void start_node(Graph *graph, int number) {
    const Node *node = &graph->nodes[number];
    int64_t count = count_of(graph, node);
    if (node->note && (count || node->announced)) {
        int64_t nbytes = (count + node->announced) * graph->itemsize;
        graph->states[number].event = begin_event(graph->track->details, node->note, graph->track->call, nbytes);
    }
    if (node->kind <= RECEIVE_NODE) {
        succeeds(graph, post(graph, node, &graph->messages[number], count), MPI_FAILED);
    } else {
        succeeds(graph, enqueue(graph, node, count), CUDA_FAILED);
    }
    release(graph, node->on_start);
    if (node->lane == NOWHERE) {
        graph->unfinished--;
        return;
    }
    Lane *lane = &graph->lanes[node->lane];
    if (lane->head == NOWHERE) {
        lane->head = number;
    } else {
        graph->states[lane->tail].next = number;
    }
    lane->tail = number;
}

/* --- polling --- */

static bool has_ended(Graph *graph, int number) {
    const Node *node = &graph->nodes[number];
    if (node->kind > RECEIVE_NODE) {
        int code = graph->driver.cuEventQuery(node->event);
        return code != CUDA_NOT_READY && succeeds(graph, code, CUDA_FAILED);
    }
    Message *message = &graph->messages[number];
    return succeeds(graph, test_message(&graph->mpi, message), MPI_FAILED) && !message->is_open &&
           succeeds(graph, message->arrived == message->nbytes ? 0 : number, WRONG_LENGTH);
}

static void end_events(const Graph *graph, const Word *witnessed) {
    for (; graph->track && *witnessed; witnessed++) {
        end_event(graph->track->details, graph->states[*witnessed].event);
    }
}

/* Start the nodes that are ready, and poll every lane. Return whether a node has ended. */
static bool sweep(Graph *graph) {
    while (graph->ready_count && graph->result == PENDING) {
        start_node(graph, take_first_ready(graph));
    }
    int unfinished = graph->unfinished;
    int position = graph->length;
    bool awaits_message = false;
    for (Lane *lane = graph->lanes; lane < graph->lanes + graph->lane_count; lane++) {
        while (lane->head != NOWHERE && graph->result == PENDING && has_ended(graph, lane->head)) {
            end_events(graph, graph->nodes[lane->head].witnessed);
            release(graph, graph->nodes[lane->head].on_done);
            graph->unfinished--;
            lane->head = graph->states[lane->head].next;
        }
        if (lane->head != NOWHERE) {
            position = lane->head < position ? lane->head : position;
            awaits_message |= graph->nodes[lane->head].kind <= RECEIVE_NODE;
        }
    }
    /* Relaxed: it only describes a wait. */
    atomic_store_explicit(&graph->position, position, memory_order_relaxed);
    if (graph->result == PENDING && !graph->unfinished) {
        graph->result = DONE;
    } else if (graph->unfinished == unfinished && !awaits_message) { /* another rank may wait for other messages */
        succeeds(graph, probe_mpi(&graph->mpi), MPI_FAILED);
    }
    return graph->unfinished < unfinished;
}

static void sweep_for(Graph *graph, int64_t patience_ns) {
    graph->pacing.patience_ns = patience_ns;
    graph->pacing.deadline = 0;
    Wait wait = message_wait();
    while (graph->result == PENDING) {
        if (sweep(graph)) {
            wait = message_wait();
        } else if (!patience_ns || !rest_after_poll(&graph->pacing, &wait)) {
            return;
        }
    }
}

/* --- runs --- */

void graph_start(Graph *graph, const RunArrays *arrays, Word stream) {
    graph->arrays = arrays;
    graph->nodes[0].stream = stream;
    graph->unfinished = graph->length;
    graph->result = PENDING;
    memset(graph->lanes, NOWHERE, graph->lane_count * sizeof(Lane));
    for (int number = 0; number < graph->length; number++) {
        graph->states[number] = (NodeState){.unmet = graph->nodes[number].dependencies, .next = NOWHERE};
        if (!graph->states[number].unmet) {
            make_ready(graph, number);
        }
    }
}

/* MPI needs the context too. In the default capture mode, a query would invalidate another thread's stream capture. */
Result graph_advance(Graph *graph, int64_t patience_ns) {
    const Driver *driver = &graph->driver;
    Word context = 0;
    int mode = CAPTURES_OF_THIS_THREAD;
    if (graph->result != PENDING || !succeeds(graph, driver->cuCtxGetCurrent(&context), CUDA_FAILED)) {
        return graph->result;
    }
    bool switches = context != graph->context;
    if (succeeds(graph, switches ? driver->cuCtxSetCurrent(graph->context) : 0, CUDA_FAILED) &&
        succeeds(graph, driver->cuThreadExchangeStreamCaptureMode(&mode), CUDA_FAILED)) {
        sweep_for(graph, patience_ns);
        driver->cuThreadExchangeStreamCaptureMode(&mode);
    }
    if (switches) {
        driver->cuCtxSetCurrent(context);
    }
    return graph->result;
}

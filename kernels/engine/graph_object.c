/* The type `Graph`. It releases the GIL before it takes a lock, because MPI may call back into Python under that. */
#include "module.h"

#include "engine_object.h"
#include "graph.h"

typedef struct {
    PyObject ob_base;
    Graph graph;
    bool is_handed_over;
} GraphObject;

/* --- running --- */

static void leave_thread(GraphObject *self) {
    if (self->is_handed_over) {
        PyThreadState *thread = PyEval_SaveThread();
        take_back(&self->graph);
        PyEval_RestoreThread(thread);
        self->is_handed_over = false;
    }
}

static PyObject *graph_hand_over(GraphObject *self, PyObject *is_wanted) {
    leave_thread(self);
    self->is_handed_over = Py_IsTrue(is_wanted);
    int error = self->is_handed_over ? hand_over(&self->graph) : 0;
    return error ? PyErr_Format(PyExc_RuntimeError, "cannot start a thread: %s", strerror(error)) : Py_NewRef(Py_None);
}

static PyObject *graph_begin(GraphObject *self, PyObject *arguments) {
    Graph *graph = &self->graph;
    PyBytesObject *arrays = NULL;
    unsigned long long stream = 0;
    long long patience_ns = 0;
    if (!PyArg_ParseTuple(arguments, "SKL", &arrays, &stream, &patience_ns)) {
        return NULL;
    }
    leave_thread(self);
    PyThreadState *thread = PyEval_SaveThread();
    pthread_mutex_lock(&graph->lock);
    graph_start(graph, (const RunArrays *)arrays->ob_sval, (Word)stream);
    graph->pacing.awake_ns = 0;
    Result result = graph_advance(graph, patience_ns);
    pthread_mutex_unlock(&graph->lock);
    PyEval_RestoreThread(thread);
    return PyLong_FromLong(result);
}

/* Returns whether it has the lock. A poll does not wait for another thread that is advancing the graph. */
static bool take_lock(Graph *graph, bool may_wait) {
    if (may_wait) {
        return pthread_mutex_lock(&graph->lock) == 0;
    }
    return pthread_mutex_trylock(&graph->lock) == 0;
}

static PyObject *graph_resume(GraphObject *self, PyObject *arguments) {
    Graph *graph = &self->graph;
    long long patience_ns = 0;
    long long awake_ns = 0;
    if (!PyArg_ParseTuple(arguments, "LL", &patience_ns, &awake_ns)) {
        return NULL;
    }
    bool may_wait = patience_ns != 0;
    if (may_wait) {
        leave_thread(self);
    }
    PyThreadState *thread = PyEval_SaveThread();
    Result result = PENDING;
    if (take_lock(graph, may_wait)) {
        graph->pacing.awake_ns = awake_ns;
        result = graph_advance(graph, patience_ns);
        pthread_mutex_unlock(&graph->lock);
    }
    PyEval_RestoreThread(thread);
    return PyLong_FromLong(result);
}

PyObject *end_graph_thread(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(unused)) {
    PyThreadState *thread = PyEval_SaveThread();
    end_thread();
    PyEval_RestoreThread(thread);
    Py_RETURN_NONE;
}

/* --- reports --- */

static PyObject *graph_position(GraphObject *self, PyObject *Py_UNUSED(unused)) {
    /* Relaxed: it only describes a wait. */
    return PyLong_FromLong(atomic_load_explicit(&self->graph.position, memory_order_relaxed));
}

static PyObject *graph_failure(GraphObject *self, PyObject *Py_UNUSED(unused)) {
    const Graph *graph = &self->graph;
    const Message *message = &graph->messages[graph->result == WRONG_LENGTH ? graph->failure : 0];
    return Py_BuildValue("iii", graph->failure, message->arrived, message->nbytes);
}

static PyObject *graph_abandon(GraphObject *self, PyObject *Py_UNUSED(unused)) {
    Graph *graph = &self->graph;
    leave_thread(self);
    if (pthread_mutex_trylock(&graph->lock)) { /* another thread of the program waits for the run */
        return PyList_New(0);
    }
    graph->result = REFUSED;
    PyObject *handles = abandon_messages(&graph->mpi, graph->messages, graph->length);
    pthread_mutex_unlock(&graph->lock);
    return handles;
}

/* --- set-up --- */

static Field driver_fields[] = {
    FIELD(Driver, cuLaunchKernel),
    FIELD(Driver, cuMemcpyAsync),
    FIELD(Driver, cuEventRecord),
    FIELD(Driver, cuEventQuery),
    FIELD(Driver, cuStreamWaitEvent),
    FIELD(Driver, cuCtxGetCurrent),
    FIELD(Driver, cuCtxSetCurrent),
    FIELD(Driver, cuThreadExchangeStreamCaptureMode),
    NO_MORE_FIELDS,
};

static Field graph_fields[] = {
    FIELD(Graph, context),         FIELD(Graph, threads),
    FIELD(Graph, itemsize),        FIELD(Graph, lane_count),
    FIELD(Graph, thread_awake_ns), FIELD_AS("shares_core", Graph, pacing.shares_core),
    FIELD(Graph, track),           NO_MORE_FIELDS,
};

static Field node_fields[] = {
    FIELD(Node, kind),    FIELD(Node, lane),        FIELD(Node, dependencies),
    FIELD(Node, follows), FIELD(Node, on_start),    FIELD(Node, on_done),
    FIELD(Node, places),  FIELD(Node, place_count), FIELD(Node, count),
    FIELD(Node, first),   FIELD(Node, peer),        FIELD(Node, tag),
    FIELD(Node, stream),  FIELD(Node, event),       FIELD(Node, kernel),
    FIELD(Node, blocks),  FIELD(Node, arguments),   FIELD(Node, count_argument),
    FIELD(Node, note),    FIELD(Node, announced),   FIELD(Node, witnessed),
    NO_MORE_FIELDS,
};

static Ok read_nodes(Graph *graph, PyObject *nodes) {
    int length = graph->length = (int)PyList_GET_SIZE(nodes);
    Ok ok = reallocate((void *)&graph->nodes, length, sizeof(Node)) &&
            reallocate((void *)&graph->states, length, sizeof(NodeState)) &&
            reallocate((void *)&graph->messages, length, sizeof(Message)) &&
            reallocate((void *)&graph->ready, length / 64 + 1, sizeof(uint64_t)) &&
            reallocate((void *)&graph->lanes, graph->lane_count, sizeof(Lane));
    for (int i = 0; ok && i < length; i++) {
        ok = read_fields(PyList_GET_ITEM(nodes, i), node_fields, &graph->nodes[i]);
    }
    return ok;
}

static PyObject *graph_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
    GraphObject *self = (GraphObject *)type->tp_alloc(type, 0);
    if (!self) {
        return NULL;
    }
    Graph *graph = &self->graph;
    pthread_mutex_init(&graph->lock, NULL);
    PyObject *mpi = NULL;
    PyObject *driver = NULL;
    PyObject *settings = NULL;
    PyObject *nodes = NULL;
    if (!PyArg_ParseTuple(arguments, "OOOO!", &mpi, &driver, &settings, &PyList_Type, &nodes) ||
        !read_fields(mpi, mpi_fields, &graph->mpi) || !read_fields(driver, driver_fields, &graph->driver) ||
        !read_fields(settings, graph_fields, graph) || !read_nodes(graph, nodes)) {
        Py_CLEAR(self);
    }
    return (PyObject *)self;
}

static void graph_dealloc(GraphObject *self) {
    leave_thread(self);
    PyMem_Free(self->graph.nodes);
    PyMem_Free(self->graph.states);
    PyMem_Free(self->graph.messages);
    PyMem_Free(self->graph.ready);
    PyMem_Free(self->graph.lanes);
    Py_TYPE(self)->tp_free(self);
}

#define METHOD(name, convention) {#name, (PyCFunction)(void (*)(void))graph_##name, convention, NULL}

static PyMethodDef graph_methods[] = {
    METHOD(begin, METH_VARARGS),   METHOD(resume, METH_VARARGS), METHOD(hand_over, METH_O),
    METHOD(position, METH_NOARGS), METHOD(failure, METH_NOARGS), METHOD(abandon, METH_NOARGS),
    {NULL, NULL, 0, NULL},
};

PyTypeObject GraphType = {
    .ob_base = {PyObject_HEAD_INIT(NULL) 0},
    .tp_name = "hpcdist.kernels._engine.Graph",
    .tp_basicsize = sizeof(GraphObject),
    .tp_new = graph_new,
    .tp_dealloc = (destructor)graph_dealloc,
    .tp_methods = graph_methods,
};

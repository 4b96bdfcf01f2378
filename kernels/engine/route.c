/* The type `Route`: a collective method of the drop-in, which runs on the engine or calls mpi4py's own method.
 *
 * Python has made every decision beforehand; see `hpcdist.dropin.router`. No Python frame runs from the first
 * communication of a call to its end, so signal handlers wait for the call as they do in mpi4py. */
#include "buffers.h"

enum { SENDBUF, RECVBUF, OPERATOR, ROOT_RANK, RECVCOUNTS, PARAMETERS };

/* The paths of a call, in the order of `hpcdist.dropin.report.PATHS`; and a case that only Python can handle. */
enum { SERVED, FASTER, BUFFERS, NOT_COVERED, TO_PYTHON, FAILED };

/* The fields of a `RouterState`. */
enum { STATE_RANK, STATE_SIZE, STATE_SERVED, STATE_OTHERWISE, STATE_HOOKS };

/* The fields of `EngineHooks`. */
enum { HOOK_ENGINE, HOOK_EXECUTOR, HOOK_DRIVE_MPI, HOOK_BARE_CHECK };

enum { WIDTHS = 5 }; /* of elements: 1, 2, 4, 8 and 16 bytes */

typedef struct {
    PyObject ob_base;
    vectorcallfunc vectorcall;
    PyObject *attributes; /* its __dict__ */
    PyObject *arguments;  /* of the constructor; it owns the objects below */
    PyObject *function;   /* the same method in Python */
    PyObject *library;    /* mpi4py's method */
    PyObject *record;     /* None, or a function of (path, bytes, nanoseconds) */
    PyObject *states;     /* a `CommCache` */
    Constants operators;  /* (name, bit) by handle */
    PyTypeObject *comm_class;
    PyObject *sum; /* MPI.SUM */
    Vocabulary vocabulary;
    PyObject *names; /* of the parameters after `self` */
    const char *slots;
    int number;           /* of the method */
    PyObject *collective; /* hpcdist's name for it, or None if only Python can run it */
    PyObject *algorithm;
    PyObject *no_op;   /* the operator's name for a method that does not reduce */
    int has_blocks[2]; /* whether each buffer has one block per rank */
    int root_only;     /* the buffer that only the root passes, or -1 */
    bool reduces;
    bool has_counts;
} RouteObject;

/* One call of a method. */
typedef struct {
    PyObject *values[PARAMETERS];
    PyObject *state;
    int size;
    bool is_root;
    bool is_given[2]; /* whether each buffer is significant on this rank, and not MPI.IN_PLACE */
    int first;        /* the buffer whose size routes the call */
    int blocks[2];
    Buffer buffers[2];
    PyObject *op;
} Request;

static inline long number_in(PyObject *tuple, int field) { return PyLong_AsLong(PyTuple_GET_ITEM(tuple, field)); }

/* Sort the arguments after `self` into `values`. Return false for any call that is not plainly valid. */
static bool assign(const RouteObject *self, PyObject *const *given, Py_ssize_t count, PyObject *keywords,
                   PyObject **values) {
    if (count > PyTuple_GET_SIZE(self->names)) {
        return false;
    }
    for (Py_ssize_t i = 0; i < count + (keywords ? PyTuple_GET_SIZE(keywords) : 0); i++) {
        Py_ssize_t parameter = i < count ? i : index_in(self->names, PyTuple_GET_ITEM(keywords, i - count));
        if (i >= count && parameter < count) {
            return false;
        }
        values[(int)self->slots[parameter]] = given[i];
    }
    return values[SENDBUF] && (values[RECVBUF] || self->slots[1] != RECVBUF);
}

/* Find this rank's role, and which buffers count. */
static bool read_role(const RouteObject *self, Request *request) {
    PyObject *const *values = request->values;
    request->size = (int)number_in(request->state, STATE_SIZE);
    long root = !values[ROOT_RANK] ? 0 : PyLong_CheckExact(values[ROOT_RANK]) ? PyLong_AsLong(values[ROOT_RANK]) : -1;
    request->is_root = root == number_in(request->state, STATE_RANK);
    for (int i = SENDBUF; i <= RECVBUF; i++) {
        bool is_in_place = !values[i] || values[i] == Py_None || values[i] == self->vocabulary.in_place;
        request->is_given[i] = !is_in_place && (i != self->root_only || request->is_root);
        request->blocks[i] = self->has_blocks[i] ? request->size : 1;
    }
    if (self->reduces && !request->is_given[SENDBUF]) {
        request->blocks[RECVBUF] = request->blocks[SENDBUF];
    }
    request->first = request->is_given[SENDBUF] ? SENDBUF : RECVBUF;
    return root >= 0 && root < request->size && request->is_given[request->first];
}

/* Return the size classes that are served for elements of any width from `narrowest` to `widest` bytes. */
static inline uint64_t served_sizes(const RouteObject *self, PyObject *state, Py_ssize_t narrowest, Py_ssize_t widest) {
    uint64_t masks[WIDTHS];
    memcpy(masks, PyBytes_AS_STRING(PyTuple_GET_ITEM(state, STATE_SERVED)) + self->number * sizeof masks, sizeof masks);
    uint64_t mask = 0;
    for (int width = 0; width < WIDTHS; width++) {
        mask |= (1 << width) >= narrowest && (1 << width) <= widest ? masks[width] : 0;
    }
    return mask;
}

static inline bool serves(const RouteObject *self, const Request *request, Py_ssize_t narrowest, Py_ssize_t widest) {
    unsigned long long nbytes = (unsigned long long)request->buffers[request->first].nbytes;
    int size_class = nbytes < 2 ? (int)nbytes : 65 - __builtin_clzll(nbytes - 1);
    return size_class < 64 && served_sizes(self, request->state, narrowest, widest) >> size_class & 1;
}

/* Return the path of a call from what all ranks know: the method, the operator, its datatype, and the size. */
static int decide(RouteObject *self, Request *request) {
    Buffer *buffer = &request->buffers[request->first];
    if (!measure_buffer(&self->vocabulary, request->values[request->first], request->blocks[request->first], buffer)) {
        return TO_PYTHON;
    }
    if (!serves(self, request, 1, self->reduces ? 1 << WIDTHS : 1)) {
        return (int)number_in(request->state, STATE_OTHERWISE);
    }
    request->op = self->no_op;
    if (!self->reduces) {
        return SERVED;
    }
    PyObject *op = request->values[OPERATOR] ? request->values[OPERATOR] : self->sum;
    if (!PyObject_TypeCheck(op, Py_TYPE(self->sum))) {
        return TO_PYTHON;
    }
    PyObject *operator = constant_for(&self->vocabulary.handles, &self->operators, op);
    PyObject *counts = request->values[RECVCOUNTS];
    if (!operator || (self->has_counts && (!counts || counts == Py_None))) {
        return NOT_COVERED;
    }
    if (!buffer->has_type && !open_buffer(&self->vocabulary, buffer)) {
        return TO_PYTHON;
    }
    if (!buffer->type || !(number_in(buffer->type, TYPE_OPERATORS) & number_in(operator, 1))) {
        return NOT_COVERED;
    }
    request->op = PyTuple_GET_ITEM(operator, 0);
    return serves(self, request, buffer->size, buffer->size) ? SERVED : FASTER;
}

/* Open the buffers. Return SERVED if the engine can use them, and BUFFERS if it certainly cannot. */
static int open_buffers(RouteObject *self, Request *request) {
    const Buffer *first = &request->buffers[request->first];
    int path = SERVED;
    for (int i = SENDBUF; i <= RECVBUF; i++) {
        Buffer *buffer = &request->buffers[i];
        if (!request->is_given[i]) {
            continue;
        }
        if (i != request->first && !measure_buffer(&self->vocabulary, request->values[i], request->blocks[i], buffer)) {
            return TO_PYTHON;
        }
        if (buffer->has_type && !buffer->type) {
            path = BUFFERS;
            continue;
        }
        if (!open_buffer(&self->vocabulary, buffer) || buffer->nbytes != first->nbytes ||
            buffer->nbytes % buffer->size || (self->reduces && buffer->type != first->type)) {
            return TO_PYTHON;
        }
        Py_ssize_t available = buffer->view.len / buffer->size - buffer->displacement;
        if (buffer->nbytes / buffer->size > available / request->blocks[i]) {
            return TO_PYTHON;
        }
        path = buffer->is_on_device ? BUFFERS : path;
    }
    return path;
}

static inline char *start_of(const Buffer *buffer) {
    return (char *)buffer->view.buf + buffer->displacement * buffer->size;
}

/* Return a new array of `blocks` blocks of a buffer, from the block `first`. */
static PyObject *array_of(const RouteObject *self, const Buffer *buffer, int first, int blocks) {
    int code = self->reduces ? (int)number_in(buffer->type, TYPE_CODE) : 'B';
    Py_ssize_t count = buffer->nbytes * blocks / (self->reduces ? buffer->size : 1);
    return array_at(start_of(buffer) + first * buffer->nbytes, count, code, !buffer->view.readonly);
}

/* Return the argument `buffer` of `enter` for an in-place call that needs `out` too. */
static PyObject *in_place_input(const RouteObject *self, const Request *request) {
    const Buffer *both = &request->buffers[RECVBUF];
    if (!self->has_blocks[SENDBUF]) {
        return array_of(self, both, (int)number_in(request->state, STATE_RANK), 1);
    }
    PyObject *whole = array_of(self, both, 0, request->size);
    PyObject *copy = whole ? PyObject_CallMethod(whole, "copy", NULL) : NULL;
    Py_XDECREF(whole);
    return copy;
}

/* Set the arguments `buffer` and `out` of `enter` to new references, or to NULL with an exception. */
static void make_arrays(const RouteObject *self, const Request *request, PyObject **arguments) {
    const Buffer *source = &request->buffers[SENDBUF];
    const Buffer *target = &request->buffers[RECVBUF];
    bool has_source = request->is_given[SENDBUF];
    bool has_target = request->is_given[RECVBUF];
    if (self->reduces && !self->has_blocks[SENDBUF] && !has_source) {
        arguments[BUFFER] = array_of(self, target, 0, 1);
        arguments[OUT] = Py_NewRef(Py_None);
        return;
    }
    arguments[BUFFER] = has_source                   ? array_of(self, source, 0, request->blocks[SENDBUF])
                        : self->root_only == SENDBUF ? Py_NewRef(Py_None)
                                                     : in_place_input(self, request);
    int blocks = self->has_blocks[RECVBUF] ? request->size : 1;
    arguments[OUT] = has_target && arguments[BUFFER] ? array_of(self, target, 0, blocks) : Py_NewRef(Py_None);
}

/* Continue a run until it ends, as `Executor.finish` does, and return its result or REFUSED with an exception. */
static int await_end(PyObject *hooks, int code) {
    PyObject *engine = PyTuple_GET_ITEM(hooks, HOOK_ENGINE);
    PyObject *executor = PyTuple_GET_ITEM(hooks, HOOK_EXECUTOR);
    while (code == PENDING) {
        PyObject *position = PyObject_CallMethod(engine, "position", NULL);
        bool is_noted = position && PyObject_SetAttrString(executor, "last_position", position) == 0;
        PyObject *probed = is_noted ? PyObject_CallNoArgs(PyTuple_GET_ITEM(hooks, HOOK_DRIVE_MPI)) : NULL;
        PyObject *result = probed ? PyObject_CallMethod(engine, "resume", "O", Py_True) : NULL;
        code = result ? (int)PyLong_AsLong(result) : REFUSED;
        Py_XDECREF(position);
        Py_XDECREF(probed);
        Py_XDECREF(result);
        if (code == DONE || code == DIFFERENT) {
            code = PyObject_SetAttrString(executor, "last_position", Py_None) == 0 ? code : REFUSED;
        }
    }
    return code;
}

/* Run a call on the engine, or make its check fail on all ranks if this rank's buffers rule the engine out. */
static int run(RouteObject *self, Request *request) {
    PyObject *hooks = PyTuple_GET_ITEM(request->state, STATE_HOOKS);
    int path = hooks == Py_None || self->collective == Py_None ? TO_PYTHON : open_buffers(self, request);
    if (path == TO_PYTHON) {
        return TO_PYTHON;
    }
    EngineObject *engine = (EngineObject *)PyTuple_GET_ITEM(hooks, HOOK_ENGINE);
    int code = REFUSED;
    if (path == BUFFERS && !engine->is_running) {
        code = run_call(engine, (ProgramObject *)PyTuple_GET_ITEM(hooks, HOOK_BARE_CHECK), &(Call){.key = MISMATCH});
    } else if (path == SERVED) {
        PyObject *root = request->values[ROOT_RANK] ? Py_NewRef(request->values[ROOT_RANK]) : PyLong_FromLong(0);
        PyObject *arguments[ARGUMENTS] = {self->collective, NULL, NULL, request->op, self->algorithm, root};
        Part part;
        make_arrays(self, request, arguments);
        code = arguments[BUFFER] && arguments[OUT] ? enter(engine, arguments, &part) : REFUSED;
        Py_XDECREF(arguments[BUFFER]);
        Py_XDECREF(arguments[OUT]);
        Py_XDECREF(root);
    }
    if (code == REFUSED) {
        return TO_PYTHON;
    }
    code = await_end(hooks, code);
    if (code == DONE || code == DIFFERENT) {
        return code == DONE ? SERVED : BUFFERS;
    }
    for (int i = SENDBUF; i <= RECVBUF; i++) { /* MPI or other ranks may still access the memory, so keep it */
        request->buffers[i] = (Buffer){0};
    }
    if (!PyErr_Occurred()) {
        Py_XDECREF(PyObject_CallMethod(PyTuple_GET_ITEM(hooks, HOOK_EXECUTOR), "finish", "iO", code, Py_None));
    }
    return FAILED;
}

/* What remains known of a call's buffers once they are closed. */
typedef struct {
    Py_ssize_t nbytes; /* of the buffer that routes the call */
    bool has_tensor;   /* whether one lacks the buffer protocol, so that exporting it may run Python code */
} Summary;

/* Return the path that a call takes or has taken. */
static int route(RouteObject *self, PyObject *const *given, Py_ssize_t count, PyObject *keywords, Summary *summary) {
    bool has_comm = count > 0 && PyObject_TypeCheck(given[0], self->comm_class);
    PyObject *state = has_comm ? by_communicator(&self->vocabulary.handles, self->states, given[0]) : NULL;
    if (state && self->record == Py_None && !served_sizes(self, state, 1, 1 << WIDTHS)) {
        return FASTER; /* whatever the arguments are */
    }
    Request request = {0};
    if (!state || !assign(self, given + 1, count - 1, keywords, request.values)) {
        return TO_PYTHON;
    }
    request.state = Py_NewRef(state);
    int path = read_role(self, &request) ? decide(self, &request) : TO_PYTHON;
    path = path == SERVED ? run(self, &request) : path;
    summary->nbytes = request.buffers[request.first].nbytes * request.blocks[request.first];
    for (int i = SENDBUF; i <= RECVBUF; i++) {
        Buffer *buffer = &request.buffers[i];
        summary->has_tensor |= path == BUFFERS && buffer->owner && !PyObject_CheckBuffer(buffer->owner);
        close_buffer(buffer);
    }
    Py_XDECREF(request.state);
    return path;
}

/* Return whether an exception only says that this code could not read the arguments. Another one may come from a
 * signal handler, which can run while a tensor is exported. */
static bool is_about_arguments(void) {
    PyObject *kinds[] = {PyExc_ArithmeticError, PyExc_AttributeError, PyExc_BufferError, PyExc_KeyError,
                         PyExc_TypeError,       PyExc_ValueError,     PyExc_RuntimeError};
    for (size_t i = 0; i < sizeof kinds / sizeof kinds[0]; i++) {
        if (PyErr_ExceptionMatches(kinds[i])) {
            return true;
        }
    }
    return false;
}

/* Call the library after a failed check, which the other ranks do too. The handler of a signal that arrived during the
 * check would run in the export of a tensor and cancel the call. So run it first, and raise its exception later. */
static PyObject *call_despite_signals(PyObject *library, PyObject *const *given, size_t flags, PyObject *keywords) {
    PyObject *type = NULL;
    PyObject *value = NULL;
    PyObject *traceback = NULL;
    while (PyErr_CheckSignals() != 0) {
        if (type) {
            PyErr_Clear(); /* only one exception can be raised */
        } else {
            PyErr_Fetch(&type, &value, &traceback);
        }
    }
    PyObject *result = PyObject_Vectorcall(library, given, flags, keywords);
    if (type) {
        Py_CLEAR(result);
        PyErr_Restore(type, value, traceback);
    }
    return result;
}

static PyObject *route_call(PyObject *object, PyObject *const *given, size_t flags, PyObject *keywords) {
    RouteObject *self = (RouteObject *)object;
    int64_t began = self->record == Py_None ? 0 : now_ns();
    Summary summary = {0};
    int path = route(self, given, PyVectorcall_NARGS(flags), keywords, &summary);
    if (path == FAILED || (PyErr_Occurred() && !is_about_arguments())) {
        return NULL;
    }
    if (path == TO_PYTHON) {
        PyErr_Clear();
        return PyObject_Vectorcall(self->function, given, flags, keywords);
    }
    PyObject *result = path == SERVED       ? Py_NewRef(Py_None)
                       : summary.has_tensor ? call_despite_signals(self->library, given, flags, keywords)
                                            : PyObject_Vectorcall(self->library, given, flags, keywords);
    if (result && self->record != Py_None) {
        Py_SETREF(result,
                  PyObject_CallFunction(self->record, "inL", path, summary.nbytes, (long long)(now_ns() - began)));
    }
    return result;
}

static PyObject *route_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
    RouteObject *self = (RouteObject *)type->tp_alloc(type, 0);
    if (!self) {
        return NULL;
    }
    Vocabulary *words = &self->vocabulary;
    Py_ssize_t slot_count = 0;
    if (!PyArg_ParseTuple(arguments, "OOO(O!O!O!O!O!OOnn)(iOOOO!y#ppi)", &self->function, &self->library, &self->record,
                          &PyDict_Type, &self->states, &PyDict_Type, &self->operators.dict, &PyDict_Type,
                          &words->datatypes.dict, &PyType_Type, &self->comm_class, &PyType_Type, &words->datatype_class,
                          &self->sum, &words->in_place, &words->handles.offset, &words->handles.size, &self->number,
                          &self->collective, &self->algorithm, &self->no_op, &PyTuple_Type, &self->names, &self->slots,
                          &slot_count, &self->has_blocks[SENDBUF], &self->has_blocks[RECVBUF], &self->root_only)) {
        Py_DECREF(self);
        return NULL;
    }
    self->reduces = memchr(self->slots, OPERATOR, (size_t)slot_count);
    self->has_counts = memchr(self->slots, RECVCOUNTS, (size_t)slot_count);
    self->arguments = Py_NewRef(arguments);
    self->vectorcall = route_call;
    return (PyObject *)self;
}

static void route_dealloc(RouteObject *self) {
    Py_XDECREF(self->attributes);
    Py_XDECREF(self->arguments);
    Py_TYPE(self)->tp_free(self);
}

PyTypeObject RouteType = {
    .ob_base = {PyObject_HEAD_INIT(NULL) 0},
    .tp_name = "hpcdist.kernels._engine.Route",
    .tp_basicsize = sizeof(RouteObject),
    .tp_flags = Py_TPFLAGS_HAVE_VECTORCALL | Py_TPFLAGS_METHOD_DESCRIPTOR,
    .tp_new = route_new,
    .tp_dealloc = (destructor)route_dealloc,
    .tp_call = PyVectorcall_Call,
    .tp_vectorcall_offset = offsetof(RouteObject, vectorcall),
    .tp_dictoffset = offsetof(RouteObject, attributes),
    .tp_descr_get = bind_method,
    .tp_methods = function_methods,
    .tp_getset = function_properties,
};

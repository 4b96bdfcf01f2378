/* The type `Route`: a collective method of the drop-in, which runs on the engine or calls mpi4py's own method.
 *
 * Python has made every decision beforehand; see `hpcdist.dropin.router`. No Python frame runs from the first
 * communication of a call to its end, so signal handlers wait for the call as they do in mpi4py. */
#include "module.h"

#include "buffers.h"
#include "engine_object.h"

typedef enum { SENDBUF, RECVBUF, OPERATOR, ROOT_RANK, RECVCOUNTS, PARAMETERS } Parameter;

typedef enum {
    /* The paths of a call, in the order of `hpcdist.dropin.report.PATHS`. */
    SERVED,
    FASTER,
    BUFFERS,
    NOT_COVERED,
    TO_PYTHON, /* only Python can handle the case */
    RAISED,    /* an exception is set; as for `Ok`, with no other path */
} Path;

/* The named tuples that every call reads by index. A new `Route` checks their fields. */
enum { STATE_RANK, STATE_SIZE, STATE_SERVED, STATE_OTHERWISE, STATE_HOOKS };
#define STATE_FIELDS "rank size served otherwise hooks"
enum { HOOK_ENGINE, HOOK_FINISH, HOOK_BARE_CHECK };
#define HOOK_FIELDS "engine finish bare_check"
enum { OPERATOR_NAME, OPERATOR_BIT };
#define OPERATOR_FIELDS "name bit"

enum { WIDTHS = 5 }; /* of elements: 1, 2, 4, 8 and 16 bytes */

typedef struct {
    PyObject ob_base;
    vectorcallfunc vectorcall;
    PyObject *attributes; /* its __dict__ */
    PyObject *source;     /* a `RouteSource`, which owns the objects below and describes them */
    PyObject *function;
    PyObject *library;
    PyObject *record;
    PyDictObject *states;
    Constants operators;
    PyTypeObject *comm_class;
    PyObject *sum;
    Vocabulary vocabulary;
    PyTupleObject *names;
    PyBytesObject *slots;
    int number;
    PyObject *collective;
    PyObject *algorithm;
    PyObject *no_op;
    bool has_blocks[2];
    int root_only;
    bool reduces;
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

/* Return the path after a buffer could not be read. Any exception but those about the arguments comes from a signal
 * handler, which can run while a tensor is exported. */
static Path path_after_failure(void) {
    PyObject *kinds[] = {PyExc_ArithmeticError, PyExc_AttributeError, PyExc_BufferError, PyExc_KeyError,
                         PyExc_TypeError,       PyExc_ValueError,     PyExc_RuntimeError};
    for (size_t i = 0; i < sizeof kinds / sizeof kinds[0]; i++) {
        if (PyErr_ExceptionMatches(kinds[i])) {
            PyErr_Clear();
            return TO_PYTHON;
        }
    }
    return RAISED;
}

/* Sort the arguments after `self` into `values`. Return false for any call that is not plainly valid. */
static bool is_assigned(const RouteObject *self, PyObject *const *given, Py_ssize_t count, PyObject *keywords,
                        PyObject **values) {
    if (count > Py_SIZE(self->names)) {
        return false;
    }
    for (Py_ssize_t i = 0; i < count + (keywords ? PyTuple_GET_SIZE(keywords) : 0); i++) {
        Py_ssize_t parameter = i < count ? i : index_in(self->names, PyTuple_GET_ITEM(keywords, i - count));
        if (i >= count && parameter < count) {
            return false;
        }
        values[(int)self->slots->ob_sval[parameter]] = given[i];
    }
    return values[SENDBUF] && (values[RECVBUF] || self->slots->ob_sval[1] != RECVBUF);
}

/* Find this rank's role and which buffers count, and return whether the call has a valid one. */
static bool has_role(const RouteObject *self, Request *request) {
    PyObject *const *values = request->values;
    request->size = (int)number_in(request->state, STATE_SIZE);
    int is_huge = 0;
    long root = !values[ROOT_RANK]                     ? 0
                : PyLong_CheckExact(values[ROOT_RANK]) ? PyLong_AsLongAndOverflow(values[ROOT_RANK], &is_huge)
                                                       : -1;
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
static Path decide(RouteObject *self, Request *request) {
    Buffer *buffer = &request->buffers[request->first];
    if (!measure_buffer(&self->vocabulary, request->values[request->first], request->blocks[request->first], buffer)) {
        return path_after_failure();
    }
    if (!serves(self, request, 1, self->reduces ? 1 << WIDTHS : 1)) {
        return (Path)number_in(request->state, STATE_OTHERWISE);
    }
    request->op = self->no_op;
    if (!self->reduces) {
        return SERVED;
    }
    PyObject *op = request->values[OPERATOR] ? request->values[OPERATOR] : self->sum;
    if (!PyObject_TypeCheck(op, Py_TYPE(self->sum))) {
        return TO_PYTHON;
    }
    PyObject *operator = find_constant(&self->vocabulary.handles, &self->operators, op);
    if (!operator) {
        return NOT_COVERED;
    }
    if (!buffer->has_type && !open_buffer(&self->vocabulary, buffer)) {
        return path_after_failure();
    }
    if (!buffer->type || !(number_in(buffer->type, TYPE_OPERATORS) & number_in(operator, OPERATOR_BIT))) {
        return NOT_COVERED;
    }
    request->op = PyTuple_GET_ITEM(operator, OPERATOR_NAME);
    return serves(self, request, buffer->size, buffer->size) ? SERVED : FASTER;
}

/* Open the buffers. Return SERVED if the engine can use them, and BUFFERS if it certainly cannot. */
static Path open_buffers(RouteObject *self, Request *request) {
    const Buffer *first = &request->buffers[request->first];
    Path path = SERVED;
    for (int i = SENDBUF; i <= RECVBUF; i++) {
        Buffer *buffer = &request->buffers[i];
        if (!request->is_given[i]) {
            continue;
        }
        if (i != request->first && !measure_buffer(&self->vocabulary, request->values[i], request->blocks[i], buffer)) {
            return path_after_failure();
        }
        if (buffer->has_type && !buffer->type) {
            path = BUFFERS;
            continue;
        }
        if (!open_buffer(&self->vocabulary, buffer)) {
            return path_after_failure();
        }
        if (buffer->nbytes != first->nbytes || buffer->nbytes % buffer->size ||
            (self->reduces && buffer->type != first->type)) {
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

/* Set the arguments `buffer` and `out` of `enter` to new references, which the caller must release in any case. */
static Ok make_arrays(const RouteObject *self, const Request *request, PyObject **arguments) {
    const Buffer *source = &request->buffers[SENDBUF];
    const Buffer *target = &request->buffers[RECVBUF];
    bool has_source = request->is_given[SENDBUF];
    bool has_target = request->is_given[RECVBUF];
    if (self->reduces && !self->has_blocks[SENDBUF] && !has_source) {
        arguments[BUFFER] = array_of(self, target, 0, 1);
        arguments[OUT] = Py_NewRef(Py_None);
        return arguments[BUFFER];
    }
    arguments[BUFFER] = has_source                   ? array_of(self, source, 0, request->blocks[SENDBUF])
                        : self->root_only == SENDBUF ? Py_NewRef(Py_None)
                                                     : in_place_input(self, request);
    int blocks = self->has_blocks[RECVBUF] ? request->size : 1;
    arguments[OUT] = has_target && arguments[BUFFER] ? array_of(self, target, 0, blocks) : Py_NewRef(Py_None);
    return arguments[BUFFER] && arguments[OUT];
}

/* Run a call on the engine, or make its check fail on all ranks if this rank's buffers rule the engine out. The engine
 * of the drop-in has unlimited patience, so the run ends without the GIL. */
static Path run(RouteObject *self, Request *request) {
    PyObject *hooks = PyTuple_GET_ITEM(request->state, STATE_HOOKS);
    Path path = hooks == Py_None || self->collective == Py_None ? TO_PYTHON : open_buffers(self, request);
    if (path != SERVED && path != BUFFERS) {
        return path;
    }
    EngineObject *engine = (EngineObject *)PyTuple_GET_ITEM(hooks, HOOK_ENGINE);
    Result result = REFUSED;
    if (path == BUFFERS) {
        ProgramObject *check = (ProgramObject *)PyTuple_GET_ITEM(hooks, HOOK_BARE_CHECK);
        result = run_call(&engine->runner, check, &(Call){.key = MISMATCH});
    } else {
        PyObject *root = request->values[ROOT_RANK] ? Py_NewRef(request->values[ROOT_RANK]) : PyLong_FromLong(0);
        PyObject *arguments[ARGUMENTS] = {self->collective, NULL, NULL, request->op, self->algorithm, root};
        Part part;
        Ok ok = make_arrays(self, request, arguments);
        result = ok ? enter(&engine->entries, &engine->runner, arguments, NULL, &part) : REFUSED;
        Py_XDECREF(arguments[BUFFER]);
        Py_XDECREF(arguments[OUT]);
        Py_XDECREF(root);
        if (!ok) {
            return path_after_failure();
        }
    }
    if (result == DONE || result == DIFFERENT || result == REFUSED) {
        return result == DONE ? SERVED : result == DIFFERENT ? BUFFERS : TO_PYTHON;
    }
    PyObject *is_same = PyObject_CallFunction(PyTuple_GET_ITEM(hooks, HOOK_FINISH), "iO", result, Py_None);
    path = !is_same ? RAISED : is_same == Py_True ? SERVED : BUFFERS;
    Py_XDECREF(is_same);
    for (int i = SENDBUF; path == RAISED && i <= RECVBUF; i++) { /* MPI or other ranks may still access the memory */
        request->buffers[i] = (Buffer){0};
    }
    return path;
}

/* What remains known of a call's buffers once they are closed. */
typedef struct {
    Py_ssize_t nbytes; /* of the buffer that routes the call */
    bool has_tensor;   /* whether one lacks the buffer protocol, so that exporting it may run Python code */
} Summary;

/* Return the path that a call takes or has taken. */
static Path route(RouteObject *self, PyObject *const *given, Py_ssize_t count, PyObject *keywords, Summary *summary) {
    bool has_comm = count > 0 && PyObject_TypeCheck(given[0], self->comm_class);
    PyObject *state = has_comm ? find_by_communicator(&self->vocabulary.handles, self->states, given[0]) : NULL;
    if (state && self->record == Py_None && !served_sizes(self, state, 1, 1 << WIDTHS)) {
        return FASTER; /* whatever the arguments are */
    }
    Request request = {0};
    if (!state || !is_assigned(self, given + 1, count - 1, keywords, request.values)) {
        return TO_PYTHON;
    }
    request.state = Py_NewRef(state);
    Path path = has_role(self, &request) ? decide(self, &request) : TO_PYTHON;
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
    Path path = route(self, given, PyVectorcall_NARGS(flags), keywords, &summary);
    if (path == RAISED) {
        return NULL;
    }
    if (path == TO_PYTHON) {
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

static Field route_fields[] = {
    FIELD(RouteObject, function),
    FIELD(RouteObject, library),
    FIELD(RouteObject, record),
    FIELD(RouteObject, states),
    FIELD_AS("operators", RouteObject, operators.dict),
    FIELD_AS("datatypes", RouteObject, vocabulary.datatypes.dict),
    FIELD(RouteObject, comm_class),
    FIELD_AS("datatype_class", RouteObject, vocabulary.datatype_class),
    FIELD(RouteObject, sum),
    FIELD_AS("in_place", RouteObject, vocabulary.in_place),
    FIELD_AS("handle_offset", RouteObject, vocabulary.handles.offset),
    FIELD_AS("handle_size", RouteObject, vocabulary.handles.size),
    FIELD(RouteObject, number),
    FIELD(RouteObject, collective),
    FIELD(RouteObject, algorithm),
    FIELD(RouteObject, no_op),
    FIELD(RouteObject, names),
    FIELD(RouteObject, slots),
    FIELD_AS("sends_blocks", RouteObject, has_blocks[SENDBUF]),
    FIELD_AS("receives_blocks", RouteObject, has_blocks[RECVBUF]),
    FIELD(RouteObject, root_only),
    NO_MORE_FIELDS,
};

/* The classes of the named tuples that are read by index. */
typedef struct {
    PyTypeObject *state_class;
    PyTypeObject *hooks_class;
    PyTypeObject *operator_class;
    PyTypeObject *plain_type_class;
} Classes;

static Ok require_known_classes(PyObject *source) {
    static Field fields[] = {FIELD(Classes, state_class), FIELD(Classes, hooks_class), FIELD(Classes, operator_class),
                             FIELD(Classes, plain_type_class), NO_MORE_FIELDS};
    Classes classes;
    return read_fields(source, fields, &classes) && require_fields(classes.state_class, STATE_FIELDS) &&
           require_fields(classes.hooks_class, HOOK_FIELDS) &&
           require_fields(classes.operator_class, OPERATOR_FIELDS) &&
           require_fields(classes.plain_type_class, TYPE_FIELDS);
}

static PyObject *route_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
    RouteObject *self = (RouteObject *)type->tp_alloc(type, 0);
    PyObject *source = NULL;
    if (!self || !PyArg_UnpackTuple(arguments, "Route", 1, 1, &source) || !read_fields(source, route_fields, self) ||
        !require_known_classes(source)) {
        Py_XDECREF(self);
        return NULL;
    }
    self->reduces = memchr(self->slots->ob_sval, OPERATOR, (size_t)Py_SIZE(self->slots));
    self->source = Py_NewRef(source);
    self->vectorcall = route_call;
    return (PyObject *)self;
}

static void route_dealloc(RouteObject *self) {
    Py_XDECREF(self->attributes);
    Py_XDECREF(self->source);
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

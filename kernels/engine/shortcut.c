/* The type `Shortcut`: a public blocking call that runs without a Python frame if an entry takes its arguments. */
#include "module.h"

#include "engine_object.h"

enum { COMM = ARGUMENTS, UNUSED, SLOTS }; /* follow the arguments of `enter`; an UNUSED parameter must be None */
enum { MOST_COPIED = 1 << 18 };           /* bytes; a refused call has made its copies in vain */

typedef struct {
    PyObject ob_base;
    vectorcallfunc vectorcall;
    PyObject *weak_references;
    PyObject *attributes; /* its __dict__ */
    PyObject *record;     /* a `ShortcutSource`, which owns the objects below and describes them */
    PyObject *function;
    PyObject *complete;
    PyDictObject *engines;
    PyTypeObject *comm_type;
    Handles handles;
    PyTupleObject *names;
    PyBytesObject *slots;
    int positional;
    PyTupleObject *given_defaults;
    PyObject *defaults[SLOTS]; /* NULL if the argument is required */
    Holds returns;
} ShortcutObject;

/* Sort the arguments into `values`. Return false for any call that is not plainly valid. */
static inline bool is_assigned(const ShortcutObject *self, PyObject *const *given, Py_ssize_t count, PyObject *keywords,
                               PyObject **values) {
    memcpy((void *)values, (const void *)self->defaults, sizeof self->defaults);
    if (count > self->positional) {
        return false;
    }
    for (Py_ssize_t i = 0; i < count + (keywords ? PyTuple_GET_SIZE(keywords) : 0); i++) {
        Py_ssize_t parameter = i < count ? i : index_in(self->names, PyTuple_GET_ITEM(keywords, i - count));
        if ((i >= count && parameter < count) || (self->slots->ob_sval[parameter] == UNUSED && given[i] != Py_None)) {
            return false;
        }
        values[(int)self->slots->ob_sval[parameter]] = given[i];
    }
    return values[COMM] && values[BUFFER] && values[OUT] && PyObject_TypeCheck(values[COMM], self->comm_type);
}

/* Return a borrowed reference to the engine of an mpi4py communicator, or NULL. */
static inline PyObject *find_engine(const ShortcutObject *self, PyObject *comm) {
    PyObject *engine = find_by_communicator(&self->handles, self->engines, comm);
    return engine && Py_IS_TYPE(engine, &EngineType) ? engine : NULL;
}

/* Let Python finish a call that `enter` has left with the result `code`. */
__attribute__((noinline)) static Ok complete_call(const ShortcutObject *self, Result code, PyObject *const *values) {
    PyObject *result = PyObject_CallFunction(self->complete, "iOOOOOOO", code, values[COMM], values[COLLECTIVE],
                                             values[BUFFER], values[OUT], values[OP], values[ALGORITHM], values[ROOT]);
    Py_XDECREF(result);
    return result != NULL;
}

/* Return a contiguous copy of a small, writable, strided array, and a new reference to any other object. */
static PyObject *stand_in_for(PyObject *object) {
    PyArrayObject *array = (PyArrayObject *)object;
    bool is_copied = PyArray_CheckExact(object) && !PyArray_IS_C_CONTIGUOUS(array) && PyArray_ISWRITEABLE(array) &&
                     PyArray_NBYTES(array) <= MOST_COPIED;
    return is_copied ? PyArray_NewCopy(array, NPY_CORDER) : Py_NewRef(object);
}

/* Try a refused call again with copies of its strided arrays. If it runs, set `code` to DONE. */
__attribute__((noinline)) static Ok run_on_copies(const ShortcutObject *self, EngineObject *engine,
                                                  PyObject *const *values, Result *code) {
    PyObject *copies[SLOTS];
    memcpy((void *)copies, (const void *)values, sizeof copies);
    copies[BUFFER] = stand_in_for(values[BUFFER]);
    copies[OUT] = copies[BUFFER] ? stand_in_for(values[OUT]) : NULL;
    Part part = {0, 0};
    if (!copies[OUT]) {
        PyErr_Clear(); /* Python reports the lack of memory on all ranks */
    } else if (copies[BUFFER] != values[BUFFER] || copies[OUT] != values[OUT]) {
        *code = enter(&engine->entries, &engine->runner, copies, NULL, &part);
    }
    Ok ok = *code == REFUSED || *code == DONE || complete_call(self, *code, copies);
    int written = values[OUT] == Py_None && self->returns == WHOLE ? BUFFER : OUT;
    if (ok && *code != REFUSED) {
        *code = DONE;
        ok = copies[written] == values[written] ||
             PyArray_CopyInto((PyArrayObject *)values[written], (PyArrayObject *)copies[written]) == 0;
    }
    Py_XDECREF(copies[BUFFER]);
    Py_XDECREF(copies[OUT]);
    return ok;
}

/* Pass a refused all-reduce of a list or dict straight to the engine's function. If it runs, set `code` to DONE. */
__attribute__((noinline)) static Ok run_fused(const EngineObject *engine, PyObject *const *values, Result *code) {
    if (!engine->entries.fused || PyUnicode_CompareWithASCIIString(values[COLLECTIVE], "allreduce") != 0) {
        return true;
    }
    PyObject *fused = Py_NewRef(engine->entries.fused); /* it may clear the entries */
    PyObject *result = PyObject_Vectorcall(fused, &values[BUFFER], ROOT - BUFFER, NULL);
    Py_DECREF(fused);
    Py_XDECREF(result);
    *code = DONE;
    return result != NULL;
}

static PyObject *shortcut_call(PyObject *object, PyObject *const *given, size_t flags, PyObject *keywords) {
    const ShortcutObject *self = (ShortcutObject *)object;
    PyObject *values[SLOTS];
    bool is_valid = is_assigned(self, given, PyVectorcall_NARGS(flags), keywords, values);
    EngineObject *engine = is_valid ? (EngineObject *)Py_XNewRef(find_engine(self, values[COMM])) : NULL;
    Part part = {0, 0};
    Result code = engine ? enter(&engine->entries, &engine->runner, values, NULL, &part) : REFUSED;
    Ok ok = true;
    if (code == REFUSED && engine && (values[OUT] != Py_None || self->returns != PART)) {
        bool is_collection = PyDict_Check(values[BUFFER]) || PyList_Check(values[BUFFER]);
        ok = is_collection ? run_fused(engine, values, &code) : run_on_copies(self, engine, values, &code);
    }
    Py_XDECREF(engine);
    if (ok && code == REFUSED) {
        return PyObject_Vectorcall(self->function, given, flags, keywords);
    }
    if (!ok || (code != DONE && !complete_call(self, code, values))) {
        return NULL;
    }
    if (values[OUT] != Py_None || self->returns == NOTHING) {
        return Py_NewRef(values[OUT]);
    }
    return self->returns == WHOLE ? Py_NewRef(values[BUFFER]) : view_of(values[BUFFER], part);
}

static Field shortcut_fields[] = {
    FIELD(ShortcutObject, function),
    FIELD(ShortcutObject, complete),
    FIELD(ShortcutObject, engines),
    FIELD(ShortcutObject, comm_type),
    FIELD_AS("handle_offset", ShortcutObject, handles.offset),
    FIELD_AS("handle_size", ShortcutObject, handles.size),
    FIELD(ShortcutObject, names),
    FIELD(ShortcutObject, slots),
    FIELD(ShortcutObject, positional),
    FIELD_AS("defaults", ShortcutObject, given_defaults),
    FIELD(ShortcutObject, returns),
    NO_MORE_FIELDS,
};

static PyObject *shortcut_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
    ShortcutObject *self = (ShortcutObject *)type->tp_alloc(type, 0);
    PyObject *record = NULL;
    if (!self || !PyArg_UnpackTuple(arguments, "Shortcut", 1, 1, &record) ||
        !read_fields(record, shortcut_fields, self)) {
        Py_XDECREF(self);
        return NULL;
    }
    if (Py_SIZE(self->given_defaults) != SLOTS || Py_SIZE(self->slots) != Py_SIZE(self->names)) {
        Py_DECREF(self);
        return PyErr_Format(PyExc_ValueError, "a shortcut needs %d defaults, and a slot for each name", SLOTS);
    }
    for (int slot = 0; slot < SLOTS; slot++) {
        PyObject *value = self->given_defaults->ob_item[slot];
        self->defaults[slot] = value == Py_Ellipsis ? NULL : value;
    }
    self->record = Py_NewRef(record);
    self->vectorcall = shortcut_call;
    return (PyObject *)self;
}

static void shortcut_dealloc(ShortcutObject *self) {
    PyObject_ClearWeakRefs((PyObject *)self);
    Py_XDECREF(self->attributes);
    Py_XDECREF(self->record);
    Py_TYPE(self)->tp_free(self);
}

static PyObject *shortcut_repr(ShortcutObject *self) { return PyObject_Repr(self->function); }

PyTypeObject ShortcutType = {
    .ob_base = {PyObject_HEAD_INIT(NULL) 0},
    .tp_name = "hpcdist.kernels._engine.Shortcut",
    .tp_basicsize = sizeof(ShortcutObject),
    .tp_flags = Py_TPFLAGS_HAVE_VECTORCALL,
    .tp_new = shortcut_new,
    .tp_dealloc = (destructor)shortcut_dealloc,
    .tp_call = PyVectorcall_Call,
    .tp_vectorcall_offset = offsetof(ShortcutObject, vectorcall),
    .tp_dictoffset = offsetof(ShortcutObject, attributes),
    .tp_weaklistoffset = offsetof(ShortcutObject, weak_references),
    .tp_descr_get = bind_method,
    .tp_repr = (reprfunc)shortcut_repr,
    .tp_methods = function_methods,
    .tp_getset = function_properties,
};

/* The type `Forward`: a method that each instance replaces with a callable of its own, even if it is `__call__`. */

typedef struct {
    PyObject ob_base;
    PyObject *function;  /* what the class shows */
    PyObject *attribute; /* the name under which an instance holds its callable */
} ForwardObject;

static PyObject *forward_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
    PyObject *function = NULL;
    PyObject *attribute = NULL;
    Ok ok = PyArg_ParseTuple(arguments, "OU", &function, &attribute);
    ForwardObject *self = ok ? (ForwardObject *)type->tp_alloc(type, 0) : NULL;
    if (self) {
        self->function = Py_NewRef(function);
        self->attribute = Py_NewRef(attribute);
    }
    return (PyObject *)self;
}

static void forward_dealloc(ForwardObject *self) {
    Py_DECREF(self->function);
    Py_DECREF(self->attribute);
    Py_TYPE(self)->tp_free(self);
}

static PyObject *forward_get(PyObject *object, PyObject *instance, PyObject *Py_UNUSED(type)) {
    const ForwardObject *self = (ForwardObject *)object;
    return instance && instance != Py_None ? PyObject_GetAttr(instance, self->attribute) : Py_NewRef(self->function);
}

PyTypeObject ForwardType = {
    .ob_base = {PyObject_HEAD_INIT(NULL) 0},
    .tp_name = "hpcdist.kernels._engine.Forward",
    .tp_basicsize = sizeof(ForwardObject),
    .tp_new = forward_new,
    .tp_dealloc = (destructor)forward_dealloc,
    .tp_descr_get = forward_get,
};

/* The type `Shortcut`: a public blocking call that runs without a Python frame if an entry takes its arguments. */
#include "module.h"

enum { COMM = ARGUMENTS, UNUSED, SLOTS }; /* follow the arguments of `enter`; an UNUSED parameter must be None */

typedef struct {
    PyObject ob_base;
    vectorcallfunc vectorcall;
    PyObject *weak_references;
    PyObject *attributes; /* its __dict__ */
    PyObject *arguments;  /* of the constructor; it owns the objects below */
    PyObject *function;   /* the same call in Python */
    PyObject *complete;
    PyObject *engines;
    PyTypeObject *comm_type;
    Handles handles;
    PyObject *names; /* of the parameters */
    const char *slots;
    int positional;
    PyObject *defaults[SLOTS]; /* NULL if the argument is required */
    int returns;
} ShortcutObject;

/* Sort the arguments into `values`. Return false for any call that is not plainly valid. */
static inline bool assign(const ShortcutObject *self, PyObject *const *given, Py_ssize_t count, PyObject *keywords,
                          PyObject **values) {
    memcpy((void *)values, (const void *)self->defaults, sizeof self->defaults);
    if (count > self->positional) {
        return false;
    }
    for (Py_ssize_t i = 0; i < count + (keywords ? PyTuple_GET_SIZE(keywords) : 0); i++) {
        Py_ssize_t parameter = i < count ? i : index_in(self->names, PyTuple_GET_ITEM(keywords, i - count));
        if ((i >= count && parameter < count) || (self->slots[parameter] == UNUSED && given[i] != Py_None)) {
            return false;
        }
        values[(int)self->slots[parameter]] = given[i];
    }
    return values[COMM] && values[BUFFER] && values[OUT] && PyObject_TypeCheck(values[COMM], self->comm_type);
}

/* Return a borrowed reference to the engine of an mpi4py communicator, or NULL. */
static inline PyObject *engine_of(const ShortcutObject *self, PyObject *comm) {
    PyObject *engine = by_communicator(&self->handles, self->engines, comm);
    return engine && Py_IS_TYPE(engine, &EngineType) ? engine : NULL;
}

static PyObject *shortcut_call(PyObject *object, PyObject *const *given, size_t flags, PyObject *keywords) {
    const ShortcutObject *self = (ShortcutObject *)object;
    PyObject *values[SLOTS];
    bool is_valid = assign(self, given, PyVectorcall_NARGS(flags), keywords, values);
    PyObject *engine = is_valid ? Py_XNewRef(engine_of(self, values[COMM])) : NULL;
    Part part = {0, 0};
    int code = engine ? enter((EngineObject *)engine, values, &part) : REFUSED;
    Py_XDECREF(engine);
    if (code == REFUSED) {
        return PyErr_Occurred() ? NULL : PyObject_Vectorcall(self->function, given, flags, keywords);
    }
    if (code != DONE) {
        PyObject *result =
            PyObject_CallFunction(self->complete, "iOOOOOOO", code, values[COMM], values[COLLECTIVE], values[BUFFER],
                                  values[OUT], values[OP], values[ALGORITHM], values[ROOT]);
        if (!result) {
            return NULL;
        }
        Py_DECREF(result);
    }
    if (values[OUT] != Py_None || self->returns == NOTHING) {
        return Py_NewRef(values[OUT]);
    }
    return self->returns == WHOLE ? Py_NewRef(values[BUFFER]) : view_of(values[BUFFER], part);
}

static PyObject *shortcut_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
    ShortcutObject *self = (ShortcutObject *)type->tp_alloc(type, 0);
    PyObject *defaults = NULL;
    Py_ssize_t slot_count = 0;
    if (!self || !PyArg_ParseTuple(arguments, "OO(O!O!nn)O!y#iO!i", &self->function, &self->complete, &PyDict_Type,
                                   &self->engines, &PyType_Type, &self->comm_type, &self->handles.offset,
                                   &self->handles.size, &PyTuple_Type, &self->names, &self->slots, &slot_count,
                                   &self->positional, &PyTuple_Type, &defaults, &self->returns)) {
        Py_XDECREF(self);
        return NULL;
    }
    if (PyTuple_GET_SIZE(defaults) != SLOTS || slot_count != PyTuple_GET_SIZE(self->names)) {
        Py_DECREF(self);
        return PyErr_Format(PyExc_ValueError, "a shortcut needs %d defaults, and a slot for each name", SLOTS);
    }
    for (int slot = 0; slot < SLOTS; slot++) {
        PyObject *value = PyTuple_GET_ITEM(defaults, slot);
        self->defaults[slot] = value == Py_Ellipsis ? NULL : value;
    }
    self->arguments = Py_NewRef(arguments);
    self->vectorcall = shortcut_call;
    return (PyObject *)self;
}

static void shortcut_dealloc(ShortcutObject *self) {
    PyObject_ClearWeakRefs((PyObject *)self);
    Py_XDECREF(self->attributes);
    Py_XDECREF(self->arguments);
    Py_TYPE(self)->tp_free(self);
}

/* Like a function, it binds as a method, and is pickled and shown by its name. */

PyObject *bind_method(PyObject *self, PyObject *instance, PyObject *Py_UNUSED(type)) {
    return instance && instance != Py_None ? PyMethod_New(self, instance) : Py_NewRef(self);
}

static PyObject *shortcut_reduce(PyObject *self, PyObject *Py_UNUSED(unused)) {
    return PyObject_GetAttrString(self, "__qualname__");
}

static PyObject *shortcut_repr(ShortcutObject *self) { return PyObject_Repr(self->function); }

PyMethodDef function_methods[] = {{"__reduce__", shortcut_reduce, METH_NOARGS, NULL}, {NULL, NULL, 0, NULL}};

PyGetSetDef function_properties[] = {
    {"__dict__", PyObject_GenericGetDict, PyObject_GenericSetDict, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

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
    bool is_valid = PyArg_ParseTuple(arguments, "OU", &function, &attribute);
    ForwardObject *self = is_valid ? (ForwardObject *)type->tp_alloc(type, 0) : NULL;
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

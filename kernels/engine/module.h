/* The Python objects of `hpcdist.kernels._engine`. _engine.pyi documents them. */
#ifndef HPCDIST_MODULE_H
#define HPCDIST_MODULE_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "engine.h"

typedef struct {
    PyObject ob_base;
    Program program;
    PyObject *description; /* what it was built from */
} ProgramObject;

typedef struct Entry Entry;

typedef struct {
    PyObject ob_base;
    Engine engine;
    ProgramObject *program; /* of the last run */
    int message_space;
    int place_space;
    long long runs;
    bool is_running;   /* from the start of a run until it completes; an error leaves it set */
    bool is_advancing; /* a thread is inside `engine_advance` */
    bool is_bound;     /* `rerun` may start the last call again */
    PyObject *held[2]; /* the arrays of a run that `enter` has left unfinished */
    Entry *entries;
    int entry_count;
} EngineObject;

extern PyTypeObject ProgramType;
extern PyTypeObject EngineType;
extern PyTypeObject ShortcutType;
extern PyTypeObject ForwardType;
extern PyTypeObject RouteType;

/* The place of the handle in mpi4py's objects. */
typedef struct {
    Py_ssize_t offset;
    Py_ssize_t size;
} Handles;

static inline size_t handle_of(const Handles *handles, PyObject *object) {
    const char *field = (const char *)object + handles->offset;
    return handles->size == sizeof(unsigned) ? *(const unsigned *)field : *(const size_t *)field;
}

/* Return a borrowed reference to the value that `dict` has for the handle of an mpi4py object, or NULL. */
static inline PyObject *by_handle(const Handles *handles, PyObject *dict, PyObject *object) {
    PyObject *handle = PyLong_FromSize_t(handle_of(handles, object));
    PyObject *value = handle ? PyDict_GetItemWithError(dict, handle) : NULL;
    Py_XDECREF(handle);
    return value;
}

/* Return a borrowed reference to a communicator's value in a `CommCache`, or NULL, possibly with an exception. */
static inline PyObject *by_communicator(const Handles *handles, PyObject *cache, PyObject *comm) {
    if (!Py_IsInitialized()) { /* at shutdown the value may be that of a freed communicator, which `lookup` drops */
        PyObject *value = PyObject_CallMethod(cache, "lookup", "O", comm);
        if (!value) {
            return NULL;
        }
        Py_DECREF(value);
    }
    return by_handle(handles, cache, comm);
}

/* Return the position of a keyword in a tuple of parameter names, or -1. The compiler interns both. */
static inline Py_ssize_t index_in(PyObject *names, PyObject *keyword) {
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(names); i++) {
        if (PyTuple_GET_ITEM(names, i) == keyword) {
            return i;
        }
    }
    return -1;
}

/* Make space for running `program`, or set an exception and return false. The engine must not be running. */
bool reserve_for(EngineObject *self, const Program *program);

/* Start a run, and advance it until it ends or Python has to take a turn. */
int run_call(EngineObject *self, ProgramObject *program, const Call *call);

/* --- entry.c --- */

/* The arguments of `enter`. The collective's name must be interned. */
enum { COLLECTIVE, BUFFER, OUT, OP, ALGORITHM, ROOT, ARGUMENTS };

/* The elements of a collective's whole array that an argument holds on this rank. */
enum { NOTHING, WHOLE, PART };

/* This rank's chunk of the whole array. */
typedef struct {
    int64_t first;
    int64_t count;
} Part;

/* Run a blocking call and set `part`, or return REFUSED if no entry takes the arguments as they are. */
int enter(EngineObject *self, PyObject *const *arguments, Part *part);

/* Return a flat view of a part of a writable, contiguous array. */
PyObject *view_of(PyObject *whole, Part part);

/* Describe a contiguous NumPy array of numbers, faster than the buffer protocol. Return false for any other object. */
bool view_numbers(PyObject *object, Py_buffer *view);

/* Return a flat array of the NumPy type `code` that does not own its memory. */
PyObject *array_at(char *memory, Py_ssize_t count, int code, bool is_writable);

/* Every new engine calls this. The drop-in loads this module before a program has configured NumPy, and a later call
 * may come while Python shuts down and cannot import. */
bool import_numpy(void);

PyObject *engine_add_entry(EngineObject *self, PyObject *arguments);
PyObject *engine_clear_entries(EngineObject *self, PyObject *unused);
PyObject *engine_enter(EngineObject *self, PyObject *const *arguments, Py_ssize_t count);

/* --- shortcut.c: the parts of a type that make it behave like a Python function --- */

PyObject *bind_method(PyObject *self, PyObject *instance, PyObject *type);
extern PyMethodDef function_methods[];
extern PyGetSetDef function_properties[];

/* --- objects.c --- */

PyObject *add_or_match(PyObject *module, PyObject *const *given, Py_ssize_t count);
PyObject *sum_objects(PyObject *module, PyObject *const *given, Py_ssize_t count, PyObject *keywords);
PyObject *as_method(PyObject *module, PyObject *callable);

#endif

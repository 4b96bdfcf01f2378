/* What all the Python objects of `hpcdist.kernels._engine` share. _engine.pyi documents those objects.
 *
 * There is one rule for exceptions. A function that returns `Ok` or a new reference has set an exception if, and only
 * if, it returns false or NULL; so has one that returns the `Path` RAISED. No other function leaves an exception set.
 *
 * Each file uses only those before it: glue, arrays, program, runner, entries, engine_object, buffers, shortcut, route,
 * graph_object, packs, objects, module. */
#ifndef HPCDIST_GLUE_H
#define HPCDIST_GLUE_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdbool.h>
#include <stddef.h>

typedef bool Ok;

/* Set the exception and return false. */
Ok fail(PyObject *kind, const char *message);

/* Return zero-filled memory for `count` items in `*memory`, which is the address of any pointer. Free the old one. */
Ok reallocate(void *memory, Py_ssize_t count, size_t size);

/* --- named tuples --- */

typedef enum { AS_BOOL, AS_INT, AS_INT64, AS_DOUBLE, AS_WORD, AS_OBJECT, AS_TUPLE, AS_DICT, AS_BYTES, AS_TYPE } Kind;

/* A field of a named tuple, and the member of a struct that it is read into. */
typedef struct {
    const char *name;
    Kind kind;
    size_t offset;
    PyObject *interned; /* the name, from its first use */
} Field;

/* The member's type decides the conversion. Addresses and handles are words, which may be negative. */
/* clang-format off */
#define KIND_OF(member) _Generic((member), \
    bool: AS_BOOL, int: AS_INT, unsigned: AS_INT, long: AS_INT64, long long: AS_INT64, double: AS_DOUBLE, \
    PyObject *: AS_OBJECT, PyTupleObject *: AS_TUPLE, PyDictObject *: AS_DICT, PyBytesObject *: AS_BYTES, \
    PyTypeObject *: AS_TYPE, default: AS_WORD)
#define FIELD_AS(name, Struct, member) {name, KIND_OF(((Struct *)0)->member), offsetof(Struct, member), NULL}
#define FIELD(Struct, member) FIELD_AS(#member, Struct, member)
#define NO_MORE_FIELDS {NULL, AS_BOOL, 0, NULL}
/* clang-format on */

/* Read the attributes `fields` of `record` into the struct `target`. Objects are borrowed from the record. */
Ok read_fields(PyObject *record, Field *fields, void *target);

/* Check that the named tuple class `type` has these fields, for code that indexes its instances to save time. */
Ok require_fields(PyTypeObject *type, const char *names_with_spaces);

/* --- arguments --- */

/* Return the position of a keyword in a tuple of parameter names, or -1. The compiler interns both. */
static inline Py_ssize_t index_in(PyTupleObject *names, PyObject *keyword) {
    for (Py_ssize_t i = 0; i < Py_SIZE(names); i++) {
        if (names->ob_item[i] == keyword) {
            return i;
        }
    }
    return -1;
}

/* --- mpi4py's objects --- */

/* The place of the handle in them. */
typedef struct {
    int offset;
    int size;
} Handles;

static inline size_t handle_of(const Handles *handles, PyObject *object) {
    const char *field = (const char *)object + handles->offset;
    return handles->size == sizeof(unsigned) ? *(const unsigned *)field : *(const size_t *)field;
}

/* Return the borrowed value that `dict` has for the handle of an mpi4py object, or NULL. */
static inline PyObject *find_by_handle(const Handles *handles, PyDictObject *dict, PyObject *object) {
    PyObject *handle = PyLong_FromSize_t(handle_of(handles, object));
    PyObject *value = handle ? PyDict_GetItemWithError((PyObject *)dict, handle) : NULL;
    Py_XDECREF(handle);
    if (!value) {
        PyErr_Clear(); /* the caller's Python version meets the same lack of memory */
    }
    return value;
}

/* Return the borrowed value of a communicator in a `CommCache`, or NULL. */
static inline PyObject *find_by_communicator(const Handles *handles, PyDictObject *cache, PyObject *comm) {
    if (!Py_IsInitialized()) { /* at shutdown the value may be that of a freed communicator, which `lookup` drops */
        PyObject *value = PyObject_CallMethod((PyObject *)cache, "lookup", "O", comm);
        if (!value) {
            PyErr_Clear();
            return NULL;
        }
        Py_DECREF(value);
    }
    return find_by_handle(handles, cache, comm);
}

/* --- the parts of a type whose instances bind as methods, and are pickled by name, like functions --- */

PyObject *bind_method(PyObject *self, PyObject *instance, PyObject *type);
extern PyMethodDef function_methods[];
extern PyGetSetDef function_properties[];

#endif

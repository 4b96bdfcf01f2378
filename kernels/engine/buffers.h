/* mpi4py's buffer specifications, such as `array` or `[array, count, MPI.FLOAT]`.
 *
 * The reference is `hpcdist.dropin.specifications`. A function here that fails leaves the case to it, unless the
 * exception comes from a signal handler. */
#ifndef HPCDIST_BUFFERS_H
#define HPCDIST_BUFFERS_H

#include "arrays.h"

/* A dict by handle whose items never change, and the last item that was found in it. */
typedef struct {
    PyDictObject *dict;
    size_t handle;
    PyObject *value;
} Constants;

static inline PyObject *find_constant(const Handles *handles, Constants *constants, PyObject *object) {
    if (!constants->value || constants->handle != handle_of(handles, object)) {
        constants->handle = handle_of(handles, object);
        constants->value = find_by_handle(handles, constants->dict, object);
    }
    return constants->value;
}

/* The objects of mpi4py that a specification can hold. */
typedef struct {
    PyObject *in_place;
    PyTypeObject *datatype_class;
    Handles handles;
    Constants datatypes;     /* a `Datatypes` */
    const char *last_format; /* of a NumPy array, and its entry in `datatypes` */
    PyObject *last_type;
} Vocabulary;

/* The fields of a `PlainType`. */
enum { TYPE_SIZE, TYPE_CODE, TYPE_OPERATORS };
#define TYPE_FIELDS "size code operators"

typedef struct {
    PyObject *owner;
    Py_ssize_t count; /* or -1 if the buffer's length decides */
    Py_ssize_t displacement;
    PyObject *type;  /* a `PlainType`, or NULL for another datatype or one that the buffer has yet to name */
    Py_ssize_t size; /* of the datatype; 1 while it is unknown, and likewise the extent */
    Py_ssize_t extent;
    bool has_type;
    Py_ssize_t nbytes; /* of one block */
    /* The memory, once it is open. */
    bool is_open;
    bool is_on_device;
    Py_buffer view; /* for DLPack, `obj` is the capsule */
} Buffer;

/* Read a specification of `blocks` equal blocks as far as its size requires. The caller must close the buffer. */
Ok measure_buffer(Vocabulary *vocabulary, PyObject *specification, int blocks, Buffer *buffer);

/* Find the memory of a measured buffer, and its datatype if the specification names none. */
Ok open_buffer(Vocabulary *vocabulary, Buffer *buffer);

void close_buffer(Buffer *buffer);

#endif

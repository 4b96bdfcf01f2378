/* The loops of `hpcdist.collectives.fusion` over the members of a list or dict. */
#include "module.h"

#include "arrays.h"

static inline uint64_t mixed(uint64_t hash, int64_t value) {
    hash = (hash ^ (uint64_t)value) * 0x9E3779B97F4A7C15;
    return hash ^ hash >> 32;
}

PyObject *hash_members(PyObject *Py_UNUSED(module), PyObject *collection) {
    PyObject *members = PySequence_Fast(collection, "hash_members takes an iterable");
    PyObject *seen = members ? PySet_New(NULL) : NULL;
    uint64_t hash = 1;
    for (Py_ssize_t i = 0; seen && hash && i < PySequence_Fast_GET_SIZE(members); i++) {
        PyArrayObject *array = (PyArrayObject *)PySequence_Fast_GET_ITEM(members, i);
        if (!PyArray_CheckExact(array) || !PyArray_IS_C_CONTIGUOUS(array) || !PyArray_ISNOTSWAPPED(array)) {
            hash = PyFloat_Check(array) || PyLong_Check(array) || PyArray_IsScalar(array, Generic) ? mixed(hash, -1) : 0;
            continue;
        }
        PyObject *identity = PyLong_FromVoidPtr(array);
        if (!identity || PySet_Add(seen, identity) < 0) {
            Py_CLEAR(seen);
        } else { /* the size of the set shows which arrays have occurred before */
            hash = mixed(mixed(hash, PySet_GET_SIZE(seen)), PyArray_TYPE(array));
            hash = mixed(hash, 2 * PyArray_NDIM(array) + PyArray_ISWRITEABLE(array));
        }
        Py_XDECREF(identity);
        for (int axis = 0; axis < PyArray_NDIM(array); axis++) {
            hash = mixed(hash, PyArray_DIM(array, axis));
        }
    }
    PyObject *result = seen ? PyLong_FromUnsignedLongLong(hash) : NULL;
    Py_XDECREF(members);
    Py_XDECREF(seen);
    return result;
}

PyObject *copy_members(PyObject *Py_UNUSED(module), PyObject *const *given, Py_ssize_t count) {
    if (count != 4 || !PyTuple_Check(given[1]) || !PyArray_Check(given[2])) {
        return PyErr_Format(PyExc_TypeError, "copy_members takes arrays, a tuple of keys, a pack and a direction");
    }
    bool unpacks = given[3] == Py_True;
    char *place = PyArray_BYTES((PyArrayObject *)given[2]);
    const char *end = place + PyArray_NBYTES((PyArrayObject *)given[2]);
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(given[1]); i++) {
        PyArrayObject *array = (PyArrayObject *)PyObject_GetItem(given[0], PyTuple_GET_ITEM(given[1], i));
        if (!array || !PyArray_Check(array) || !PyArray_IS_C_CONTIGUOUS(array) || PyArray_NBYTES(array) > end - place) {
            Py_XDECREF(array);
            return PyErr_Format(PyExc_RuntimeError, "the arrays of a list or dict have changed during the call");
        }
        size_t nbytes = (size_t)PyArray_NBYTES(array);
        memcpy(unpacks ? PyArray_BYTES(array) : place, unpacks ? place : PyArray_BYTES(array), nbytes);
        place += nbytes;
        Py_DECREF(array);
    }
    Py_RETURN_NONE;
}

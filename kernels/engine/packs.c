/* The loops of `hpcdist.collectives.call.fusion` over the members of a list or dict. */
#include "module.h"

#include "arrays.h"

static inline uint64_t mixed(uint64_t hash, int64_t value) {
    hash = (hash ^ (uint64_t)value) * 0x9E3779B97F4A7C15;
    return hash ^ hash >> 32;
}

/* Return `hash` with a member mixed in, or 0. `seen` numbers the arrays by address, so that ties change the hash. */
static uint64_t with_member(uint64_t hash, PyObject *member, PyObject *seen) {
    PyArrayObject *array = (PyArrayObject *)member;
    if (!PyArray_CheckExact(member) || !PyArray_IS_C_CONTIGUOUS(array) || !PyArray_ISNOTSWAPPED(array)) {
        return PyFloat_Check(member) || PyLong_Check(member) || PyArray_IsScalar(member, Generic) ? mixed(hash, -1) : 0;
    }
    PyObject *address = PyLong_FromVoidPtr(member);
    PyObject *next = PyLong_FromSsize_t(PyDict_GET_SIZE(seen));
    PyObject *number = address && next ? PyDict_SetDefault(seen, address, next) : NULL;
    hash = mixed(mixed(hash, number ? PyLong_AsLong(number) : 0), PyArray_TYPE(array));
    hash = mixed(hash, 2 * PyArray_NDIM(array) + PyArray_ISWRITEABLE(array));
    for (int axis = 0; axis < PyArray_NDIM(array); axis++) {
        hash = mixed(hash, PyArray_DIM(array, axis));
    }
    Py_XDECREF(address);
    Py_XDECREF(next);
    return number ? hash : 0;
}

PyObject *hash_members(PyObject *Py_UNUSED(module), PyObject *members) {
    PyObject *seen = PyDict_New();
    bool is_dict = PyDict_CheckExact(members) || PyODict_CheckExact(members);
    bool is_plain = seen && (is_dict || PyList_CheckExact(members) || PyTuple_CheckExact(members));
    uint64_t hash = is_plain ? (uintptr_t)Py_TYPE(members) : 0;
    PyObject *key = NULL;
    PyObject *member = NULL;
    for (Py_ssize_t position = 0; hash && is_dict && PyDict_Next(members, &position, &key, &member);) {
        hash = PyUnicode_CheckExact(key) ? with_member(mixed(hash, PyObject_Hash(key)), member, seen) : 0;
    }
    for (Py_ssize_t i = 0; hash && !is_dict && i < PySequence_Fast_GET_SIZE(members); i++) {
        hash = with_member(hash, PySequence_Fast_GET_ITEM(members, i), seen);
    }
    Py_XDECREF(seen);
    return PyErr_Occurred() ? NULL : PyLong_FromUnsignedLongLong(hash);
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
    return Py_NewRef(given[2]);
}

/* The drop-in's lowercase `allreduce` for anything but arrays. The reference is `hpcdist.dropin.objects`.
 *
 * These functions run no Python frame of their own, so a signal handler cannot interrupt the reduction of numbers. */
#include "module.h"

/* The fields of the tuple that `sum_objects` is bound to. */
enum { FUNCTION, LIBRARY, MPI_SUM, ADD, NO_OFFER, FIELDS };

static bool is_offer(PyObject *object, PyObject *no_offer) {
    Py_ssize_t length = PyBytes_GET_SIZE(no_offer);
    return PyBytes_CheckExact(object) && PyBytes_GET_SIZE(object) >= length &&
           memcmp(PyBytes_AS_STRING(object), PyBytes_AS_STRING(no_offer), (size_t)length) == 0;
}

PyObject *add_or_match(PyObject *Py_UNUSED(module), PyObject *const *given, Py_ssize_t count) {
    if (count != 3 || !PyBytes_Check(given[0])) {
        return PyErr_Format(PyExc_TypeError, "add_or_match takes the prefix of offers and two operands");
    }
    bool is_left = is_offer(given[1], given[0]);
    bool is_right = is_offer(given[2], given[0]);
    if (!is_left && !is_right) {
        return PyNumber_Add(given[1], given[2]);
    }
    return Py_NewRef(given[is_left && is_right && PyObject_RichCompareBool(given[1], given[2], Py_EQ) == 1]);
}

PyObject *sum_objects(PyObject *Py_UNUSED(module), PyObject *const *given, Py_ssize_t count, PyObject *keywords) {
    if (count < 1 || !PyTuple_Check(given[0]) || PyTuple_GET_SIZE(given[0]) != FIELDS) {
        return PyErr_Format(PyExc_TypeError, "sum_objects takes a tuple of %d items first", FIELDS);
    }
    PyObject *const *bound = ((PyTupleObject *)given[0])->ob_item;
    PyObject *const *arguments = given + 1; /* comm, sendobj, op */
    Py_ssize_t total = --count + (keywords ? PyTuple_GET_SIZE(keywords) : 0);
    bool is_plain = count >= 2 && total <= 3 &&
                    (total == count || PyUnicode_CompareWithASCIIString(PyTuple_GET_ITEM(keywords, 0), "op") == 0);
    if (!is_plain || strcmp(Py_TYPE(arguments[1])->tp_name, "numpy.ndarray") == 0) {
        return PyObject_Vectorcall(bound[FUNCTION], arguments, (size_t)count, keywords);
    }
    if (total == 2 || arguments[2] == bound[MPI_SUM]) {
        PyObject *result =
            PyObject_Vectorcall(bound[LIBRARY], (PyObject *[]){arguments[0], arguments[1], bound[ADD]}, 3, NULL);
        if (!result || !is_offer(result, bound[NO_OFFER])) {
            return result;
        }
        Py_DECREF(result);
    }
    return PyObject_Vectorcall(bound[LIBRARY], arguments, (size_t)count, keywords);
}

/* Return a method that calls `callable` with the instance first. */
PyObject *as_method(PyObject *Py_UNUSED(module), PyObject *callable) { return PyInstanceMethod_New(callable); }

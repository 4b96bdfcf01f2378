#define DEFINES_NUMPY_API
#include "arrays.h"

Ok import_numpy(void) { return PyArray_ImportNumPyAPI() == 0; }

PyObject *view_of(PyObject *whole, Part part) {
    PyArrayObject *array = (PyArrayObject *)whole;
    npy_intp length = (npy_intp)part.count;
    char *first = PyArray_BYTES(array) + part.first * PyArray_ITEMSIZE(array);
    PyArray_Descr *dtype = (PyArray_Descr *)Py_NewRef(PyArray_DESCR(array));
    PyObject *view = PyArray_NewFromDescr(&PyArray_Type, dtype, 1, &length, NULL, first, NPY_ARRAY_WRITEABLE, NULL);
    if (view && PyArray_SetBaseObject((PyArrayObject *)view, Py_NewRef(whole)) < 0) {
        Py_CLEAR(view);
    }
    return view;
}

PyObject *array_at(char *memory, Py_ssize_t count, int code, bool is_writable) {
    npy_intp length = count;
    PyArray_Descr *dtype = PyArray_DescrFromType(code);
    int flags = is_writable ? NPY_ARRAY_WRITEABLE : 0;
    return dtype ? PyArray_NewFromDescr(&PyArray_Type, dtype, 1, &length, NULL, memory, flags, NULL) : NULL;
}

bool is_viewed_as_numbers(PyObject *object, Py_buffer *view) {
    static const char *const codes[] = {"?", "b", "B", "h", "H", "i",  "I",  "l", "L",
                                        "q", "Q", "f", "d", "g", "Zf", "Zd", "Zg"};
    if (!PyArray_API && (strcmp(Py_TYPE(object)->tp_name, "numpy.ndarray") != 0 || !import_numpy())) {
        PyErr_Clear(); /* the buffer protocol serves as well */
        return false;
    }
    PyArrayObject *array = (PyArrayObject *)object;
    if (!PyArray_Check(object) || PyArray_TYPE(array) > NPY_CLONGDOUBLE || !PyArray_ISCARRAY_RO(array)) {
        return false;
    }
    view->obj = NULL;
    view->buf = PyArray_BYTES(array);
    view->len = (Py_ssize_t)size_of(array) * PyArray_ITEMSIZE(array);
    view->readonly = !PyArray_ISWRITEABLE(array);
    view->format = (char *)codes[PyArray_TYPE(array)];
    return true;
}

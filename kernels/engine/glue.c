#include "glue.h"

Ok fail(PyObject *kind, const char *message) {
    PyErr_SetString(kind, message);
    return false;
}

Ok reallocate(void *memory, Py_ssize_t count, size_t size) {
    void *fresh = PyMem_Calloc((size_t)count, size);
    if (!fresh) {
        PyErr_NoMemory();
        return false;
    }
    void *old = NULL;
    memcpy((void *)&old, memory, sizeof old);
    memcpy(memory, (const void *)&fresh, sizeof fresh);
    PyMem_Free(old);
    return true;
}

/* --- named tuples --- */

static bool has_type(PyObject *value, Kind kind) {
    return kind == AS_OBJECT || (kind == AS_TUPLE && PyTuple_Check(value)) ||
           (kind == AS_DICT && PyDict_Check(value)) || (kind == AS_BYTES && PyBytes_Check(value)) ||
           (kind == AS_TYPE && PyType_Check(value));
}

static Ok store(PyObject *value, const Field *field, void *member) {
    switch (field->kind) {
    case AS_BOOL:
        *(bool *)member = PyObject_IsTrue(value) > 0;
        break;
    case AS_INT:
        return PyArg_Parse(value, "i", member);
    case AS_INT64:
        memcpy(member, &(int64_t){PyLong_AsLongLong(value)}, sizeof(int64_t));
        break;
    case AS_DOUBLE:
        *(double *)member = PyFloat_AsDouble(value);
        break;
    case AS_WORD:
        memcpy(member, &(uintptr_t){PyLong_AsUnsignedLongLongMask(value)}, sizeof(uintptr_t));
        break;
    default:
        if (!has_type(value, field->kind) || Py_REFCNT(value) == 1) { /* the record does not own a property's result */
            PyErr_Format(PyExc_TypeError, "the field %s cannot be %R", field->name, value);
            return false;
        }
        memcpy(member, (const void *)&value, sizeof(PyObject *));
    }
    return !PyErr_Occurred();
}

Ok read_fields(PyObject *record, Field *fields, void *target) {
    Ok ok = true;
    for (Field *field = fields; ok && field->name; field++) {
        field->interned = field->interned ? field->interned : PyUnicode_InternFromString(field->name);
        PyObject *value = field->interned ? PyObject_GetAttr(record, field->interned) : NULL;
        ok = value && store(value, field, (char *)target + field->offset);
        Py_XDECREF(value);
    }
    return ok;
}

Ok require_fields(PyTypeObject *type, const char *names_with_spaces) {
    PyObject *fields = PyObject_GetAttrString((PyObject *)type, "_fields");
    PyObject *names = fields ? PyUnicode_Join(NULL, fields) : NULL;
    Ok ok = names && PyUnicode_CompareWithASCIIString(names, names_with_spaces) == 0;
    if (names && !ok) {
        PyErr_Format(PyExc_TypeError, "%s must have the fields %s, not %U", type->tp_name, names_with_spaces, names);
    }
    Py_XDECREF(fields);
    Py_XDECREF(names);
    return ok;
}

/* --- functions --- */

PyObject *bind_method(PyObject *self, PyObject *instance, PyObject *Py_UNUSED(type)) {
    return instance && instance != Py_None ? PyMethod_New(self, instance) : Py_NewRef(self);
}

static PyObject *reduce_to_name(PyObject *self, PyObject *Py_UNUSED(unused)) {
    return PyObject_GetAttrString(self, "__qualname__");
}

PyMethodDef function_methods[] = {{"__reduce__", reduce_to_name, METH_NOARGS, NULL}, {NULL, NULL, 0, NULL}};

PyGetSetDef function_properties[] = {
    {"__dict__", PyObject_GenericGetDict, PyObject_GenericSetDict, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

/* The types and functions that only the module's table refers to. */
#ifndef HPCDIST_MODULE_H
#define HPCDIST_MODULE_H

#include "glue.h"

/* shortcut.c */
extern PyTypeObject ShortcutType;
extern PyTypeObject ForwardType;

/* route.c */
extern PyTypeObject RouteType;

/* graph_object.c */
extern PyTypeObject GraphType;
PyObject *end_graph_thread(PyObject *module, PyObject *unused);

/* packs.c */
PyObject *hash_members(PyObject *module, PyObject *members);
PyObject *copy_members(PyObject *module, PyObject *const *given, Py_ssize_t count);

/* objects.c */
PyObject *add_or_match(PyObject *module, PyObject *const *given, Py_ssize_t count);
PyObject *sum_objects(PyObject *module, PyObject *const *given, Py_ssize_t count, PyObject *keywords);
PyObject *as_method(PyObject *module, PyObject *callable);

#endif

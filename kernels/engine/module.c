/* The module `hpcdist.kernels._engine`. */
#include "module.h"

#include "engine_object.h"

static PyMethodDef functions[] = {
    {"add_or_match", (PyCFunction)(void (*)(void))add_or_match, METH_FASTCALL, NULL},
    {"sum_objects", (PyCFunction)(void (*)(void))sum_objects, METH_FASTCALL | METH_KEYWORDS, NULL},
    {"hash_members", hash_members, METH_O, NULL},
    {"copy_members", (PyCFunction)(void (*)(void))copy_members, METH_FASTCALL, NULL},
    {"as_method", as_method, METH_O, NULL},
    {"end_graph_thread", end_graph_thread, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {
    .m_base = PyModuleDef_HEAD_INIT,
    .m_name = "hpcdist.kernels._engine",
    .m_size = -1,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__engine(void) {
    PyTypeObject *types[] = {&ProgramType, &EngineType, &ShortcutType, &ForwardType, &RouteType, &GraphType};
    PyObject *module = PyModule_Create(&definition);
    for (size_t i = 0; module && i < sizeof types / sizeof(PyTypeObject *); i++) {
        if (PyModule_AddType(module, types[i]) < 0) {
            Py_CLEAR(module);
        }
    }
    return module;
}

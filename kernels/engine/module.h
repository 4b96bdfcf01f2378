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

int import_numpy(void);
PyObject *engine_add_entry(EngineObject *self, PyObject *arguments);
PyObject *engine_clear_entries(EngineObject *self, PyObject *unused);
PyObject *engine_enter(EngineObject *self, PyObject *const *arguments, Py_ssize_t count);

#endif

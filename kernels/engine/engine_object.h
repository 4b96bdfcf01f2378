/* The type `Engine`. */
#ifndef HPCDIST_ENGINE_OBJECT_H
#define HPCDIST_ENGINE_OBJECT_H

#include "entries.h"

typedef struct {
    PyObject ob_base;
    Runner runner;
    Entries entries;
    ProgramObject *bound; /* what `begin` and `run` start, or NULL */
    Call bound_call;
} EngineObject;

extern PyTypeObject EngineType;
extern Field mpi_fields[]; /* read a `transport.EngineLibrary` into an `Mpi` */

/* Forget the messages in flight, and return a list of the handles of their requests. */
PyObject *abandon_messages(const Mpi *mpi, Message *messages, int count);

#endif

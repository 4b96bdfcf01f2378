/* The type `Program`: a copy in C structs of the named tuples of `hpcdist.schedule.unbound`. */
#ifndef HPCDIST_PROGRAM_H
#define HPCDIST_PROGRAM_H

#include "glue.h"

#include "engine.h"

typedef struct {
    PyObject ob_base;
    Program program;
    PyObject *description; /* what it was built from */
    int64_t scratch_nbytes;
    int neighbors; /* that its engine must have */
} ProgramObject;

extern PyTypeObject ProgramType;

#endif

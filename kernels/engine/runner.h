/* An engine with the memory that its programs need, and its handling of the GIL.
 *
 * Fields outside `Runner.engine` change only while the GIL is held. */
#ifndef HPCDIST_RUNNER_H
#define HPCDIST_RUNNER_H

#include "program.h"

typedef struct {
    Engine engine;
    ProgramObject *program; /* of the last run */
    PyObject *scratch;      /* the array at `engine.scratch`, or NULL */
    int64_t scratch_nbytes;
    int message_space;
    int place_space;
    long long runs;
    bool is_running;   /* from the start of a run until it completes; an error leaves it set */
    bool is_advancing; /* a thread is inside `engine_advance` */
    PyObject *held[2]; /* the arrays of a run that compiled code has left unfinished */
} Runner;

/* Make space for running `program`, and check that the engine is idle and has the memory that it uses. */
Ok prepare_for(Runner *runner, const ProgramObject *program);

/* Start a run without executing anything. Return PENDING, or REFUSED if `prepare_for` would fail. */
Result start_run(Runner *runner, ProgramObject *program, const Call *call);

/* Continue the run until it ends, or has waited as long as `patience` allows. */
Result continue_run(Runner *runner, Patience patience);

/* Start a run, and continue it until it ends or Python has to take a turn. */
static inline Result run_call(Runner *runner, ProgramObject *program, const Call *call) {
    return start_run(runner, program, call) == PENDING ? continue_run(runner, PATIENTLY) : REFUSED;
}

/* Free the runner's memory, but for that which MPI or other ranks may still access. */
void release_runner(Runner *runner);

#endif

#include "runner.h"

enum { SMALL_CALL = 1 << 14 }; /* bytes, up to which a call is tried without releasing the GIL */

static inline bool is_prepared_for(const Runner *runner, const ProgramObject *program) {
    return !runner->is_running && program->program.most_messages <= runner->message_space &&
           program->program.most_places <= runner->place_space && program->scratch_nbytes <= runner->scratch_nbytes &&
           program->neighbors <= runner->engine.neighbor_count;
}

Ok prepare_for(Runner *runner, const ProgramObject *program) {
    Engine *engine = &runner->engine;
    int messages = program->program.most_messages;
    int places = program->program.most_places;
    if (runner->is_running) {
        return fail(PyExc_RuntimeError, "the engine is still running");
    }
    if (messages > runner->message_space) {
        if (!reallocate((void *)&engine->messages, messages, sizeof(Message))) {
            return false;
        }
        runner->message_space = messages;
    }
    if (places > runner->place_space) {
        if (!reallocate((void *)&engine->operands, places, sizeof(Operand)) ||
            !reallocate((void *)&engine->targets, places, sizeof(char *))) {
            return false;
        }
        runner->place_space = places;
    }
    return is_prepared_for(runner, program) ||
           fail(PyExc_ValueError, "the engine has less scratch memory, or fewer neighbors, than the program uses");
}

Result start_run(Runner *runner, ProgramObject *program, const Call *call) {
    if (!is_prepared_for(runner, program) && !prepare_for(runner, program)) {
        PyErr_Clear(); /* after REFUSED, Python binds the program and gets the exception */
        return REFUSED;
    }
    if (runner->program != program) {
        Py_XSETREF(runner->program, (ProgramObject *)Py_NewRef(program));
    }
    runner->runs++;
    runner->is_running = true;
    engine_start(&runner->engine, &program->program, call);
    return PENDING;
}

/* MPI may call back into Python while it holds a lock of its own, so the GIL is never held while MPI is driven. */
Result continue_run(Runner *runner, Patience patience) {
    Engine *engine = &runner->engine;
    Result result = PENDING;
    runner->is_advancing = true;
    bool is_small = !engine->call.starts[TARGET] && engine->call.count * engine->program->itemsize <= SMALL_CALL;
    if (is_small) {
        result = engine_advance(engine, patience == PATIENTLY ? BRIEFLY : patience);
    }
    bool continues = result == PENDING && (!is_small || patience == PATIENTLY);
    bool drives = engine->mpi.iprobe && ((result == PENDING && patience == NOT_AT_ALL) || is_progress_due(engine));
    if (continues || drives) {
        PyThreadState *thread = PyEval_SaveThread();
        result = continues ? engine_advance(engine, patience) : result;
        if (drives && (result == PENDING || result == DONE)) {
            catch_up(engine);
        }
        PyEval_RestoreThread(thread);
    }
    runner->is_advancing = false;
    runner->is_running = result != DONE && result != DIFFERENT;
    return result;
}

void release_runner(Runner *runner) {
    Py_CLEAR(runner->program);
    if (!runner->is_running) {
        Py_CLEAR(runner->scratch);
    }
    PyMem_Free(runner->engine.neighbors);
    PyMem_Free(runner->engine.messages);
    PyMem_Free(runner->engine.operands);
    PyMem_Free((void *)runner->engine.targets);
}

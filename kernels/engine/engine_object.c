#include "engine_object.h"

#include <structmember.h>

/* --- running --- */

static Field call_fields[] = {
    FIELD_AS("source", Call, arrays[SOURCE]),
    FIELD_AS("target", Call, arrays[TARGET]),
    FIELD_AS("source_starts", Call, starts[SOURCE]),
    FIELD_AS("target_starts", Call, starts[TARGET]),
    FIELD_AS("length", Call, count),
    FIELD(Call, largest),
    FIELD(Call, key),
    NO_MORE_FIELDS,
};

static PyObject *engine_bind(EngineObject *self, PyObject *arguments) {
    ProgramObject *program = NULL;
    PyObject *record = NULL;
    Call call = {0};
    if (!PyArg_ParseTuple(arguments, "O!O", &ProgramType, &program, &record) ||
        !read_fields(record, call_fields, &call) || !prepare_for(&self->runner, program)) {
        return NULL;
    }
    Py_XSETREF(self->bound, (ProgramObject *)Py_NewRef(program));
    self->bound_call = call;
    Py_RETURN_NONE;
}

static PyObject *engine_unbind(EngineObject *self, PyObject *Py_UNUSED(unused)) {
    Py_CLEAR(self->bound);
    Py_RETURN_NONE;
}

static PyObject *engine_run(EngineObject *self, PyObject *finish) {
    Result result = self->bound ? run_call(&self->runner, self->bound, &self->bound_call) : REFUSED;
    return result == DONE ? Py_NewRef(Py_None) : PyObject_CallFunction(finish, "i", result);
}

static PyObject *engine_begin(EngineObject *self, PyObject *Py_UNUSED(unused)) {
    return PyLong_FromLong(self->bound ? start_run(&self->runner, self->bound, &self->bound_call) : REFUSED);
}

static PyObject *engine_resume(EngineObject *self, PyObject *block) {
    Runner *runner = &self->runner;
    if (!runner->is_running || runner->is_advancing) {
        return PyLong_FromLong(runner->is_running ? PENDING : DONE);
    }
    Result result = continue_run(runner, Py_IsTrue(block) ? PATIENTLY : NOT_AT_ALL);
    if (!runner->is_running) {
        Py_CLEAR(runner->held[SOURCE]);
        Py_CLEAR(runner->held[TARGET]);
    }
    return PyLong_FromLong(result);
}

/* --- blocking calls --- */

static PyObject *engine_add_entry(EngineObject *self, PyObject *record) {
    return add_entry(&self->entries, record) ? Py_NewRef(Py_None) : NULL;
}

static PyObject *engine_clear_entries(EngineObject *self, PyObject *Py_UNUSED(unused)) {
    clear_entries(&self->entries);
    Py_RETURN_NONE;
}

static PyObject *engine_enter(EngineObject *self, PyObject *const *arguments, Py_ssize_t count) {
    if (count != ARGUMENTS + 1) {
        return PyErr_Format(PyExc_TypeError, "enter takes %d arguments", ARGUMENTS + 1);
    }
    PyObject *given = arguments[ARGUMENTS];
    Call counts = {0};
    Py_ssize_t nbytes = 0;
    if (given != Py_None && !PyArg_ParseTuple(given, "y#y#LK", &counts.starts[SOURCE], &nbytes, &counts.starts[TARGET],
                                              &nbytes, &counts.largest, &counts.key)) {
        return NULL;
    }
    Part part;
    return PyLong_FromLong(enter(&self->entries, &self->runner, arguments, nbytes ? &counts : NULL, &part));
}

/* --- reports --- */

static PyObject *engine_position(EngineObject *self, PyObject *Py_UNUSED(unused)) {
    const Runner *runner = &self->runner;
    const Engine *engine = &runner->engine;
    if (!runner->is_running) {
        Py_RETURN_NONE;
    }
    Whereabouts at = runner->is_advancing ? last_wait(engine) : whereabouts(engine);
    const Program *program = engine->program;
    if (at.stage < 0 || at.stage >= program->length || at.position >= program->stages[at.stage].length) {
        Py_RETURN_NONE;
    }
    return Py_BuildValue("{sO sL si si sL sL si si}", "program", runner->program->description, "length",
                         (long long)engine->call.count, "stage", at.stage, "instruction", at.position, "round",
                         (long long)at.round, "rounds", (long long)at.rounds, "due", at.due, "arrived",
                         runner->is_advancing ? 0 : engine->arrived);
}

PyObject *abandon_messages(const Mpi *mpi, Message *messages, int count) {
    PyObject *handles = PyList_New(0);
    for (int i = 0; handles && i < count; i++) {
        Message *message = &messages[i];
        unsigned small = 0;
        memcpy(&small, &message->request, sizeof small);
        if (message->is_open) {
            PyObject *handle = PyLong_FromSize_t(mpi->has_int_handles ? small : (size_t)message->request);
            if (!handle || PyList_Append(handles, handle) < 0) {
                Py_CLEAR(handles);
            }
            Py_XDECREF(handle);
        }
        *message = (Message){0};
    }
    return handles;
}

static PyObject *engine_abandon(EngineObject *self, PyObject *Py_UNUSED(unused)) {
    Engine *engine = &self->runner.engine;
    return abandon_messages(&engine->mpi, engine->messages, self->runner.is_advancing ? 0 : self->runner.message_space);
}

/* --- set-up --- */

Field mpi_fields[] = {
    FIELD(Mpi, isend),           FIELD(Mpi, irecv), FIELD(Mpi, test), FIELD(Mpi, get_count), FIELD(Mpi, iprobe),
    FIELD(Mpi, has_int_handles), FIELD(Mpi, byte),  FIELD(Mpi, comm), FIELD(Mpi, rank),      FIELD(Mpi, tag),
    FIELD(Mpi, unused_tag),      NO_MORE_FIELDS,
};

static Field layout_fields[] = {
    FIELD(Engine, me),
    FIELD(Engine, bank_nbytes),
    FIELD(Engine, turns),
    FIELD_AS("shares_core", Engine, pacing.shares_core),
    FIELD_AS("outgoing", Engine, checks[0]),
    FIELD_AS("incoming", Engine, checks[1]),
    FIELD(Engine, check_nbytes),
    FIELD(Engine, track),
    NO_MORE_FIELDS,
};

static Field neighbor_fields[] = {
    FIELD(Neighbor, banks),
    FIELD_AS("source", Neighbor, arrays[SOURCE]),
    FIELD_AS("target", Neighbor, arrays[TARGET]),
    FIELD(Neighbor, process),
    NO_MORE_FIELDS,
};

static Ok read_neighbors(PyObject *layout, Engine *engine) {
    typedef struct {
        PyTupleObject *neighbors;
    } Nested;
    static Field fields[] = {FIELD(Nested, neighbors), NO_MORE_FIELDS};
    Nested nested;
    Ok ok = read_fields(layout, fields, &nested) &&
            reallocate((void *)&engine->neighbors, Py_SIZE(nested.neighbors), sizeof(Neighbor));
    for (int i = 0; ok && i < Py_SIZE(nested.neighbors); i++) {
        ok = read_fields(nested.neighbors->ob_item[i], neighbor_fields, &engine->neighbors[engine->neighbor_count++]);
    }
    return ok;
}

static PyObject *engine_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
    EngineObject *self = import_numpy() ? (EngineObject *)type->tp_alloc(type, 0) : NULL;
    if (!self) {
        return NULL;
    }
    Engine *engine = &self->runner.engine;
    PyObject *mpi = NULL;
    PyObject *layout = NULL;
    if (!PyArg_UnpackTuple(arguments, "Engine", 2, 2, &mpi, &layout) || !read_fields(mpi, mpi_fields, &engine->mpi) ||
        !read_fields(layout, layout_fields, engine) || !read_neighbors(layout, engine)) {
        Py_CLEAR(self);
    }
    return (PyObject *)self;
}

static void engine_dealloc(EngineObject *self) {
    clear_entries(&self->entries);
    Py_XDECREF(self->bound);
    release_runner(&self->runner);
    Py_TYPE(self)->tp_free(self);
}

static PyObject *engine_get_scratch(EngineObject *self, void *Py_UNUSED(unused)) {
    return Py_NewRef(self->runner.scratch ? self->runner.scratch : Py_None);
}

static int engine_set_scratch(EngineObject *self, PyObject *value, void *Py_UNUSED(unused)) {
    Runner *runner = &self->runner;
    PyArrayObject *array = (PyArrayObject *)value;
    if (runner->is_running || !value || !PyArray_Check(value) || !PyArray_ISCARRAY(array)) {
        fail(PyExc_ValueError, "scratch must be a writable, contiguous array, and cannot change during a run");
        return -1;
    }
    runner->engine.scratch = PyArray_BYTES(array);
    runner->scratch_nbytes = PyArray_NBYTES(array);
    Py_XSETREF(runner->scratch, Py_NewRef(value));
    return 0;
}

#define METHOD(name, convention) {#name, (PyCFunction)(void (*)(void))engine_##name, convention, NULL}

static PyMethodDef engine_methods[] = {
    METHOD(bind, METH_VARARGS),         METHOD(unbind, METH_NOARGS), METHOD(run, METH_O),
    METHOD(begin, METH_NOARGS),         METHOD(resume, METH_O),      METHOD(position, METH_NOARGS),
    METHOD(abandon, METH_NOARGS),       METHOD(add_entry, METH_O),   METHOD(enter, METH_FASTCALL),
    METHOD(clear_entries, METH_NOARGS), {NULL, NULL, 0, NULL},
};

static PyMemberDef engine_members[] = {
    {"fused", T_OBJECT, offsetof(EngineObject, entries.fused), 0, NULL},
    {"runs", T_LONGLONG, offsetof(EngineObject, runner.runs), READONLY, NULL},
    {"running", T_BOOL, offsetof(EngineObject, runner.is_running), READONLY, NULL},
    {"mpi_error", T_INT, offsetof(EngineObject, runner.engine.mpi_error), READONLY, NULL},
    {"patience_ns", T_LONGLONG, offsetof(EngineObject, runner.engine.pacing.patience_ns), 0, NULL},
    {"awake_ns", T_LONGLONG, offsetof(EngineObject, runner.engine.pacing.awake_ns), 0, NULL},
    {"nap_ns", T_LONGLONG, offsetof(EngineObject, runner.engine.pacing.nap_ns), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyGetSetDef engine_properties[] = {
    {"scratch", (getter)engine_get_scratch, (setter)engine_set_scratch, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

PyTypeObject EngineType = {
    .ob_base = {PyObject_HEAD_INIT(NULL) 0},
    .tp_name = "hpcdist.kernels._engine.Engine",
    .tp_basicsize = sizeof(EngineObject),
    .tp_new = engine_new,
    .tp_dealloc = (destructor)engine_dealloc,
    .tp_methods = engine_methods,
    .tp_members = engine_members,
    .tp_getset = engine_properties,
};

#include "program.h"

static const char *const NUMBER_NAMES[] = {
    "float64", "float32", "float16", "bfloat16", "complex64", "complex128", "int8", "int16",
    "int32",   "int64",   "uint8",   "uint16",   "uint32",    "uint64",     "bool", NULL,
};
static const char *const OPERATOR_NAMES[] = {"sum",  "prod", "max", "min",  "band", "bor",
                                             "bxor", "land", "lor", "lxor", NULL};

static Ok look_up(PyObject *name, const char *const *names, int *index) {
    for (*index = 0; PyUnicode_Check(name) && names[*index]; ++*index) {
        if (PyUnicode_CompareWithASCIIString(name, names[*index]) == 0) {
            return true;
        }
    }
    PyErr_Format(PyExc_ValueError, "the engine has no dtype or operator %R", name);
    return false;
}

static Ok require(bool condition, const char *rule) {
    if (!condition) {
        PyErr_Format(PyExc_ValueError, "invalid program: %s", rule);
    }
    return condition;
}

static Ok read_place(PyObject *record, Place *place, ProgramObject *self) {
    static Field fields[] = {FIELD(Place, region), FIELD(Place, unit), FIELD(Place, neighbor), FIELD(Place, factor),
                             NO_MORE_FIELDS};
    if (!read_fields(record, fields, place)) {
        return false;
    }
    self->neighbors = Py_MAX(self->neighbors, place->neighbor + 1);
    return require((unsigned)place->region < REGIONS, "unknown region") &&
           require(place->region != MAILBOX || (uint64_t)place->unit < MAILBOXES, "unknown mailbox");
}

typedef struct {
    PyObject *extent;
    PyTupleObject *operands;
    PyTupleObject *targets;
} Places;

static Ok read_places(PyObject *record, Instruction *instruction, ProgramObject *self) {
    static Field fields[] = {FIELD(Places, extent), FIELD(Places, operands), FIELD(Places, targets), NO_MORE_FIELDS};
    Places given;
    if (!read_fields(record, fields, &given)) {
        return false;
    }
    int operands = instruction->operand_count = (int)Py_SIZE(given.operands);
    int targets = instruction->target_count = (int)Py_SIZE(given.targets);
    self->program.most_places = Py_MAX(self->program.most_places, operands + targets);
    Ok ok = read_place(given.extent, &instruction->extent, self) &&
            reallocate((void *)&instruction->places, operands + targets, sizeof(Place));
    for (int i = 0; ok && i < operands + targets; i++) {
        PyObject *place = i < operands ? given.operands->ob_item[i] : given.targets->ob_item[i - operands];
        ok = read_place(place, &instruction->places[i], self);
    }
    return ok;
}

static Ok read_instruction(PyObject *record, Instruction *instruction, ProgramObject *self) {
    static Field fields[] = {FIELD(Instruction, action),
                             FIELD(Instruction, units),
                             FIELD(Instruction, peer),
                             FIELD(Instruction, number),
                             FIELD(Instruction, divisor),
                             FIELD(Instruction, note),
                             NO_MORE_FIELDS};
    if (!read_fields(record, fields, instruction) || !read_places(record, instruction, self)) {
        return false;
    }
    Action action = instruction->action;
    if (action == SEND || action == RECEIVE || action == SEND_CHECK || action == RECEIVE_CHECK || action == WAIT) {
        self->program.most_messages = Py_MAX(self->program.most_messages, instruction->number + 1);
    } else if (action == AWAIT || action == AWAIT_BANK || action == MEET) {
        self->neighbors = Py_MAX(self->neighbors, instruction->peer + 1);
    }
    bool is_check = action == SEND_CHECK || action == RECEIVE_CHECK || action == COMPARE;
    return require((unsigned)action < ACTIONS, "unknown action") &&
           require(!is_check || instruction->operand_count + instruction->target_count == 1,
                   "a check needs one place") &&
           require(action != COMBINE || (instruction->operand_count && instruction->target_count), "empty COMBINE");
}

typedef struct {
    Stage stage;
    PyTupleObject *instructions;
} GivenStage;

static Ok read_stage(PyObject *record, Stage *stage, ProgramObject *self) {
    static Field fields[] = {
        FIELD(GivenStage, instructions),
        FIELD_AS("chunks", GivenStage, stage.chunks),
        FIELD_AS("merged", GivenStage, stage.merged),
        FIELD_AS("per_chunk", GivenStage, stage.per_chunk),
        FIELD_AS("capacity", GivenStage, stage.capacity),
        FIELD_AS("cells", GivenStage, stage.cells),
        FIELD_AS("uses_banks", GivenStage, stage.uses_banks),
        FIELD_AS("repeats", GivenStage, stage.repeats),
        NO_MORE_FIELDS,
    };
    GivenStage given = {0};
    if (!read_fields(record, fields, &given)) {
        return false;
    }
    *stage = given.stage;
    self->neighbors = Py_MAX(self->neighbors, (int)stage->uses_banks);
    Ok ok = require(stage->chunks > 0 && stage->per_chunk > 0 && stage->capacity > 0,
                    "a stage needs chunks, units and capacity") &&
            reallocate((void *)&stage->instructions, Py_SIZE(given.instructions), sizeof(Instruction));
    for (; ok && stage->length < Py_SIZE(given.instructions); stage->length++) {
        ok = read_instruction(given.instructions->ob_item[stage->length], &stage->instructions[stage->length], self);
    }
    return ok;
}

/* The fields of a `ProgramSource`. */
typedef struct {
    PyObject *description;
    PyTupleObject *stages;
    PyObject *dtype;
    PyObject *op;
    int64_t itemsize;
    int64_t inbox_offset;
    int64_t scratch_nbytes;
    uint64_t identity;
    int64_t note;
} Source;

static Ok read_program(PyObject *record, ProgramObject *self) {
    static Field fields[] = {FIELD(Source, description),    FIELD(Source, stages),
                             FIELD(Source, dtype),          FIELD(Source, op),
                             FIELD(Source, itemsize),       FIELD(Source, inbox_offset),
                             FIELD(Source, scratch_nbytes), FIELD(Source, identity),
                             FIELD(Source, note),           NO_MORE_FIELDS};
    Source source;
    int type = 0;
    int op = 0;
    if (!read_fields(record, fields, &source) || !look_up(source.dtype, NUMBER_NAMES, &type) ||
        !look_up(source.op, OPERATOR_NAMES, &op)) {
        return false;
    }
    Program *program = &self->program;
    *program = (Program){
        .type = (NumberType)type,
        .op = (Operator)op,
        .itemsize = source.itemsize,
        .inbox_offset = source.inbox_offset,
        .identity = source.identity,
        .note = source.note,
    };
    self->description = Py_NewRef(source.description);
    self->scratch_nbytes = source.scratch_nbytes;
    Ok ok = reallocate((void *)&program->stages, Py_SIZE(source.stages), sizeof(Stage));
    for (; ok && program->length < Py_SIZE(source.stages); program->length++) {
        ok = read_stage(source.stages->ob_item[program->length], &program->stages[program->length], self);
    }
    return ok;
}

static void program_dealloc(ProgramObject *self) {
    for (int i = 0; i < self->program.length; i++) {
        Stage *stage = &self->program.stages[i];
        for (int j = 0; j < stage->length; j++) {
            PyMem_Free(stage->instructions[j].places);
        }
        PyMem_Free(stage->instructions);
    }
    PyMem_Free(self->program.stages);
    Py_XDECREF(self->description);
    Py_TYPE(self)->tp_free(self);
}

static PyObject *program_new(PyTypeObject *type, PyObject *arguments, PyObject *Py_UNUSED(keywords)) {
    PyObject *record = NULL;
    Ok ok = PyArg_UnpackTuple(arguments, "Program", 1, 1, &record);
    ProgramObject *self = ok ? (ProgramObject *)type->tp_alloc(type, 0) : NULL;
    if (self && !read_program(record, self)) {
        Py_CLEAR(self);
    }
    return (PyObject *)self;
}

PyTypeObject ProgramType = {
    .ob_base = {PyObject_HEAD_INIT(NULL) 0},
    .tp_name = "hpcdist.kernels._engine.Program",
    .tp_basicsize = sizeof(ProgramObject),
    .tp_new = program_new,
    .tp_dealloc = (destructor)program_dealloc,
};

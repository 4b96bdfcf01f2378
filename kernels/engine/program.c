/* The type `Program`: a copy in C structs of the named tuples of `hpcdist.schedule.unbound`. */
#include "module.h"

static const char *const NUMBER_NAMES[] = {
    "float64", "float32", "float16", "bfloat16", "complex64", "complex128", "int8", "int16",
    "int32",   "int64",   "uint8",   "uint16",   "uint32",    "uint64",     "bool", NULL,
};
static const char *const OPERATOR_NAMES[] = {"sum", "prod", "max", "min", "band", "bor", "bxor", NULL};

/* Return the index of `name`, or set an exception and return -1. */
static int index_of(const char *name, const char *const *names) {
    for (int i = 0; names[i]; i++) {
        if (strcmp(name, names[i]) == 0) {
            return i;
        }
    }
    PyErr_Format(PyExc_ValueError, "the engine has no dtype or operator '%s'", name);
    return -1;
}

/* Return zero-filled memory for `count` items, or set an exception and return NULL. */
static void *allocate(Py_ssize_t count, size_t size) {
    void *memory = PyMem_Calloc((size_t)count, size);
    return memory ? memory : PyErr_NoMemory();
}

static bool require(bool condition, const char *rule) {
    if (!condition) {
        PyErr_Format(PyExc_ValueError, "invalid program: %s", rule);
    }
    return condition;
}

static bool parse_place(PyObject *tuple, Place *place) {
    int region = 0;
    long long unit = 0;
    if (!PyArg_ParseTuple(tuple, "iLid", &region, &unit, &place->neighbor, &place->factor)) {
        return false;
    }
    place->region = (Region)region;
    place->unit = unit;
    return require(region >= 0 && region < REGIONS, "unknown region");
}

static bool parse_places(PyObject *operands, PyObject *targets, Instruction *instruction) {
    instruction->operand_count = (int)PyTuple_GET_SIZE(operands);
    instruction->target_count = (int)PyTuple_GET_SIZE(targets);
    Place *place = instruction->places =
        allocate(instruction->operand_count + instruction->target_count, sizeof(Place));
    bool ok = place != NULL;
    for (int i = 0; ok && i < instruction->operand_count; i++) {
        ok = parse_place(PyTuple_GET_ITEM(operands, i), place++);
    }
    for (int i = 0; ok && i < instruction->target_count; i++) {
        ok = parse_place(PyTuple_GET_ITEM(targets, i), place++);
    }
    return ok;
}

static bool parse_instruction(PyObject *tuple, Instruction *instruction, Program *program) {
    int action = 0;
    int step = 0;
    long long units = 0;
    PyObject *extent = NULL;
    PyObject *operands = NULL;
    PyObject *targets = NULL;
    if (!PyArg_ParseTuple(tuple, "iiLO!O!O!iid", &action, &step, &units, &PyTuple_Type, &extent, &PyTuple_Type,
                          &operands, &PyTuple_Type, &targets, &instruction->peer, &instruction->number,
                          &instruction->divisor) ||
        !parse_place(extent, &instruction->extent) || !parse_places(operands, targets, instruction)) {
        return false;
    }
    instruction->action = (Action)action;
    instruction->units = units;
    program->most_places = Py_MAX(program->most_places, instruction->operand_count + instruction->target_count);
    if (action == WAIT) {
        program->most_messages = Py_MAX(program->most_messages, instruction->number + 1);
    }
    return require(action >= 0 && action < ACTIONS, "unknown action") &&
           require(action != COMBINE || (instruction->operand_count && instruction->target_count), "empty COMBINE");
}

static bool parse_stage(PyObject *tuple, Stage *stage, Program *program) {
    PyObject *instructions = NULL;
    int uses_banks = 0;
    int repeats = 0;
    long long sizes[5];
    if (!PyArg_ParseTuple(tuple, "O!LLLLLpp", &PyTuple_Type, &instructions, &sizes[0], &sizes[1], &sizes[2], &sizes[3],
                          &sizes[4], &uses_banks, &repeats)) {
        return false;
    }
    *stage = (Stage){
        .instructions = allocate(PyTuple_GET_SIZE(instructions), sizeof(Instruction)),
        .uses_banks = uses_banks,
        .repeats = repeats,
        .chunks = sizes[0],
        .merged = sizes[1],
        .per_chunk = sizes[2],
        .capacity = sizes[3],
        .cells = sizes[4],
    };
    bool ok = stage->instructions && require(stage->chunks > 0 && stage->per_chunk > 0 && stage->capacity > 0,
                                             "a stage needs chunks, units and capacity");
    for (; ok && stage->length < PyTuple_GET_SIZE(instructions); stage->length++) {
        ok = parse_instruction(PyTuple_GET_ITEM(instructions, stage->length), &stage->instructions[stage->length],
                               program);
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
    PyObject *description = NULL;
    PyObject *stages = NULL;
    const char *dtype = NULL;
    const char *op = NULL;
    long long itemsize = 0;
    long long inbox_offset = 0;
    unsigned long long identity = 0;
    if (!PyArg_ParseTuple(arguments, "OO!ssLLK", &description, &PyTuple_Type, &stages, &dtype, &op, &itemsize,
                          &inbox_offset, &identity)) {
        return NULL;
    }
    int number_index = index_of(dtype, NUMBER_NAMES);
    int op_index = number_index < 0 ? -1 : index_of(op, OPERATOR_NAMES);
    ProgramObject *self = op_index < 0 ? NULL : (ProgramObject *)type->tp_alloc(type, 0);
    if (!self) {
        return NULL;
    }
    self->description = Py_NewRef(description);
    Program *program = &self->program;
    *program = (Program){
        .stages = allocate(PyTuple_GET_SIZE(stages), sizeof(Stage)),
        .type = (NumberType)number_index,
        .op = (Operator)op_index,
        .itemsize = itemsize,
        .inbox_offset = inbox_offset,
        .identity = identity,
    };
    bool ok = program->stages != NULL;
    for (; ok && program->length < PyTuple_GET_SIZE(stages); program->length++) {
        ok = parse_stage(PyTuple_GET_ITEM(stages, program->length), &program->stages[program->length], program);
    }
    if (!ok) {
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

#include "entries.h"

/* The program for one kind of call and one size class. `hpcdist.collectives.run.host.arguments.Entry` describes
 * it. */
struct Entry {
    PyObject *record; /* owns the objects below */
    PyObject *collective;
    PyObject *dtype;
    PyObject *op;
    PyObject *mpi_op;
    PyObject *algorithm;
    PyObject *root;
    PyObject *program;
    PyObject *shared_type;
    Holds holds[2]; /* `buffer` and `out` */
    bool has_out;
    bool has_counts;
    bool is_in_place;
    bool is_even;
    bool sends_input;
    int64_t smallest;
    int64_t largest;
    int rank;
    int size;
};

static Field entry_fields[] = {
    FIELD(Entry, collective),
    FIELD(Entry, dtype),
    FIELD(Entry, op),
    FIELD(Entry, mpi_op),
    FIELD(Entry, algorithm),
    FIELD(Entry, root),
    FIELD(Entry, program),
    FIELD(Entry, shared_type),
    FIELD_AS("buffer_holds", Entry, holds[0]),
    FIELD_AS("out_holds", Entry, holds[1]),
    FIELD(Entry, has_out),
    FIELD(Entry, has_counts),
    FIELD(Entry, is_in_place),
    FIELD(Entry, is_even),
    FIELD(Entry, sends_input),
    FIELD(Entry, smallest),
    FIELD(Entry, largest),
    FIELD(Entry, rank),
    FIELD(Entry, size),
    NO_MORE_FIELDS,
};

Ok add_entry(Entries *entries, PyObject *record) {
    Entry entry = {0};
    if (!read_fields(record, entry_fields, &entry)) {
        return false;
    }
    if (!PyArray_DescrCheck(entry.dtype) || !Py_IS_TYPE(entry.program, &ProgramType) || entry.size < 1) {
        return fail(PyExc_TypeError, "an entry needs a dtype, a Program and at least one rank");
    }
    Entry *items = PyMem_Realloc(entries->items, (size_t)(entries->count + 1) * sizeof(Entry));
    if (!items) {
        PyErr_NoMemory();
        return false;
    }
    entry.record = Py_NewRef(record);
    entries->items = items;
    entries->items[entries->count++] = entry;
    return true;
}

void clear_entries(Entries *entries) {
    Entries old = *entries;
    *entries = (Entries){NULL, 0, NULL};
    Py_XDECREF(old.fused);
    for (int i = 0; i < old.count; i++) {
        Py_DECREF(old.items[i].record);
    }
    PyMem_Free(old.items);
}

/* --- matching --- */

/* Compare strings and integers by value, and anything else by identity. This runs no Python code. */
static inline bool is_same(PyObject *a, PyObject *b) {
    return a == b || (Py_TYPE(a) == Py_TYPE(b) && (PyUnicode_CheckExact(a) || PyLong_CheckExact(a)) &&
                      PyObject_RichCompareBool(a, b, Py_EQ) == 1);
}

/* NumPy has two type numbers for 64-bit integers: long and long long. */
static inline bool has_dtype(PyArrayObject *array, PyArray_Descr *dtype) {
    PyArray_Descr *own = PyArray_DESCR(array);
    return own == dtype || (own->kind == dtype->kind && PyDataType_ELSIZE(own) == PyDataType_ELSIZE(dtype) &&
                            PyArray_EquivTypes(own, dtype));
}

/* Return the length of the whole array if the call is of the entry's kind, and otherwise -1. */
static inline int64_t count_for(const Entry *entry, PyObject *const *arguments, const Call *counts) {
    if (entry->collective != arguments[COLLECTIVE] || entry->has_out != (arguments[OUT] != Py_None) ||
        entry->has_counts != (counts != NULL)) {
        return -1;
    }
    int64_t count = 0;
    bool has_whole = false;
    for (int i = 0; i < 2; i++) {
        PyArrayObject *array = (PyArrayObject *)arguments[BUFFER + i];
        if (entry->holds[i] == NOTHING) {
            continue;
        }
        if (!PyArray_CheckExact(array) || !has_dtype(array, (PyArray_Descr *)entry->dtype)) {
            return -1;
        }
        count = has_whole ? count : size_of(array) * (entry->holds[i] == PART ? entry->size : 1);
        has_whole |= entry->holds[i] == WHOLE;
    }
    int64_t padded = counts ? counts->largest * entry->size : count;
    bool fits = padded >= entry->smallest && padded <= entry->largest && is_same(entry->root, arguments[ROOT]) &&
                (is_same(entry->op, arguments[OP]) || entry->mpi_op == arguments[OP]) &&
                is_same(entry->algorithm, arguments[ALGORITHM]);
    return !fits ? -1 : counts ? counts->starts[SOURCE][entry->size] : count;
}

static bool is_based_on(PyObject *object, PyObject *type) {
    while (object && PyArray_Check(object)) {
        object = PyArray_BASE((PyArrayObject *)object);
    }
    return object && (PyObject *)Py_TYPE(object) == type;
}

/* Set the address that element 0 of the whole array would have in argument `i`. Return whether the array is valid. */
static inline bool locate(const Entry *entry, int i, PyArrayObject *array, Part part, Call *call) {
    bool must_be_writable = i == TARGET || entry->is_in_place || entry->sends_input;
    int flags = NPY_ARRAY_C_CONTIGUOUS | (must_be_writable ? NPY_ARRAY_WRITEABLE : 0);
    if (!PyArray_CHKFLAGS(array, flags) ||
        (entry->shared_type != Py_None && is_based_on((PyObject *)array, entry->shared_type))) {
        return false;
    }
    call->arrays[i] = PyArray_BYTES(array);
    if (entry->holds[i] == WHOLE) {
        return !call->starts[i] || size_of(array) == call->starts[i][entry->size];
    }
    call->arrays[i] -= part.first * PyArray_ITEMSIZE(array);
    return size_of(array) == part.count;
}

/* Two arrays may overlap only if one is this rank's part of the other. */
static inline bool is_valid_pair(const Entry *entry, PyArrayObject *buffer, PyArrayObject *out, const Call *call) {
    uintptr_t one = (uintptr_t)PyArray_BYTES(buffer);
    uintptr_t other = (uintptr_t)PyArray_BYTES(out);
    bool overlap = one < other + (uintptr_t)PyArray_NBYTES(out) && other < one + (uintptr_t)PyArray_NBYTES(buffer);
    if (entry->holds[0] == entry->holds[1]) {
        return !overlap && (entry->has_counts || PyArray_SAMESHAPE(buffer, out));
    }
    return !overlap || call->arrays[SOURCE] == call->arrays[TARGET];
}

static inline Result run_entry(Runner *runner, const Entry *entry, PyObject *const *arguments, int64_t count,
                               const Call *counts, Part part) {
    PyArrayObject *buffer = (PyArrayObject *)arguments[BUFFER];
    PyArrayObject *out = (PyArrayObject *)arguments[OUT];
    const Holds *holds = entry->holds;
    Call call = {.count = count, .key = (uint64_t)count};
    if (counts) {
        call = *counts;
        call.count = count;
    }
    if ((entry->is_even && count % entry->size) || (holds[0] && !locate(entry, SOURCE, buffer, part, &call)) ||
        (holds[1] && !locate(entry, TARGET, out, part, &call)) ||
        (holds[0] && holds[1] && !is_valid_pair(entry, buffer, out, &call))) {
        return REFUSED;
    }
    call.arrays[SOURCE] = call.arrays[holds[0] ? SOURCE : TARGET];
    call.arrays[TARGET] = call.arrays[holds[1] ? TARGET : SOURCE];
    Result result = run_call(runner, (ProgramObject *)entry->program, &call);
    if (result != REFUSED &&
        runner->is_running) { /* a signal handler may raise before Python can keep the arrays alive */
        runner->held[SOURCE] = Py_NewRef(buffer);
        runner->held[TARGET] = Py_NewRef(out);
    }
    return result;
}

Result enter(Entries *entries, Runner *runner, PyObject *const *arguments, const Call *counts, Part *part) {
    for (int i = 0; !runner->is_running && i < entries->count; i++) {
        int64_t count = count_for(&entries->items[i], arguments, counts);
        if (count < 0) {
            continue;
        }
        if (i > 0) { /* frequent calls move to the front */
            Entry found = entries->items[i];
            entries->items[i] = entries->items[i / 2];
            entries->items[i / 2] = found;
        }
        const Entry *entry = &entries->items[i / 2];
        const int64_t *own = counts ? &counts->starts[SOURCE][entry->rank] : NULL;
        part->first = own ? own[0] : count * entry->rank / entry->size;
        part->count = (own ? own[1] : count * (entry->rank + 1) / entry->size) - part->first;
        return run_entry(runner, entry, arguments, count, counts, *part);
    }
    return REFUSED;
}

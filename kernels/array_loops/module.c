/* The module `hpcdist.kernels._loops`. Each function checks the lengths and alignment of its contiguous arrays, and
 * runs a loop without the GIL. The callers are responsible for the dtypes, which _loops.pyi lists. */
#include "arguments.h"

enum { MAX_BASE = 1 << 24 }; /* float32 holds every digit exactly */

/* --- Codecs --- */

/* This avoids log2(), whose symbol would make a wheel need glibc 2.29. */
static bool fit_in_word(int digits, int base) {
    __uint128_t power = 1;
    for (int digit = 0; digit < digits; digit++) {
        power *= (unsigned)base;
        if (power - 1 > UINT64_MAX) {
            return false;
        }
    }
    return true;
}

static PyObject *run_packing(void (*loop)(Packing), const char *format, PyObject *args) {
    BUFFER codes = {0}, words = {0};
    int digits = 0, base = 0;
    if (!PyArg_ParseTuple(args, format, &codes, &words, &digits, &base) ||
        !require(base >= 2 && base <= MAX_BASE, "base must be from 2 to 2**24") ||
        !require(digits >= 2 && fit_in_word(digits, base), "digits must be at least 2, and fit in 64 bits")) {
        return NULL;
    }
    Packing job = {codes.buf, words.buf, length(&words, sizeof(uint64_t)), (size_t)digits, (uint32_t)base};
    if (!holds(&words, "words", job.count, sizeof(uint64_t)) ||
        !holds(&codes, "codes", job.digits * job.count, sizeof(float))) {
        return NULL;
    }
    WITHOUT_GIL(loop(job));
    Py_RETURN_NONE;
}

/* `format` takes the first 3 to 6 of the arguments (values, block, scales, codes, base, drawn). */
static PyObject *run_blocks(void (*loop)(Blocks), size_t scales_per_block, const char *format, PyObject *args) {
    BUFFER values = {0}, scales = {0}, codes = {0}, drawn = {0};
    Py_ssize_t block = 0;
    int base = 0;
    if (!PyArg_ParseTuple(args, format, &values, &block, &scales, &codes, &base, &drawn) ||
        !require(block > 0, "block must be positive")) {
        return NULL;
    }
    Blocks job = {values.buf, codes.buf, scales.buf, drawn.buf, length(&values, sizeof(float)), (size_t)block, base};
    size_t blocks = (job.count + job.block - 1) / job.block;
    if (!holds(&values, "values", job.count, sizeof(float)) ||
        !holds(&scales, "scales", blocks * scales_per_block, sizeof(float)) ||
        (codes.obj && !holds(&codes, "codes", job.count, sizeof(float))) ||
        (drawn.obj && !holds(&drawn, "drawn", job.count, sizeof(uint16_t)))) {
        return NULL;
    }
    WITHOUT_GIL(loop(job));
    Py_RETURN_NONE;
}

/* --- Rows --- */

typedef struct {
    Py_buffer matrix, where, terms, weight;
} PartBuffers;

/* Check that the part has a count of terms for each row of `job`, and that each term is a row of its matrix. */
static bool check_part(const PartBuffers *part, const Rows *job) {
    if (!holds(&part->terms, "terms", job->count, sizeof(int64_t))) {
        return false;
    }
    const int64_t *terms = part->terms.buf, *where = part->where.buf;
    size_t total = 0, rows = length(&part->matrix, job->row_nbytes);
    for (size_t row = 0; row < job->count; row++) {
        if (terms[row] < 0 || __builtin_add_overflow(total, terms[row], &total)) {
            return require(false, "terms must be counts of rows");
        }
    }
    if (!holds(&part->where, "where", total, sizeof(int64_t)) || !holds(&part->matrix, "matrix", rows, job->itemsize) ||
        (part->weight.obj && !holds(&part->weight, "weight", total, job->itemsize))) {
        return false;
    }
    for (size_t term = 0; term < total; term++) {
        if ((size_t)where[term] >= rows) {
            PyErr_Format(PyExc_IndexError, "row %lld is outside a matrix of %zu rows", (long long)where[term], rows);
            return false;
        }
    }
    return true;
}

static bool parse_parts(Rows *job, PartBuffers *buffers, const char *format, PyObject *parts) {
    for (size_t i = 0; i < job->part_count; i++) {
        PartBuffers *part = &buffers[i];
        if (!PyArg_Parse(PyTuple_GetItem(parts, (Py_ssize_t)i), format, &part->matrix, &part->where, &part->terms,
                         &part->weight) ||
            !check_part(part, job)) {
            return false;
        }
        job->parts[i] = (Part){part->matrix.buf, part->where.buf, part->terms.buf, part->weight.buf};
    }
    return true;
}

static PyObject *run_rows(void (*loop)(Rows), Rows job, const char *part_format, PyObject *parts) {
    job.part_count = (size_t)PyTuple_Size(parts);
    job.parts = PyMem_Calloc(job.part_count, sizeof *job.parts);
    PartBuffers *buffers = PyMem_Calloc(job.part_count, sizeof *buffers);
    if (!job.parts || !buffers) {
        PyErr_NoMemory();
    } else if (parse_parts(&job, buffers, part_format, parts)) {
        WITHOUT_GIL(loop(job));
    }
    for (size_t i = 0; buffers && i < job.part_count; i++) {
        PyBuffer_Release(&buffers[i].matrix);
        PyBuffer_Release(&buffers[i].where);
        PyBuffer_Release(&buffers[i].terms);
        PyBuffer_Release(&buffers[i].weight);
    }
    PyMem_Free(buffers);
    PyMem_Free(job.parts);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

static PyObject *py_spread_rows(PyObject *Py_UNUSED(module), PyObject *args) {
    BUFFER source = {0};
    PyObject *parts = NULL;
    Py_ssize_t row_nbytes = 0;
    int non_temporal = 0;
    if (!PyArg_ParseTuple(args, "y*nO!p", &source, &row_nbytes, &PyTuple_Type, &parts, &non_temporal) ||
        !require(row_nbytes > 0, "row_nbytes must be positive")) {
        return NULL;
    }
    Rows job = {.matrix = source.buf, .row_nbytes = (size_t)row_nbytes, .itemsize = 1, .non_temporal = non_temporal};
    job.count = length(&source, job.row_nbytes);
    return run_rows(spread_rows, job, "(w*y*y*)", parts);
}

static PyObject *py_sum_rows(PyObject *Py_UNUSED(module), PyObject *args) {
    BUFFER out = {0}, scratch = {0};
    PyObject *parts = NULL;
    if (!PyArg_ParseTuple(args, "w*w*O!", &out, &scratch, &PyTuple_Type, &parts) ||
        !require(out.itemsize == sizeof(float) || out.itemsize == sizeof(double), "out must be float32 or float64") ||
        !require(scratch.len > 0 && scratch.len % out.itemsize == 0, "scratch must be one row of out")) {
        return NULL;
    }
    Rows job = {.matrix = out.buf, .row_nbytes = (size_t)scratch.len, .itemsize = (size_t)out.itemsize};
    job.count = length(&out, job.row_nbytes);
    job.scratch = scratch.buf;
    if (!holds(&out, "out", job.count, job.itemsize) || !holds(&scratch, "scratch", 1, job.itemsize)) {
        return NULL;
    }
    return run_rows(sum_rows, job, "(y*y*y*y*)", parts);
}

/* Fill the rows of `out` from their offsets in a file. Return the number of rows before an error or a short read. */
static PyObject *py_read_rows(PyObject *Py_UNUSED(module), PyObject *args) {
    BUFFER offsets = {0}, out = {0};
    int descriptor = 0;
    if (!PyArg_ParseTuple(args, "iy*w*", &descriptor, &offsets, &out) ||
        !holds(&offsets, "offsets", 1, sizeof(int64_t))) {
        return NULL;
    }
    const int64_t *starts = offsets.buf;
    size_t count = length(&offsets, sizeof(int64_t)), width = (size_t)out.len / count, done = 0;
    PyThreadState *thread = PyEval_SaveThread();
    while (done < count && pread(descriptor, (char *)out.buf + done * width, width, starts[done]) == (ssize_t)width) {
        done++;
    }
    PyEval_RestoreThread(thread);
    return PyLong_FromSize_t(done);
}

/* --- Averages --- */

static PyObject *run_average(void (*loop)(Average), const char *format, PyObject *args) {
    BUFFER accumulator = {0}, array = {0};
    int kind = 0, ranks = 1;
    if (!PyArg_ParseTuple(args, format, &kind, &accumulator, &array, &ranks) ||
        !require(kind >= FLOAT16 && kind <= INT64, "kind must be an index into WIDENED_DTYPES") ||
        !require(ranks > 0, "ranks must be positive")) {
        return NULL;
    }
    size_t itemsize = kind == INT64 ? sizeof(int64_t) : kind == INT32 ? sizeof(int32_t) : sizeof(uint16_t);
    Average job = {(Widened)kind, accumulator.buf, array.buf, length(&array, itemsize), ranks};
    bool is_split = kind == INT32 || kind == INT64;
    if (!holds(&array, "array", job.count, itemsize) ||
        !holds(&accumulator, "accumulator", is_split ? 2 * job.count : job.count,
               is_split ? itemsize : sizeof(float))) {
        return NULL;
    }
    WITHOUT_GIL(loop(job));
    Py_RETURN_NONE;
}

/* --- Exact sums --- */

static PyObject *py_add_exactly(PyObject *Py_UNUSED(module), PyObject *args) {
    BUFFER limbs = {0}, values = {0};
    if (!PyArg_ParseTuple(args, "w*y*", &limbs, &values)) {
        return NULL;
    }
    ExactSum job = {limbs.buf, values.buf, length(&values, sizeof(double))};
    if (!holds(&limbs, "limbs", EXACT_LIMBS + 1, sizeof(int64_t)) ||
        !holds(&values, "values", job.count, sizeof(double))) {
        return NULL;
    }
    WITHOUT_GIL(add_exactly(job));
    Py_RETURN_NONE;
}

/* --- The module --- */

/* Define the Python function for the loop `name`. In the formats, y* is an input array and w* an output array. */
#define ENTRY(name, run, ...)                                                                                          \
    static PyObject *py_##name(PyObject *Py_UNUSED(module), PyObject *args) { return run(name, __VA_ARGS__, args); }

ENTRY(pack, run_packing, "y*w*ii")
ENTRY(unpack, run_packing, "w*y*ii")
ENTRY(largest, run_blocks, 1, "y*nw*")
ENTRY(to_levels, run_blocks, 1, "y*ny*w*i|y*")
ENTRY(from_levels, run_blocks, 1, "w*ny*y*i")
ENTRY(to_signs, run_blocks, 2, "y*nw*w*")
ENTRY(from_signs, run_blocks, 2, "w*ny*y*")
ENTRY(widen, run_average, "iw*y*")
ENTRY(narrow, run_average, "iy*w*i")

#define METHOD(name) {#name, py_##name, METH_VARARGS, NULL}

static PyMethodDef methods[] = {
    METHOD(pack),        METHOD(unpack),        METHOD(largest),
    METHOD(to_levels),   METHOD(from_levels),   METHOD(to_signs),
    METHOD(from_signs),  METHOD(spread_rows),   METHOD(sum_rows),
    METHOD(read_rows),   METHOD(widen),         METHOD(narrow),
    METHOD(add_exactly), METHOD(update),        METHOD(sum_squares),
    METHOD(pack_layers), METHOD(unpack_layers), {0},
};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "hpcdist.kernels._loops",
    .m_doc = "Compiled loops of codecs, mixture-of-experts layers, averages, exact sums and optimizers.",
    .m_methods = methods,
};

PyMODINIT_FUNC PyInit__loops(void) { return PyModuleDef_Init(&definition); }

#include "buffers.h"

/* Fail unless the specification is one that this code reads. */
static inline Ok expect(bool is_usual) { return is_usual || fail(PyExc_ValueError, "unusual buffer"); }

/* --- DLPack --- */

enum { DL_CPU = 1, DL_PINNED = 3 };
enum { DL_INT = 0, DL_UINT = 1, DL_FLOAT = 2, DL_COMPLEX = 5, DL_BOOL = 6 };

/* DLTensor, whose layout is part of DLPack's stable ABI. */
typedef struct {
    char *data;
    int32_t device_type;
    int32_t device_id;
    int32_t ndim;
    uint8_t code;
    uint8_t bits;
    uint16_t lanes;
    const int64_t *shape;
    const int64_t *strides;
    uint64_t byte_offset;
} Tensor;

/* Return the buffer protocol's format for a tensor's elements, or NULL. */
static const char *format_of(const Tensor *tensor) {
    static const char *const formats[][5] = {
        [DL_INT] = {"b", "h", "i", "l"},
        [DL_UINT] = {"B", "H", "I", "L"},
        [DL_FLOAT] = {0, "e", "f", "d"},
        [DL_COMPLEX] = {0, 0, 0, "Zf", "Zd"},
        [DL_BOOL] = {"?"},
    };
    for (int width = 0; tensor->lanes == 1 && tensor->code <= DL_BOOL && width < 5; width++) {
        if (tensor->bits == 8 << width) {
            return formats[tensor->code][width];
        }
    }
    return NULL;
}

/* Return the bytes of a C-contiguous tensor, and otherwise -1. */
static Py_ssize_t length_of(const Tensor *tensor) {
    int64_t count = 1;
    for (int axis = tensor->ndim - 1; axis >= 0; axis--) {
        if (tensor->strides && tensor->shape[axis] > 1 && tensor->strides[axis] != count) {
            return -1;
        }
        count *= tensor->shape[axis];
    }
    return (Py_ssize_t)count * tensor->bits / 8;
}

static PyObject *export_tensor(PyObject *owner, bool *is_on_device) {
    PyObject *device = PyObject_CallMethod(owner, "__dlpack_device__", NULL);
    int kind = 0;
    int number = 0;
    Ok is_known = device && expect(PyTuple_Check(device)) && PyArg_ParseTuple(device, "ii", &kind, &number);
    Py_XDECREF(device);
    PyObject *export = is_known ? PyObject_GetAttrString(owner, "__dlpack__") : NULL;
    PyObject *keywords = export && kind != DL_CPU ? Py_BuildValue("{si}", "stream", -1) : NULL; /* do not synchronize */
    PyObject *capsule = export && !PyErr_Occurred() ? PyObject_VectorcallDict(export, NULL, 0, keywords) : NULL;
    Py_XDECREF(export);
    Py_XDECREF(keywords);
    *is_on_device = kind != DL_CPU && kind != DL_PINNED;
    return capsule;
}

static Ok open_tensor(Buffer *buffer) {
    Py_buffer *view = &buffer->view;
    *view = (Py_buffer){.obj = export_tensor(buffer->owner, &buffer->is_on_device)};
    const Tensor *tensor = view->obj ? PyCapsule_GetPointer(view->obj, "dltensor") : NULL;
    if (!tensor) {
        return false;
    }
    view->buf = tensor->data + tensor->byte_offset;
    view->len = length_of(tensor);
    view->format = (char *)format_of(tensor);
    return expect(view->len >= 0 && view->format);
}

/* --- datatypes --- */

static Ok read_integer(PyObject *number, Py_ssize_t *value) {
    *value = PyLong_CheckExact(number) ? PyLong_AsSsize_t(number) : PyNumber_AsSsize_t(number, PyExc_OverflowError);
    return *value >= 0 || (!PyErr_Occurred() && expect(false));
}

static Ok read_attribute(PyObject *object, PyObject **name, const char *text, Py_ssize_t *value) {
    *name = *name ? *name : PyUnicode_InternFromString(text);
    PyObject *number = *name ? PyObject_GetAttr(object, *name) : NULL;
    Ok is_read = number && read_integer(number, value);
    Py_XDECREF(number);
    return is_read;
}

static Ok set_type(Buffer *buffer, PyObject *type) {
    buffer->has_type = true;
    buffer->type = type;
    buffer->size = buffer->extent = PyLong_AsSsize_t(PyTuple_GET_ITEM(type, TYPE_SIZE));
    return true;
}

static Ok read_type_code(Vocabulary *vocabulary, PyObject *code, Buffer *buffer) {
    PyObject *type = PyDict_GetItemWithError((PyObject *)vocabulary->datatypes.dict, code);
    if (!type) {
        type = PyObject_GetItem((PyObject *)vocabulary->datatypes.dict, code);
        Py_XDECREF(type); /* the dict has added it */
    }
    return type && set_type(buffer, type);
}

static Ok read_datatype(Vocabulary *vocabulary, PyObject *datatype, Buffer *buffer) {
    static PyObject *size = NULL;
    static PyObject *extent = NULL;
    if (PyUnicode_Check(datatype)) {
        return read_type_code(vocabulary, datatype, buffer);
    }
    if (!PyObject_TypeCheck(datatype, vocabulary->datatype_class)) {
        return expect(datatype == Py_None);
    }
    PyObject *type = find_constant(&vocabulary->handles, &vocabulary->datatypes, datatype);
    if (type) {
        return set_type(buffer, type);
    }
    buffer->has_type = true;
    bool needs_extent = buffer->count < 0 || buffer->displacement;
    return read_attribute(datatype, &size, "size", &buffer->size) &&
           (!needs_extent || (read_attribute(datatype, &extent, "extent", &buffer->extent) && expect(buffer->extent)));
}

/* --- specifications --- */

static inline bool is_sequence(PyObject *object) { return PyList_Check(object) || PyTuple_Check(object); }

static Ok read_items(Vocabulary *vocabulary, PyObject *specification, Buffer *buffer) {
    if (!is_sequence(specification)) {
        buffer->owner = Py_NewRef(specification);
        return true;
    }
    Py_ssize_t length = PySequence_Fast_GET_SIZE(specification);
    PyObject **items = PySequence_Fast_ITEMS(specification);
    if (!expect(length >= 2 && length <= 4)) {
        return false;
    }
    PyObject *count = items[1];
    PyObject *displacement = length == 4 ? items[2] : Py_None;
    PyObject *datatype = length > 2 ? items[length - 1] : Py_None;
    if (length == 2 && (PyUnicode_Check(count) || PyObject_TypeCheck(count, vocabulary->datatype_class))) {
        datatype = count;
        count = Py_None;
    } else if (length < 4 && is_sequence(count) && PySequence_Fast_GET_SIZE(count) == 2) {
        displacement = PySequence_Fast_GET_ITEM(count, 1);
        count = PySequence_Fast_GET_ITEM(count, 0);
    }
    buffer->owner = Py_NewRef(items[0]);
    return (count == Py_None || read_integer(count, &buffer->count)) &&
           (displacement == Py_None || read_integer(displacement, &buffer->displacement)) &&
           read_datatype(vocabulary, datatype, buffer);
}

static Ok open_view(Buffer *buffer, int flags) {
    return is_viewed_as_numbers(buffer->owner, &buffer->view) ||
           PyObject_GetBuffer(buffer->owner, &buffer->view, PyBUF_ANY_CONTIGUOUS | flags) == 0;
}

static Ok read_format(Vocabulary *vocabulary, Buffer *buffer) {
    const char *format = buffer->view.format ? buffer->view.format : "B";
    if (format == vocabulary->last_format) {
        return set_type(buffer, vocabulary->last_type);
    }
    PyObject *code = PyUnicode_FromString(format);
    Ok is_read = code && read_type_code(vocabulary, code, buffer);
    Py_XDECREF(code);
    if (is_read && !buffer->view.obj) { /* the formats of `is_viewed_as_numbers` are constants */
        vocabulary->last_format = format;
        vocabulary->last_type = buffer->type;
    }
    return is_read;
}

Ok open_buffer(Vocabulary *vocabulary, Buffer *buffer) {
    if (buffer->is_open) {
        return true;
    }
    PyBuffer_Release(&buffer->view);
    bool has_view = PyObject_CheckBuffer(buffer->owner);
    buffer->is_open = has_view ? open_view(buffer, buffer->has_type ? 0 : PyBUF_FORMAT) : open_tensor(buffer);
    if (!buffer->is_open || buffer->has_type) {
        return buffer->is_open;
    }
    return read_format(vocabulary, buffer);
}

/* Find a buffer's length as cheaply as possible. Exporting a tensor takes microseconds, and a format takes time too. */
static Ok read_length(Vocabulary *vocabulary, Buffer *buffer, Py_ssize_t *length) {
    static PyObject *nbytes = NULL;
    if (PyObject_CheckBuffer(buffer->owner)) {
        Ok is_viewed = open_view(buffer, 0);
        buffer->is_open = is_viewed && buffer->has_type;
        *length = buffer->view.len;
        return is_viewed;
    }
    if (read_attribute(buffer->owner, &nbytes, "nbytes", length)) {
        return true;
    }
    if (!PyErr_ExceptionMatches(PyExc_AttributeError)) {
        return false;
    }
    PyErr_Clear();
    Ok is_open = open_buffer(vocabulary, buffer);
    *length = buffer->view.len;
    return is_open;
}

Ok measure_buffer(Vocabulary *vocabulary, PyObject *specification, int blocks, Buffer *buffer) {
    *buffer = (Buffer){.count = -1, .size = 1, .extent = 1};
    if (!read_items(vocabulary, specification, buffer)) {
        return false;
    }
    if (!buffer->has_type && (buffer->count >= 0 || buffer->displacement) && !open_buffer(vocabulary, buffer)) {
        return false;
    }
    Py_ssize_t count = buffer->count;
    if (count < 0) {
        Py_ssize_t length = buffer->view.len;
        Py_ssize_t offset = 0;
        if ((!buffer->is_open && !read_length(vocabulary, buffer, &length)) ||
            !expect(!__builtin_mul_overflow(buffer->displacement, buffer->extent, &offset) && offset <= length)) {
            return false;
        }
        Py_ssize_t stride = buffer->extent * blocks;
        count = stride == 1 ? length - offset : (length - offset) / stride;
        if (!expect(count * stride == length - offset)) {
            return false;
        }
    }
    return expect(!__builtin_mul_overflow(count, buffer->size, &buffer->nbytes));
}

void close_buffer(Buffer *buffer) {
    PyBuffer_Release(&buffer->view);
    Py_CLEAR(buffer->owner);
}

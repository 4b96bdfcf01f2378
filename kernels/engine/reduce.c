#include "reduce.h"

#include "float_mode.h"
#include "halves.h"

enum { TILE = 2048 }; /* bytes of intermediate results, few enough to stay in the L1 cache */

static const size_t NUMBER_SIZES[] = {8, 4, 2, 2, 8, 16, 1, 2, 4, 8, 1, 2, 4, 8, 1};

/* One pass over two arrays. The result goes to `out` and `also`, which may be the same array. */
typedef struct {
    Operand left;
    Operand right;
    char *out;
    char *also;
    size_t count;
} Pass;

/* Store `result`, an expression of the elements `a` and `b`, for each pair of elements. */
#define FOR_EACH(Type, result)                                                                                         \
    {                                                                                                                  \
        typedef Type Number __attribute__((aligned(1), may_alias));                                                    \
        _Pragma("omp simd") for (size_t i = 0; i < pass.count; i++) {                                                  \
            Type a = ((const Number *)pass.left.address)[i];                                                           \
            Type b = ((const Number *)pass.right.address)[i];                                                          \
            ((Number *)pass.out)[i] = ((Number *)pass.also)[i] = (Type)(result);                                       \
        }                                                                                                              \
    }

/* The compiler may swap the operands of + and *, which decides between two NaNs. All ranks must keep the same one. */
#define ADD(a, b) ((a) + ((a) != (a) ? 0 : (b)))
#define MULTIPLY(a, b) ((a) * ((a) != (a) ? (a) : (b)))

/* The step of every all-reduce: two operands into one target, between two byte offsets. */
#define DEFINE_PAIR_SUM(name, Type)                                                                                    \
    INLINE void name(const Reduction *r, size_t from, size_t to) {                                                     \
        Type left = (Type)r->operands[0].factor;                                                                       \
        Type right = (Type)r->operands[1].factor;                                                                      \
        Type divisor = (Type)r->divisor;                                                                               \
        char *out = r->targets[0] + from;                                                                              \
        Pass pass = {{r->operands[0].address + from, 1},                                                               \
                     {r->operands[1].address + from, 1},                                                               \
                     out,                                                                                              \
                     out,                                                                                              \
                     (to - from) / sizeof(Type)};                                                                      \
        if (divisor != 1) {                                                                                            \
            FOR_EACH(Type, ADD(left * a, right * b) / divisor)                                                         \
        } else if (left != 1 || right != 1) {                                                                          \
            FOR_EACH(Type, ADD(left * a, right * b))                                                                   \
        } else {                                                                                                       \
            FOR_EACH(Type, ADD(a, b))                                                                                  \
        }                                                                                                              \
    }

#define DEFINE_FLOAT_PASS(name, Type)                                                                                  \
    INLINE void name(Operator op, Pass pass) {                                                                         \
        Type left = (Type)pass.left.factor;                                                                            \
        Type right = (Type)pass.right.factor;                                                                          \
        if (op == SUM && left == 1 && right == 1) {                                                                    \
            FOR_EACH(Type, ADD(a, b))                                                                                  \
        } else if (op == SUM) {                                                                                        \
            FOR_EACH(Type, ADD(left * a, right * b))                                                                   \
        } else if (op == PROD) {                                                                                       \
            FOR_EACH(Type, MULTIPLY(a, b))                                                                             \
        } else if (op == MAX) {                                                                                        \
            FOR_EACH(Type, (a > b) | (a != a) ? a : b)                                                                 \
        } else {                                                                                                       \
            FOR_EACH(Type, (a < b) | (a != a) ? a : b)                                                                 \
        }                                                                                                              \
    }

/* Integers wrap around, so only their order depends on the sign. */
#define DEFINE_INTEGER_PASS(name, Unsigned, Signed)                                                                    \
    INLINE void name(Operator op, bool is_signed, Pass pass) {                                                         \
        if (op == SUM) {                                                                                               \
            FOR_EACH(Unsigned, a + b)                                                                                  \
        } else if (op == PROD) {                                                                                       \
            FOR_EACH(Unsigned, 1U * a * b)                                                                             \
        } else if (op == BAND) {                                                                                       \
            FOR_EACH(Unsigned, (a & b))                                                                                \
        } else if (op == BOR) {                                                                                        \
            FOR_EACH(Unsigned, a | b)                                                                                  \
        } else if (op == BXOR) {                                                                                       \
            FOR_EACH(Unsigned, a ^ b)                                                                                  \
        } else if (op == LAND) {                                                                                       \
            FOR_EACH(Unsigned, (a != 0) & (b != 0))                                                                    \
        } else if (op == LOR) {                                                                                        \
            FOR_EACH(Unsigned, (a | b) != 0)                                                                           \
        } else if (op == LXOR) {                                                                                       \
            FOR_EACH(Unsigned, (a != 0) ^ (b != 0))                                                                    \
        } else if (is_signed) {                                                                                        \
            FOR_EACH(Signed, (a > b) == (op == MAX) ? a : b)                                                           \
        } else {                                                                                                       \
            FOR_EACH(Unsigned, (a > b) == (op == MAX) ? a : b)                                                         \
        }                                                                                                              \
    }

/* The textbook product, without fused multiply-adds, so that its bits do not depend on the CPU. The terms are
 * volatile because GCC 12 fuses this pattern with -march=native, in spite of -ffp-contract=off. */
#define DEFINE_COMPLEX_PRODUCT(name, Type)                                                                             \
    static void name(Pass pass) {                                                                                      \
        for (size_t at = 0; at < pass.count * 2 * sizeof(Type); at += 2 * sizeof(Type)) {                              \
            Type a[2];                                                                                                 \
            Type b[2];                                                                                                 \
            memcpy(a, pass.left.address + at, sizeof a);                                                               \
            memcpy(b, pass.right.address + at, sizeof b);                                                              \
            volatile Type terms[4] = {a[0] * b[0], a[1] * b[1], a[0] * b[1], a[1] * b[0]};                             \
            Type product[2] = {terms[0] - terms[1], terms[2] + terms[3]};                                              \
            memcpy(pass.out + at, product, sizeof product);                                                            \
            memcpy(pass.also + at, product, sizeof product);                                                           \
        }                                                                                                              \
    }

DEFINE_PAIR_SUM(add_float32, float)
DEFINE_PAIR_SUM(add_float64, double)
DEFINE_FLOAT_PASS(pass_float32, float)
DEFINE_FLOAT_PASS(pass_float64, double)
DEFINE_INTEGER_PASS(pass_8_bits, uint8_t, int8_t)
DEFINE_INTEGER_PASS(pass_16_bits, uint16_t, int16_t)
DEFINE_INTEGER_PASS(pass_32_bits, uint32_t, int32_t)
DEFINE_INTEGER_PASS(pass_64_bits, uint64_t, int64_t)
DEFINE_COMPLEX_PRODUCT(multiply_complex64, float)
DEFINE_COMPLEX_PRODUCT(multiply_complex128, double)

INLINE void pass_boolean(Operator op, Pass pass) {
    if (op == BXOR) {
        FOR_EACH(uint8_t, (a != 0) ^ (b != 0))
    } else if (op == SUM || op == MAX || op == BOR) {
        FOR_EACH(uint8_t, (a != 0) | (b != 0))
    } else {
        FOR_EACH(uint8_t, (a != 0) & (b != 0))
    }
}

INLINE void add_bfloat16(Pass pass) {
    float left = (float)pass.left.factor;
    float right = (float)pass.right.factor;
    FOR_EACH(uint16_t, to_bfloat16(ADD(left * from_bfloat16(a), right * from_bfloat16(b))))
}

INLINE void run_pass(NumberType type, Operator op, Pass pass) {
    switch (type) {
    case FLOAT64:
        pass_float64(op, pass);
        break;
    case FLOAT32:
    case FLOAT16: /* already widened */
        pass_float32(op, pass);
        break;
    case BFLOAT16:
        add_bfloat16(pass);
        break;
    case COMPLEX64:
        multiply_complex64(pass);
        break;
    case COMPLEX128:
        multiply_complex128(pass);
        break;
    case INT8:
    case UINT8:
        pass_8_bits(op, type == INT8, pass);
        break;
    case INT16:
    case UINT16:
        pass_16_bits(op, type == INT16, pass);
        break;
    case INT32:
    case UINT32:
        pass_32_bits(op, type == INT32, pass);
        break;
    case INT64:
    case UINT64:
        pass_64_bits(op, type == INT64, pass);
        break;
    case BOOLEAN:
        pass_boolean(op, pass);
        break;
    }
}

/* Write `source` times its factor, divided by `divisor`, to `out`. */
INLINE void scale(NumberType type, Operand source, double divisor, char *out, size_t count) {
    Pass pass = {source, source, out, out, count};
    if (type == FLOAT64) {
        FOR_EACH(double, ((void)b, a * source.factor / divisor))
    } else {
        FOR_EACH(float, ((void)b, a * (float)source.factor / (float)divisor))
    }
}

INLINE bool is_half(NumberType type) { return type == FLOAT16 || type == BFLOAT16; }

/* Return `count` elements of an operand from byte `at`, converted into `space` if they are 16-bit floats. */
INLINE Operand widened(NumberType type, Operand operand, size_t at, size_t count, float *space) {
    operand.address += at;
    if (type == FLOAT16) {
        widen_float16(space, (const Half *)operand.address, count);
    } else if (type == BFLOAT16) {
        widen_bfloat16(space, (const Half *)operand.address, count);
    }
    return is_half(type) ? (Operand){(const char *)space, operand.factor} : operand;
}

/* Store the accumulated `total` in all targets from byte `at`, rounded if they hold 16-bit floats. */
INLINE void store(const Reduction *r, NumberType type, float *total, size_t at, size_t count) {
    for (int i = 0; i < r->target_count; i++) {
        char *target = r->targets[i] + at;
        if (!is_half(type)) {
            copy_lines(target, (const char *)total, count * NUMBER_SIZES[type]);
        } else if (i > 0) {
            copy_lines(target, r->targets[0] + at, count * sizeof(Half));
        } else if (type == FLOAT16) {
            narrow_float16((Half *)target, total, count);
        } else {
            narrow_bfloat16((Half *)target, total, count);
        }
    }
}

/* Reduce tile by tile. If `is_direct`, the last pass writes the targets, and two operands then need no tiles. */
INLINE void reduce_tiles(const Reduction *r, NumberType type, bool is_direct) {
    _Alignas(CACHE_LINE) float total[TILE / sizeof(float)];
    _Alignas(CACHE_LINE) float spare[TILE / sizeof(float)];
    NumberType wide = is_half(type) && !is_direct ? FLOAT32 : type;
    NumberType stored = is_direct ? FLOAT32 : type; /* a direct pass needs no widening */
    size_t size = NUMBER_SIZES[type];
    size_t tile = is_direct && r->operand_count == 2 ? r->nbytes : TILE / NUMBER_SIZES[wide] * size;
    for (size_t at = 0; at < r->nbytes; at += tile) {
        size_t count = (r->nbytes - at < tile ? r->nbytes - at : tile) / size;
        Operand left = widened(stored, r->operands[0], at, count, total);
        for (int i = 1; i < r->operand_count; i++) {
            Pass pass = {left, widened(stored, r->operands[i], at, count, spare), (char *)total, (char *)total, count};
            if (is_direct && i == r->operand_count - 1) {
                pass.out = r->targets[0] + at;
                pass.also = r->targets[r->target_count - 1] + at;
            }
            run_pass(wide, r->op, pass);
            left = (Operand){(const char *)total, 1};
        }
        if (r->operand_count == 1 || r->divisor != 1) {
            scale(wide, left, r->divisor, (char *)total, count);
        }
        if (!is_direct) {
            store(r, type, total, at, count);
        }
    }
}

/* NumPy's arrays start 16 bytes into a cache line, and a vector that straddles two lines costs twice as much. */
INLINE void add_pair(const Reduction *r, NumberType type) {
    size_t head = r->nbytes < TILE ? 0 : -(uintptr_t)r->targets[0] % CACHE_LINE & -NUMBER_SIZES[type];
    if (type == FLOAT32) {
        add_float32(r, 0, head);
        add_float32(r, head, r->nbytes);
    } else {
        add_float64(r, 0, head);
        add_float64(r, head, r->nbytes);
    }
}

INLINE void copy_to_all(const Reduction *r) {
    for (int i = 0; i < r->target_count; i++) {
        if (r->targets[i] != r->operands[0].address) {
            copy_lines(r->targets[i], r->operands[0].address, r->nbytes);
        }
    }
}

INLINE void reduce_inline(const Reduction *r) {
    if (r->operand_count == 1 && r->operands[0].factor == 1 && r->divisor == 1) {
        copy_to_all(r);
        return;
    }
    NumberType type = r->type;
    if (r->op == SUM && (type == COMPLEX64 || type == COMPLEX128)) {
        type = type == COMPLEX64 ? FLOAT32 : FLOAT64;
    }
    if (r->op == SUM && (type == FLOAT32 || type == FLOAT64) && r->operand_count == 2 && r->target_count == 1) {
        add_pair(r, type);
        return;
    }
    bool rounds_once = !is_half(type) || (type == BFLOAT16 && r->op == SUM && r->operand_count == 2);
    reduce_tiles(r, type, rounds_once && r->operand_count > 1 && r->target_count <= 2 && r->divisor == 1);
}

static void reduce_baseline(const Reduction *reduction) { reduce_inline(reduction); }

WIDE static void reduce_wide(const Reduction *reduction) { reduce_inline(reduction); }

void reduce(const Reduction *reduction) {
    IN_DEFAULT_FLOAT_MODE((cpu_is_wide() ? reduce_wide : reduce_baseline)(reduction));
}

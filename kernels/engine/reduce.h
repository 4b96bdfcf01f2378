/* Element-wise reductions of host arrays in a fixed order. `hpcdist.kernels.reduce` has the NumPy reference. */
#ifndef HPCDIST_REDUCE_H
#define HPCDIST_REDUCE_H

#include <stddef.h>

/* In the order of NUMBER_NAMES and OPERATOR_NAMES in program.c. */
typedef enum {
    FLOAT64,
    FLOAT32,
    FLOAT16,
    BFLOAT16,
    COMPLEX64,
    COMPLEX128,
    INT8,
    INT16,
    INT32,
    INT64,
    UINT8,
    UINT16,
    UINT32,
    UINT64,
    BOOLEAN,
} NumberType;

typedef enum { SUM, PROD, MAX, MIN, BAND, BOR, BXOR, LAND, LOR, LXOR } Operator; /* the last three for integers */

typedef struct {
    const char *address;
    double factor; /* scales a floating-point summand, so that the sum of an average cannot overflow */
} Operand;

/* Operands are reduced from left to right, and every target gets the result. One operand is copied.
 *
 * Arrays need no alignment. A target either is an operand or overlaps none. 16-bit floats accumulate in float32 and
 * are rounded once. If two NaNs meet, the left one is kept. */
typedef struct {
    NumberType type;
    Operator op;
    double divisor; /* of a floating-point result */
    size_t nbytes;
    int operand_count;
    int target_count;
    const Operand *operands;
    char *const *targets;
} Reduction;

void reduce(const Reduction *reduction);

#endif

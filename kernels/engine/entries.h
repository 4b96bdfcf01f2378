/* The way from the arguments of a blocking call to its program.
 *
 * Reading an array's address, shape and flags through Python takes longer than a small all-reduce. This code accepts
 * only plain contiguous NumPy arrays of a kind and size for which Python has added an entry. It returns REFUSED for
 * everything else, which Python then converts or reports. */
#ifndef HPCDIST_ENTRIES_H
#define HPCDIST_ENTRIES_H

#include "arrays.h"
#include "runner.h"

/* The arguments of `enter`. The collective's name must be interned. */
typedef enum { COLLECTIVE, BUFFER, OUT, OP, ALGORITHM, ROOT, ARGUMENTS } Argument;

/* The elements of a collective's whole array that an argument holds on this rank. */
typedef enum { NOTHING, WHOLE, PART } Holds;

typedef struct Entry Entry;

typedef struct {
    Entry *items;
    int count;
    PyObject *fused; /* runs an all-reduce of a list or dict, or is NULL */
} Entries;

/* Add the entry that the named tuple `record` describes. */
Ok add_entry(Entries *entries, PyObject *record);

void clear_entries(Entries *entries);

/* Run a blocking call and set `part`, or return REFUSED if no entry takes the arguments as they are.
 * `counts` has the `starts`, `largest` and `key` of a call with unequal counts, and is NULL for any other. */
Result enter(Entries *entries, Runner *runner, PyObject *const *arguments, const Call *counts, Part *part);

#endif

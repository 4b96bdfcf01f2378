/* The interpreter of one rank's programs. It uses neither Python nor MPI's headers.
 *
 * `hpcdist.schedule.unbound` defines the programs, and `hpcdist.executor.host.reference` interprets them in Python.
 * The enumerations here have the order of their Python counterparts. */
#ifndef HPCDIST_ENGINE_H
#define HPCDIST_ENGINE_H

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

#include "reduce.h"

/* --- programs --- */

typedef enum { SOURCE, TARGET, WORK, INBOX, CHECK, RECEIVED, BANK, REGIONS } Region;

typedef enum {
    COMBINE,
    ZERO,
    SEND,
    RECEIVE,
    WAIT,
    SIGNAL,
    AWAIT,
    AWAIT_BANK,
    OFFER,
    FETCH,
    MEET,
    SEND_CHECK,
    RECEIVE_CHECK,
    COMPARE,
    LEAVE,
    VERDICT,
    ACTIONS,
} Action;

enum { HERE = -1 }; /* in place of a neighbor: the rank that runs the program */

typedef struct {
    Region region;
    int neighbor;
    int64_t unit;
    double factor;
} Place;

typedef struct {
    Action action;
    int peer;   /* a rank for messages, otherwise a neighbor */
    int number; /* the phase of a flag, or the index of a message among those of its stage */
    int operand_count;
    int target_count;
    int64_t units;
    double divisor;
    Place extent;
    Place *places; /* the operands, then the targets */
} Instruction;

typedef struct {
    Instruction *instructions;
    int length;
    bool uses_banks;
    bool repeats; /* in rounds, although it has no cells */
    int64_t chunks;
    int64_t merged; /* chunks of the call per chunk of the stage */
    int64_t per_chunk;
    int64_t capacity;
    int64_t cells; /* units per bank; if not 0, the stage runs in rounds */
} Stage;

typedef struct {
    Stage *stages;
    int length;
    int most_messages; /* in any stage */
    int most_places;   /* in any instruction */
    NumberType type;
    Operator op;
    int64_t itemsize;
    int64_t inbox_offset; /* bytes from the WORK region to the INBOX region */
    uint64_t identity;
} Program;

/* --- what a rank runs them with --- */

/* Ranks compare a stamp, which is a hash of their call. This one matches no other, not even itself. */
#define MISMATCH UINT64_MAX

enum {
    CHECK_HEADER = 16, /* bytes before the payload of a check message; they start with the stamp */
    ENTRY_BANKS = 2,
    RING_BANKS = 4,
    BANK_HEADER = 128,     /* bytes before a bank's cells, unless these fit next to the flag */
    LAST_PHASE = 0xFFFFFF, /* a flag is its bank's turn, followed by these bits for the phase */
};

/* The start of a bank of shared memory. Only the bank's owner writes it. */
typedef struct {
    _Atomic uint64_t flag;
    _Atomic uint64_t stamp;
} BankHeader;

/* The number of times that a rank has used each kind of bank. All neighbors count alike. */
typedef struct {
    uint64_t entry;
    uint64_t ring;
} Turns;

/* A rank of the same node. */
typedef struct {
    char *banks;
    char *arrays[2]; /* its SOURCE and TARGET, if they are in shared memory */
    int process;
} Neighbor;

/* The C functions and handles of an MPI library. Handles are ints in MPICH and pointers in Open MPI. */
typedef struct {
    void (*isend)(void);
    void (*irecv)(void);
    int (*test)(void *request, int *done, void *status);
    void (*get_count)(void);
    bool has_int_handles;
    intptr_t byte;
    intptr_t comm;
    int tag;
} Mpi;

typedef struct {
    intptr_t request; /* has space for either kind of handle */
    int nbytes;       /* 0 unless the message is in flight */
    bool is_exact;    /* whether it is a receive that must have this size */
} Message;

/* The arguments of one run. */
typedef struct {
    char *arrays[2];          /* the addresses that element 0 of the whole array has, or would have */
    const int64_t *starts[2]; /* unequal chunk offsets of SOURCE and TARGET, or NULL */
    int64_t count;
    int64_t largest; /* with unequal chunks, the elements in the largest chunk of any rank */
    uint64_t key;    /* what the ranks compare besides the program, or MISMATCH */
} Call;

/* How long `engine_advance` waits for another rank before it returns PENDING. */
typedef enum { NOT_AT_ALL, BRIEFLY, PATIENTLY } Patience;

/* Positive values are error codes of MPI. */
enum { DONE = 0, PENDING = -1, DIFFERENT = -2, REFUSED = -3, WRONG_LENGTH = -4, UNREADABLE = -5 };

typedef struct {
    Mpi mpi;
    Neighbor *neighbors;
    int neighbor_count;
    int me; /* this rank's index in `neighbors` */
    int64_t bank_nbytes;
    Turns *turns;
    bool shares_core;    /* whether to yield the core after every poll */
    int64_t patience_ns; /* for a message */
    char *scratch;
    char *checks[2]; /* the outgoing and the incoming check message */
    int check_nbytes;

    /* Sized for every program that is started. */
    Message *messages;
    Operand *operands;
    char **targets;

    const Program *program;
    Call call;
    uint64_t stamp;
    int stage;
    int position;
    int64_t round;
    int64_t rounds;
    uint64_t turn;
    int64_t bank;       /* byte offset of the current bank */
    int64_t first_cell; /* byte offset of the cells in a bank */
    int64_t cell_nbytes;
    int64_t chunk_length; /* of the largest chunk */
    bool is_packed;       /* whether consecutive cells are as contiguous as their chunks */
    int arrived;          /* after WRONG_LENGTH, the size of the message */
} Engine;

void engine_start(Engine *engine, const Program *program, const Call *call);

/* Execute instructions until the run ends or has to wait. Any result but PENDING ends the run. */
int engine_advance(Engine *engine, Patience patience);

/* --- waits.c --- */

int start_message(Engine *engine, const Instruction *instruction, char *memory, int64_t nbytes);
int await_message(Engine *engine, Message *message, Patience patience);
int await_flag(const Engine *engine, const BankHeader *header, uint64_t goal, Patience patience);
int read_process(int process, char *target, const char *source, int64_t nbytes);
int64_t now_ns(void);

#endif

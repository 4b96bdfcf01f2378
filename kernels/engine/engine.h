/* The interpreter of one rank's programs. It uses neither Python nor MPI's headers.
 *
 * `hpcdist.schedule.unbound` defines the programs, and `hpcdist.collectives.run.host.reference` interprets them in
 * Python. The enumerations here have the order of their Python counterparts. */
#ifndef HPCDIST_ENGINE_H
#define HPCDIST_ENGINE_H

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

#include "recording.h"
#include "reduce.h"

/* --- programs --- */

typedef enum {
    SOURCE,  /* the caller's input */
    TARGET,  /* the caller's output */
    WORK,    /* scratch space with the layout of the whole array */
    INBOX,   /* scratch space for one round */
    CHECK,   /* the payload of the outgoing check message */
    MAILBOX, /* that of another one; a place's unit is the number of the mailbox */
    BANK,    /* the cells of the current bank of shared memory */
    REGIONS,
} Region;

typedef enum {
    COMBINE,       /* reduce the operands in order, or copy a single one, into every target */
    ZERO,          /* clear the target */
    SEND,          /* start a message from the operand */
    RECEIVE,       /* start one into the target */
    WAIT,          /* for a message */
    SIGNAL,        /* advance the own flag to a phase */
    AWAIT,         /* a neighbor's flag */
    AWAIT_BANK,    /* until a neighbor has finished the round that last used the current bank */
    OFFER,         /* write the operand's address into a cell */
    FETCH,         /* read the chunk whose address is in a neighbor's cell, from that neighbor's process */
    MEET,          /* in an entry bank, await a neighbor's flag and compare the stamps */
    SEND_CHECK,    /* start a message with the stamp and the operand's payload */
    RECEIVE_CHECK, /* start receiving such a message, of any size, into the target's mailbox */
    COMPARE,       /* the stamp in the operand's mailbox with the own */
    LEAVE,         /* skip the rest of the stage if any stamp has differed */
    VERDICT,       /* end the run if any stamp has differed */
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
    int64_t note;  /* of its event, or 0 if it has none */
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
    int64_t note; /* of the event of a run */
} Program;

/* --- what a rank runs them with --- */

/* Ranks compare a stamp, which is a hash of their call. This one matches no other, not even itself. */
#define MISMATCH UINT64_MAX

enum {
    CHECK_HEADER = 16, /* bytes before the payload of a check message; they start with the stamp */
    MAILBOXES = 9,     /* for the check messages of one step */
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
    void (*iprobe)(void); /* NULL without MPI */
    bool has_int_handles;
    intptr_t byte;
    intptr_t comm;
    int rank; /* in `comm` */
    int tag;
    int unused_tag; /* which no message to this rank from itself has */
} Mpi;

typedef struct {
    intptr_t request; /* has space for either kind of handle */
    int nbytes;       /* 0 unless the message has started and is yet to be awaited */
    int arrived;      /* its real size, once its request has completed */
    bool is_open;     /* whether its request has not completed */
    bool is_exact;    /* whether it is a receive that must have this size */
    int64_t event;    /* its number in the timeline, or 0 */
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

/* How a thread waits. */
typedef struct {
    bool shares_core;        /* whether to yield the core after every poll */
    int64_t patience_ns;     /* from the first wait of an advance until it returns PENDING */
    int64_t awake_ns;        /* of one wait, after which it sleeps between its polls; 0 for never */
    int64_t nap_ns;          /* the shortest such sleep, or 0 for the default */
    int64_t deadline;        /* of the current advance, or 0 before its first wait */
    int64_t contended_until; /* the time up to which waits sleep instead of yielding */
} Pacing;

/* The state of one wait. */
typedef struct {
    int brief_polls; /* also the polls between two readings of the clock */
    int64_t spin_ns;
    int64_t polls;
    int64_t began; /* the first reading of the clock */
    bool is_long;  /* whether it has outlasted `spin_ns`, or sleeps */
} Wait;

/* The outcome of an instruction or a run. */
typedef enum {
    DONE = 0,
    PENDING = -1,      /* it waits for another rank */
    DIFFERENT = -2,    /* the ranks make different calls; no output was written */
    REFUSED = -3,      /* it has not started */
    WRONG_LENGTH = -4, /* of a received message */
    UNREADABLE = -5,   /* the kernel refused to read the array of another rank */
    MPI_FAILED = -6,   /* with the code `Engine.mpi_error` */
    LEFT_STAGE = -7,   /* only of an instruction */
    CUDA_FAILED = -8,  /* only of a device graph */
} Result;

/* The instruction at which a run is. `due` is the size of the message that it waits for. */
typedef struct {
    int stage;
    int position;
    int due;
    int64_t round;
    int64_t rounds;
} Whereabouts;

/* The same, for another thread to read. */
typedef struct {
    _Atomic int stage; /* negative until the run has had to wait */
    _Atomic int position;
    _Atomic int due;
    _Atomic int64_t round;
    _Atomic int64_t rounds;
} SharedWhereabouts;

typedef struct {
    Mpi mpi;
    Neighbor *neighbors;
    int neighbor_count;
    int me; /* this rank's index in `neighbors` */
    int64_t bank_nbytes;
    Turns *turns;
    Pacing pacing;
    char *scratch;
    char *checks[2]; /* the outgoing check message, and the mailboxes */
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
    int mpi_error;

    int64_t next_test_of_all; /* the coarse clock from which a long wait tests all open requests again */
    SharedWhereabouts last_wait;
    int runs_without_progress; /* since MPI was last driven */
    int64_t progress_tick;     /* the coarse clock at that time */

    Track *track;  /* NULL unless the runs are recorded */
    int64_t event; /* of the current run */
} Engine;

void engine_start(Engine *engine, const Program *program, const Call *call);

/* Execute instructions until the run ends or has to wait. Any result but PENDING ends the run. */
Result engine_advance(Engine *engine, Patience patience);

/* --- waits.c --- */

/* These three return MPI's error code. `probe_mpi` lets the pending messages of the whole process make progress. */
int post_message(const Mpi *mpi, Message *message, bool sends, char *memory, int nbytes, int peer, int tag);
int test_message(const Mpi *mpi, Message *message);
int probe_mpi(const Mpi *mpi);

/* Return the state of a new wait for messages. */
Wait message_wait(void);

/* Spin, yield or sleep after a failed poll. Return whether there is patience for another. */
bool rest_after_poll(Pacing *pacing, Wait *wait);

Result start_message(Engine *engine, const Instruction *instruction, char *memory, int64_t nbytes);
Result await_message(Engine *engine, Message *message, Patience patience);
Result await_flag(Engine *engine, const BankHeader *header, uint64_t goal, Patience patience);
Result read_process(int process, char *target, const char *source, int64_t nbytes);

/* Return whether a run should drive MPI although it has not had to wait. Ask once per run. */
bool is_progress_due(Engine *engine);

/* Drive MPI in proportion to the time since the last such call. An error is left to the waits that it concerns. */
void catch_up(Engine *engine);

/* Return where the run is. No other thread may be advancing it. */
Whereabouts whereabouts(const Engine *engine);

/* Publish where the run has to wait, for `last_wait`. */
void announce_wait(Engine *engine);

/* Return where the run last had to wait. Any thread may ask; the fields agree unless the run is moving on. */
Whereabouts last_wait(const Engine *engine);

#endif

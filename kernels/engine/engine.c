#include "engine.h"

#include <string.h>

#include "vectors.h"

enum { PREFETCHED = 4096 }; /* bytes; the hardware prefetches the rest */

static inline int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }

static inline int64_t divide_up(int64_t a, int64_t b) { return (a + b - 1) / b; }

/* --- addresses --- */

/* Return the element offset of a chunk of the stage. All regions but SOURCE have the layout of TARGET. */
static inline int64_t chunk_start(const Call *call, const Stage *stage, Region region, int64_t chunk) {
    const int64_t *starts = call->starts[region != SOURCE];
    if (starts) {
        return starts[chunk * stage->merged];
    }
    return chunk == 0 ? 0 : chunk == stage->chunks ? call->count : call->count * chunk / stage->chunks;
}

/* Return the element offset of part `index` of a chunk. The parts after the chunk's end are empty. */
static inline int64_t part_start(const Call *call, const Stage *stage, Region region, int64_t chunk, int64_t index) {
    int64_t start = chunk_start(call, stage, region, chunk);
    return index ? least(start + index * stage->capacity, chunk_start(call, stage, region, chunk + 1)) : start;
}

/* Return the element offset of a unit: a part of a chunk, which the round selects. */
static inline int64_t unit_start(const Engine *engine, const Stage *stage, Region region, int64_t unit) {
    if (engine->is_packed) {
        return unit * engine->chunk_length;
    }
    if (stage->per_chunk == 1) {
        return part_start(&engine->call, stage, region, unit, engine->round);
    }
    int64_t index = engine->round * stage->per_chunk + unit % stage->per_chunk;
    return part_start(&engine->call, stage, region, unit / stage->per_chunk, index);
}

/* Return the size in bytes, in the current round, of `units` units of one chunk. */
static inline int64_t parts_nbytes(const Engine *engine, const Stage *stage, Region region, int64_t unit,
                                   int64_t units) {
    int64_t chunk = stage->per_chunk == 1 ? unit : unit / stage->per_chunk;
    int64_t index = (engine->round - chunk) * stage->per_chunk + unit;
    int64_t start = part_start(&engine->call, stage, region, chunk, index);
    return (part_start(&engine->call, stage, region, chunk, index + units) - start) * engine->program->itemsize;
}

static inline char *bank_of(const Engine *engine, int neighbor) {
    return engine->neighbors[neighbor == HERE ? engine->me : neighbor].banks + engine->bank;
}

static inline char *mailbox(const Engine *engine, const Place *place) {
    return engine->checks[1] + place->unit * engine->check_nbytes;
}

/* Return the address of the unit that is `skip` units into a place. */
static inline char *address_of(const Engine *engine, const Stage *stage, const Place *place, int64_t skip) {
    const Program *program = engine->program;
    int64_t unit = place->unit + skip;
    char *base = engine->scratch;
    switch (place->region) {
    case BANK:
        return bank_of(engine, place->neighbor) + engine->first_cell + unit * engine->cell_nbytes;
    case INBOX:
        return engine->scratch + program->inbox_offset + unit * stage->capacity * program->itemsize;
    case SOURCE:
    case TARGET:
        base =
            (place->neighbor == HERE ? engine->call.arrays : engine->neighbors[place->neighbor].arrays)[place->region];
        break;
    case CHECK:
        base = engine->checks[0] + CHECK_HEADER;
        break;
    case MAILBOX:
        return mailbox(engine, place) + CHECK_HEADER;
    default:
        break;
    }
    return base + unit_start(engine, stage, place->region, unit) * program->itemsize;
}

/* Return the size in bytes of an instruction's whole range, which must be contiguous. */
static inline int64_t extent_nbytes(const Engine *engine, const Stage *stage, const Instruction *instruction) {
    const Place *extent = &instruction->extent;
    if (stage->repeats) {
        return parts_nbytes(engine, stage, extent->region, extent->unit, instruction->units);
    }
    int64_t end = unit_start(engine, stage, extent->region, extent->unit + instruction->units);
    return (end - unit_start(engine, stage, extent->region, extent->unit)) * engine->program->itemsize;
}

/* --- instructions --- */

static inline void combine_range(Engine *engine, const Stage *stage, const Instruction *instruction, int64_t skip,
                                 int64_t nbytes) {
    if (nbytes == 0) {
        return;
    }
    const Place *place = instruction->places;
    for (int i = 0; i < instruction->operand_count; i++, place++) {
        engine->operands[i] = (Operand){address_of(engine, stage, place, skip), place->factor};
    }
    for (int i = 0; i < instruction->target_count; i++, place++) {
        engine->targets[i] = address_of(engine, stage, place, skip);
    }
    if (instruction->operand_count > 1 && place[-1].region == BANK) {
        /* A sum usually replaces an operand, whose lines would otherwise be fetched to read and again to write. */
        prefetch_to_write(engine->targets[instruction->target_count - 1], (size_t)least(nbytes, PREFETCHED));
    }
    reduce(&(Reduction){
        .type = engine->program->type,
        .op = engine->program->op,
        .divisor = instruction->divisor,
        .nbytes = (size_t)nbytes,
        .operand_count = instruction->operand_count,
        .target_count = instruction->target_count,
        .operands = engine->operands,
        .targets = engine->targets,
    });
}

INLINE void combine(Engine *engine, const Stage *stage, const Instruction *instruction) {
    const Place *extent = &instruction->extent;
    int64_t units = instruction->units;
    if (!(stage->cells || stage->repeats) || engine->is_packed) {
        combine_range(engine, stage, instruction, 0, extent_nbytes(engine, stage, instruction));
        return;
    }
    for (int64_t skip = 0; skip < units; skip++) {
        combine_range(engine, stage, instruction, skip,
                      parts_nbytes(engine, stage, extent->region, extent->unit + skip, 1));
    }
}

static inline uint64_t flag_value(uint64_t turn, int phase) { return turn * (LAST_PHASE + 1) + (uint64_t)phase; }

static inline void signal_phase(Engine *engine, int phase) {
    BankHeader *header = (BankHeader *)bank_of(engine, HERE);
    /* Relaxed: the flag publishes it. A reader of an earlier flag may see it too, but it only changes to MISMATCH. */
    atomic_store_explicit(&header->stamp, engine->stamp, memory_order_relaxed);
    /* Release: a rank that sees the flag sees this rank's writes, and may overwrite what this rank has read. */
    atomic_store_explicit(&header->flag, flag_value(engine->turn, phase), memory_order_release);
}

/* Wait until a neighbor has signalled a phase of the turn `turn` in the current bank. */
static inline Result await_phase(Engine *engine, const Instruction *instruction, uint64_t turn, Patience patience) {
    const BankHeader *header = (const BankHeader *)bank_of(engine, instruction->peer);
    return await_flag(engine, header, flag_value(turn, instruction->number), patience);
}

static inline Result meet(Engine *engine, const Instruction *instruction, Patience patience) {
    const BankHeader *header = (const BankHeader *)bank_of(engine, instruction->peer);
    Result result = await_phase(engine, instruction, engine->turn, patience);
    /* Relaxed: it follows the acquiring load of the flag. */
    if (result == DONE && atomic_load_explicit(&header->stamp, memory_order_relaxed) != engine->stamp) {
        engine->stamp = MISMATCH;
    }
    return result;
}

static Result fetch(const Engine *engine, const Stage *stage, const Instruction *instruction) {
    const Place *cell = &instruction->places[0];
    const char *source = NULL;
    memcpy((void *)&source, address_of(engine, stage, cell, 0), sizeof source);
    char *target = address_of(engine, stage, &instruction->places[1], 0);
    int64_t nbytes = extent_nbytes(engine, stage, instruction);
    return read_process(engine->neighbors[cell->neighbor].process, target, source, nbytes);
}

static Result execute_message(Engine *engine, const Stage *stage, const Instruction *instruction) {
    int64_t nbytes = extent_nbytes(engine, stage, instruction);
    if (instruction->action == SEND_CHECK) {
        char *message = address_of(engine, stage, instruction->places, 0) - CHECK_HEADER;
        memcpy(message, &engine->stamp, sizeof engine->stamp);
        return start_message(engine, instruction, message, CHECK_HEADER + nbytes);
    }
    if (instruction->action == RECEIVE_CHECK) { /* a rank in another call may send any size */
        return start_message(engine, instruction, mailbox(engine, instruction->places), engine->check_nbytes);
    }
    return nbytes ? start_message(engine, instruction, address_of(engine, stage, instruction->places, 0), nbytes)
                  : DONE;
}

INLINE Result execute(Engine *engine, const Stage *stage, const Instruction *instruction, Patience patience) {
    switch (instruction->action) {
    case COMBINE:
        combine(engine, stage, instruction);
        return DONE;
    case ZERO:
        memset(address_of(engine, stage, instruction->places, 0), 0, (size_t)extent_nbytes(engine, stage, instruction));
        return DONE;
    case SEND:
    case RECEIVE:
    case SEND_CHECK:
    case RECEIVE_CHECK:
        return execute_message(engine, stage, instruction);
    case WAIT:
        return await_message(engine, &engine->messages[instruction->number], patience);
    case SIGNAL:
        signal_phase(engine, instruction->number);
        return DONE;
    case AWAIT:
        return await_phase(engine, instruction, engine->turn, patience);
    case AWAIT_BANK: /* the barrier of round 0 has freed each ring bank for its first use */
        return engine->round > RING_BANKS ? await_phase(engine, instruction, engine->turn - RING_BANKS, patience)
                                          : DONE;
    case OFFER: {
        const char *source = address_of(engine, stage, &instruction->places[0], 0);
        memcpy(address_of(engine, stage, &instruction->places[1], 0), (const void *)&source, sizeof source);
        return DONE;
    }
    case FETCH:
        return fetch(engine, stage, instruction);
    case MEET:
        return engine->round && stage->cells ? DONE : meet(engine, instruction, patience);
    case COMPARE:
        if (memcmp(mailbox(engine, instruction->places), &engine->stamp, sizeof engine->stamp) != 0) {
            engine->stamp = MISMATCH;
        }
        return DONE;
    case LEAVE:
        return engine->stamp == MISMATCH ? LEFT_STAGE : DONE;
    default:
        return engine->stamp == MISMATCH ? DIFFERENT : DONE;
    }
}

/* --- recording --- */

__attribute__((noinline)) static void begin_recorded_run(Engine *engine) {
    Track *track = engine->track;
    int64_t nbytes = engine->call.count * engine->program->itemsize;
    engine->event = begin_event(track->spans, engine->program->note | track->kind, ++track->call, nbytes);
}

static int64_t recorded_nbytes(const Engine *engine, const Stage *stage, const Instruction *instruction) {
    if (instruction->action != COMBINE || !(stage->cells || stage->repeats)) {
        return extent_nbytes(engine, stage, instruction);
    }
    int64_t nbytes = 0;
    for (int64_t skip = 0; skip < instruction->units; skip++) {
        nbytes += parts_nbytes(engine, stage, instruction->extent.region, instruction->extent.unit + skip, 1);
    }
    return nbytes;
}

/* The event of a message lasts until its WAIT has ended. Of empty ranges, only checks have an event. */
__attribute__((noinline)) static Result execute_recorded(Engine *engine, const Stage *stage,
                                                         const Instruction *instruction, Patience patience) {
    Ring *details = engine->track->details;
    Action action = instruction->action;
    bool is_check = action == SEND_CHECK || action == RECEIVE_CHECK;
    int64_t nbytes = instruction->note ? recorded_nbytes(engine, stage, instruction) : 0;
    int64_t note = instruction->note | least(engine->round, LAST_ROUND) << ROUND_SHIFT;
    int64_t event = nbytes || is_check ? begin_event(details, note, engine->track->call, nbytes) : 0;
    Result result = execute(engine, stage, instruction, patience);
    if (is_check || action == SEND || action == RECEIVE) {
        engine->messages[instruction->number].event = event;
    } else if (result == DONE) {
        end_event(details, action == WAIT ? engine->messages[instruction->number].event : event);
    }
    return result;
}

/* --- stages and rounds --- */

static inline int64_t largest_chunk(const Call *call, const Stage *stage) {
    return call->starts[TARGET] ? call->largest * stage->merged : divide_up(call->count, stage->chunks);
}

/* Divide the chunks into rounds, and lay out the cells. All ranks of the node compute the same. */
static inline void lay_out_cells(Engine *engine, const Stage *stage) {
    const Call *call = &engine->call;
    int64_t largest = largest_chunk(call, stage);
    int64_t nbytes = least(largest, stage->capacity) * engine->program->itemsize;
    engine->rounds = largest <= stage->capacity ? 1 : divide_up(largest, stage->capacity);
    engine->cell_nbytes = nbytes <= CACHE_LINE ? nbytes : divide_up(nbytes, CACHE_LINE) * CACHE_LINE;
    engine->chunk_length = largest;
    engine->is_packed = engine->rounds == 1 && !call->starts[TARGET] && engine->cell_nbytes == nbytes &&
                        largest * stage->chunks == call->count;
    /* Tiny data arrives together with the flag. Other data keeps clear of the lines that ranks poll. */
    bool is_tiny = stage->cells * engine->cell_nbytes + (int64_t)sizeof(BankHeader) <= BANK_HEADER;
    engine->first_cell = is_tiny ? (int64_t)sizeof(BankHeader) : BANK_HEADER;
}

/* This rank has passed the barrier in the last entry bank, so all ranks have left the one before it. */
static inline void take_entry_bank(Engine *engine) {
    engine->turn = ++engine->turns->entry;
    engine->bank = (int64_t)(engine->turn % ENTRY_BANKS) * engine->bank_nbytes;
}

static inline void begin_stage(Engine *engine, const Stage *stage) {
    engine->position = 0;
    engine->round = 0;
    engine->rounds = 1;
    engine->is_packed = false;
    if (stage->repeats) {
        engine->rounds = divide_up(largest_chunk(&engine->call, stage), stage->per_chunk * stage->capacity);
    }
    if (!stage->uses_banks) {
        return;
    }
    take_entry_bank(engine);
    engine->first_cell = sizeof(BankHeader);
    engine->cell_nbytes = sizeof(char *);
    if (stage->cells) {
        lay_out_cells(engine, stage);
    }
}

static inline void begin_next_round(Engine *engine, const Stage *stage) {
    engine->position = 0;
    engine->round++;
    if (stage->cells) {
        engine->turn = ++engine->turns->ring;
        engine->bank = (int64_t)(ENTRY_BANKS + engine->turn % RING_BANKS) * engine->bank_nbytes;
    } else if (stage->uses_banks) {
        take_entry_bank(engine);
    }
}

void engine_start(Engine *engine, const Program *program, const Call *call) {
    engine->program = program;
    engine->call = *call;
    /* The factor is odd, so different keys give different stamps. */
    engine->stamp = call->key == MISMATCH ? MISMATCH : (program->identity + call->key * 0x9E3779B97F4A7C15) << 1 >> 1;
    engine->stage = 0;
    /* Relaxed: the GIL orders it before any reader. */
    atomic_store_explicit(&engine->last_wait.stage, -1, memory_order_relaxed);
    if (program->length) {
        begin_stage(engine, program->stages);
    }
    if (engine->track) {
        begin_recorded_run(engine);
    }
}

INLINE Result advance(Engine *engine, Patience patience, bool records) {
    const Program *program = engine->program;
    engine->pacing.deadline = 0;
    while (engine->stage < program->length) {
        const Stage *stage = &program->stages[engine->stage];
        Result result = DONE;
        for (; engine->position < stage->length; engine->position++) {
            const Instruction *instruction = &stage->instructions[engine->position];
            result = records ? execute_recorded(engine, stage, instruction, patience)
                             : execute(engine, stage, instruction, patience);
            if (result != DONE) {
                break;
            }
        }
        if (result == PENDING) { /* the watchdog must see the same place during a poll and between two */
            announce_wait(engine);
        }
        if (result != DONE && result != LEFT_STAGE) {
            return result;
        }
        if (result == DONE && engine->round + 1 < engine->rounds) {
            begin_next_round(engine, stage);
        } else if (++engine->stage < program->length) {
            begin_stage(engine, stage + 1);
        }
    }
    return DONE;
}

Result engine_advance(Engine *engine, Patience patience) {
    if (__builtin_expect(!engine->track, 1)) {
        return advance(engine, patience, false);
    }
    Result result = advance(engine, patience, true);
    end_event(engine->track->spans, result == PENDING ? 0 : engine->event);
    return result;
}

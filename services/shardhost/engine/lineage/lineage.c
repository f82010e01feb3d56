#include "services/shardhost/engine/lineage/lineage.h"

#include "common/base/alloc.h"
#include "common/base/injected_bug.h"
#include "services/shardhost/engine/lineage/envelope.h"

/* Immediate responses are limited to one per interval, because two processes that are both waiting
 * for admission would otherwise respond to each other in a tight loop. */
#define RESPONSE_INTERVAL_MS 10

/* The state that this process tracks for another store. */
struct record {
    uint64_t store;

    /* The latest state of an admitted process. This is the only field that is persisted. */
    struct history_point seen;
    bool position_unsaved;

    /* The incarnation that this process admitted last, or 0 if it has not admitted any. */
    uint64_t incarnation;

    /* The admitted process is considered alive until this time. */
    uint64_t alive_until_ms;

    /* The admission request to include in frames sent to the store. Both fields are 0 if no request
     * is needed. */
    uint64_t echo_run;
    uint64_t echo_ms;
    uint64_t next_response_ms;
};

struct lineage {
    struct history history;
    uint32_t silence_ms;
    bool history_unsaved;
    bool admissions_unsaved;
    struct record *records;
    size_t record_count;
    size_t record_capacity;
};

static struct record *find_record(const struct lineage *lineage, uint64_t store)
{
    for (size_t i = 0; i < lineage->record_count; i++) {
        if (lineage->records[i].store == store) {
            return &lineage->records[i];
        }
    }
    return NULL;
}

static struct record *ensure_record(struct lineage *lineage, uint64_t store)
{
    struct record *record = find_record(lineage, store);
    if (record == NULL) {
        lineage->records = nk_grow(lineage->records, lineage->record_count,
                                   &lineage->record_capacity, sizeof *lineage->records);
        record = &lineage->records[lineage->record_count++];
        *record = (struct record){.store = store};
    }
    return record;
}

static void load_records(struct lineage *lineage, struct nk_bytes bytes)
{
    struct nk_reader reader;
    if (envelope_open(bytes, &reader) != NK_OK) {
        return;
    }
    while (nk_reader_remaining(&reader) >= 4 * sizeof(uint64_t)) {
        struct history_point *seen = &ensure_record(lineage, nk_read_u64(&reader))->seen;
        seen->incarnation = nk_read_u64(&reader);
        seen->run = nk_read_u64(&reader);
        seen->position = nk_read_u64(&reader);
    }
}

void lineage_open(const struct history *history, struct nk_bytes records, uint32_t silence_ms,
                  struct lineage **out_lineage)
{
    struct lineage *lineage = nk_alloc_zero(1, sizeof *lineage);
    lineage->history = *history;
    lineage->silence_ms = silence_ms;
    load_records(lineage, records);
    *out_lineage = lineage;
}

void lineage_close(struct lineage **lineage)
{
    if (*lineage != NULL) {
        nk_free((*lineage)->records);
        nk_free(*lineage);
        *lineage = NULL;
    }
}

/* ---- This store ---- */

const struct history *lineage_history(const struct lineage *lineage)
{
    return &lineage->history;
}

void lineage_set_position(struct lineage *lineage, uint64_t position)
{
    lineage->history.runs[lineage->history.run_count - 1].end_position = position;
}

static void raise_verdict(struct lineage *lineage, enum history_verdict verdict, uint64_t reporter)
{
    if (verdict > lineage->history.verdict) {
        lineage->history.verdict = verdict;
        lineage->history.reporter = reporter;
        lineage->history_unsaved = true;
    }
}

void lineage_receive_duplicate(struct lineage *lineage, uint64_t reporter, uint64_t run)
{
    if (run == history_current(&lineage->history).run) {
        raise_verdict(lineage, HISTORY_DUPLICATE, reporter);
    }
}

void lineage_receive_ban(struct lineage *lineage, uint64_t reporter)
{
    raise_verdict(lineage, HISTORY_BANNED, reporter);
}

/* Checks the state of this store that the sender has recorded against the local history, and
 * prepares an admission request if the sender has not admitted this process. The check is valid
 * even if the sender is not admitted, because an outdated copy of the sender's store can only have
 * recorded states that this store really reached. */
static void check_own_history(struct lineage *lineage, struct record *record,
                              const struct lineage_header *header)
{
    struct history *history = &lineage->history;
    struct history_point self = history_current(history);
    if (history_contradicts(history, header->seen) && !NK_BUG_INJECTED(rollback_undetected)) {
        raise_verdict(lineage, HISTORY_ROLLED_BACK, record->store);
    }
    if (header->fenced) {
        return;
    }
    bool admitted = header->seen.run == self.run;
    bool requests = !admitted && history->verdict == HISTORY_INTACT;
    record->echo_run = requests ? header->sender.run : 0;
    record->echo_ms = requests ? header->sent_ms : 0;
    if (admitted && history->admitted_incarnation != self.incarnation) {
        history->admitted_incarnation = self.incarnation;
        lineage->history_unsaved = true;
    }
}

/* ---- Other stores ---- */

/* Returns whether a new process may be admitted for a store. The new process must echo a frame that
 * this process sent after the store's previous process had timed out. The echo proves that the new
 * process is running now, that it receives the frames sent to its store, and that it has checked
 * the previous process's final state against its own history. */
static bool may_admit(const struct lineage *lineage, const struct record *record,
                      const struct lineage_header *header, uint64_t now_ms)
{
    if (header->echo_run != history_current(&lineage->history).run ||
        header->echo_ms < record->alive_until_ms || header->echo_ms > now_ms) {
        return false;
    }
    return record->incarnation == 0 || header->sender.incarnation > record->incarnation;
}

static struct lineage_decision admit_sender(struct lineage *lineage, struct record *record,
                                            const struct lineage_header *header, uint64_t now_ms)
{
    struct lineage_decision decision = {.outcome = LINEAGE_NOT_ADMITTED};
    if (header->sender.run != record->seen.run) {
        if (!may_admit(lineage, record, header, now_ms)) {
            return decision;
        }
        record->seen = header->sender;
        lineage->admissions_unsaved = true;
        decision.newly_admitted = true;
    }
    if (header->sender.position > record->seen.position) {
        record->seen.position = header->sender.position;
        record->position_unsaved = true;
    }
    record->incarnation = record->seen.incarnation;
    record->alive_until_ms = now_ms + lineage->silence_ms;
    decision.outcome = record->echo_run == 0 ? LINEAGE_ACCEPTED : LINEAGE_AWAITING_PEER;
    return decision;
}

struct lineage_decision lineage_receive(struct lineage *lineage, uint64_t store,
                                        const struct lineage_header *header, uint64_t now_ms)
{
    if (NK_BUG_INJECTED(highest_incarnation_wins)) {
        return (struct lineage_decision){.outcome = LINEAGE_ACCEPTED};
    }
    if (header->sender.run == 0) {
        return (struct lineage_decision){.outcome = LINEAGE_NOT_ADMITTED};
    }
    struct record *record = ensure_record(lineage, store);
    check_own_history(lineage, record, header);
    if (lineage->history.verdict != HISTORY_INTACT) {
        return (struct lineage_decision){.outcome = LINEAGE_SELF_FENCED};
    }
    if (header->fenced) {
        return (struct lineage_decision){.outcome = LINEAGE_SENDER_FENCED};
    }
    struct lineage_decision decision = admit_sender(lineage, record, header, now_ms);
    decision.respond = decision.newly_admitted ||
                       (decision.outcome != LINEAGE_ACCEPTED && now_ms >= record->next_response_ms);
    if (decision.respond) {
        record->next_response_ms = now_ms + RESPONSE_INTERVAL_MS;
    }
    return decision;
}

struct lineage_header lineage_send(struct lineage *lineage, uint64_t store, uint64_t now_ms)
{
    const struct record *record = ensure_record(lineage, store);
    return (struct lineage_header){
        .sender = history_current(&lineage->history),
        .seen = record->seen,
        .sent_ms = now_ms,
        .echo_run = record->echo_run,
        .echo_ms = record->echo_ms,
        .fenced = lineage->history.verdict != HISTORY_INTACT,
    };
}

bool lineage_is_alive(const struct lineage *lineage, uint64_t store, uint64_t now_ms)
{
    const struct record *record = find_record(lineage, store);
    return record != NULL && now_ms < record->alive_until_ms;
}

/* ---- Persistence ---- */

struct lineage_changes lineage_unsaved(const struct lineage *lineage, uint64_t now_ms)
{
    struct lineage_changes changes = {
        .history = lineage->history_unsaved,
        .admissions = lineage->admissions_unsaved,
    };
    for (size_t i = 0; i < lineage->record_count; i++) {
        const struct record *record = &lineage->records[i];
        changes.positions |= record->position_unsaved;
        changes.final_position |= record->position_unsaved && now_ms >= record->alive_until_ms;
    }
    return changes;
}

void lineage_save_history(struct lineage *lineage, struct nk_buf *out)
{
    history_encode(&lineage->history, out);
    lineage->history_unsaved = false;
}

/* If there are too many records, the oldest ones are omitted. */
void lineage_save_records(struct lineage *lineage, struct nk_buf *out)
{
    size_t start = envelope_begin(out);
    for (size_t i = 0; i < lineage->record_count; i++) {
        struct record *record = &lineage->records[i];
        record->position_unsaved = false;
        if (record->seen.run != 0 && lineage->record_count - i <= LINEAGE_RECORDS_MAX) {
            envelope_add(out, record->store);
            envelope_add(out, record->seen.incarnation);
            envelope_add(out, record->seen.run);
            envelope_add(out, record->seen.position);
        }
    }
    envelope_end(out, start);
    lineage->admissions_unsaved = false;
}

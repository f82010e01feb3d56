#include "services/shardhost/engine/lineage/history.h"

#include <string.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/shardhost/engine/lineage/envelope.h"

/* Discards one run from a full history. The oldest run is discarded only after a peer has admitted
 * a later run. Otherwise, a stale copy of the store that restarts repeatedly would discard the runs
 * that are needed to detect that it is stale. In that case, a run that no peer is known to have
 * admitted is discarded from the middle of the history instead. */
static void discard_run(struct history *history)
{
    size_t index = HISTORY_RUNS_MAX / 2;
    if (history->runs[0].incarnation < history->admitted_incarnation) {
        index = 0;
        history->discarded_incarnation = history->runs[0].incarnation;
    }
    history->run_count--;
    memmove(&history->runs[index], &history->runs[index + 1],
            (history->run_count - index) * sizeof *history->runs);
}

void history_start_run(struct history *history, uint64_t incarnation, uint64_t run,
                       uint64_t position)
{
    NK_ASSERT(run != 0);
    if (history->run_count > 0) {
        history->runs[history->run_count - 1].end_position = position;
    }
    if (history->run_count == HISTORY_RUNS_MAX) {
        discard_run(history);
    }
    history->runs[history->run_count++] = (struct history_run){incarnation, run, position};
}

struct history_point history_current(const struct history *history)
{
    NK_ASSERT(history->run_count > 0);
    const struct history_run *last = &history->runs[history->run_count - 1];
    return (struct history_point){last->incarnation, last->run, last->end_position};
}

bool history_contradicts(const struct history *history, struct history_point seen)
{
    if (seen.run == 0) {
        return false;
    }
    for (size_t i = 0; i < history->run_count; i++) {
        if (history->runs[i].run == seen.run) {
            return history->runs[i].end_position < seen.position;
        }
    }
    return seen.incarnation > history->discarded_incarnation;
}

void history_encode(const struct history *history, struct nk_buf *out)
{
    size_t start = envelope_begin(out);
    envelope_add(out, history->store);
    envelope_add(out, history->discarded_incarnation);
    envelope_add(out, history->admitted_incarnation);
    envelope_add(out, history->verdict);
    envelope_add(out, history->reporter);
    for (size_t i = 0; i < history->run_count; i++) {
        envelope_add(out, history->runs[i].incarnation);
        envelope_add(out, history->runs[i].run);
        envelope_add(out, history->runs[i].end_position);
    }
    envelope_end(out, start);
}

enum nk_err history_decode(struct nk_bytes bytes, struct history *out_history)
{
    struct nk_reader reader;
    enum nk_err err = envelope_open(bytes, &reader);
    if (err != NK_OK) {
        return err;
    }
    struct history history = {0};
    history.store = nk_read_u64(&reader);
    history.discarded_incarnation = nk_read_u64(&reader);
    history.admitted_incarnation = nk_read_u64(&reader);
    uint64_t verdict = nk_read_u64(&reader);
    history.reporter = nk_read_u64(&reader);
    while (!reader.failed && nk_reader_remaining(&reader) > 0 &&
           history.run_count < HISTORY_RUNS_MAX) {
        struct history_run *run = &history.runs[history.run_count++];
        run->incarnation = nk_read_u64(&reader);
        run->run = nk_read_u64(&reader);
        run->end_position = nk_read_u64(&reader);
    }
    if (reader.failed || nk_reader_remaining(&reader) > 0 || verdict > HISTORY_BANNED) {
        return NK_CORRUPT;
    }
    history.verdict = (enum history_verdict)verdict;
    *out_history = history;
    return NK_OK;
}

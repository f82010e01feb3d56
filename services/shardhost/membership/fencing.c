#include "services/shardhost/membership/fencing.h"

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/metrics/log_messages.h"

#define HISTORY_KEY           "history"
#define RECORDS_KEY           "peer_history"

/* The log positions of live peers change with every write, so they are persisted only at this
 * interval. */
#define POSITIONS_INTERVAL_US (10 * NK_US_PER_SEC)

struct fencing {
    struct lineage *lineage;
    struct meta_value history;
    struct meta_value records;
    uint64_t positions_due_us;
    enum history_verdict logged_verdict;
};

static const char *const explanations[] = {
    [HISTORY_INTACT] = "",
    [HISTORY_ROLLED_BACK] = ("the data directory lacks changes that a peer has seen; restore the "
                             "latest data directory or, if norikvctl ok-to-stop allows it, restart "
                             "the node with an empty data directory"),
    [HISTORY_DUPLICATE] = ("the data directory is a copy of a running node; delete the copy, or "
                           "start it with an empty data directory and another node_id"),
    [HISTORY_BANNED] = ("this node was declared lost, and the cluster was recovered without it; "
                        "to rejoin as a new node, start it with an empty data directory"),
};

/* Returns whether the data directory can never be used again, so that the process must exit. */
static bool is_fatal(enum history_verdict verdict)
{
    return verdict == HISTORY_DUPLICATE || verdict == HISTORY_BANNED;
}

/* ---- Startup ---- */

static enum nk_err explain_failure(enum nk_err err, const char *what, struct nk_text *reason)
{
    nk_text_printf(reason, "%s: %s", what, nk_err_name(err));

    /* Map these errors to NK_INVALID. Otherwise, the caller would move the data to lost/ even
     * though the data is intact. */
    return err == NK_CORRUPT || err == NK_NOT_FOUND ? NK_INVALID : err;
}

/* A new store has an empty history. */
static enum nk_err read_history(const struct host *host, struct history *out_history)
{
    const struct nk_meta *meta = &host->env->meta;
    struct nk_buf value = {0};
    *out_history = (struct history){0};
    enum nk_err err = meta->ops->get(meta->ctx, nk_bytes_of_string(HISTORY_KEY), &value);
    if (err == NK_OK) {
        err = history_decode(nk_buf_bytes(&value), out_history);
    }
    nk_buf_deinit(&value);
    if (out_history->store != host->identity.store) {
        *out_history = (struct history){.store = host->identity.store};
    }
    return err == NK_NOT_FOUND ? NK_OK : err;
}

static enum nk_err write_history(const struct host *host, const struct history *history)
{
    const struct nk_meta *meta = &host->env->meta;
    struct nk_buf value = {0};
    history_encode(history, &value);
    enum nk_err err =
        meta->ops->put(meta->ctx, nk_bytes_of_string(HISTORY_KEY), nk_buf_bytes(&value));
    nk_buf_deinit(&value);
    return err;
}

static uint64_t new_run_id(const struct host *host)
{
    uint8_t incarnation[8];
    nk_put_u64(incarnation, host->identity.incarnation);
    return nk_xxh64(nk_bytes_of(incarnation, sizeof incarnation), host->env->random_seed) | 1;
}

static enum nk_err start_run(struct host *host, struct history *history, struct nk_text *reason)
{
    enum nk_err err = read_history(host, history);
    if (err != NK_OK) {
        return explain_failure(err, "failed to read the store history (meta/shardhost)", reason);
    }
    if (is_fatal(history->verdict)) {
        nk_text_add(reason, explanations[history->verdict]);
        return NK_CONFLICT;
    }
    history_start_run(history, host->identity.incarnation, new_run_id(host),
                      raftlog_durable_position(host->log));
    err = write_history(host, history);
    if (err != NK_OK) {
        return explain_failure(err, "failed to write the store history (meta/shardhost)", reason);
    }
    return NK_OK;
}

enum nk_err fencing_open(struct host *host, struct nk_text *reason)
{
    struct history history;
    enum nk_err err = start_run(host, &history, reason);
    if (err != NK_OK) {
        return err;
    }
    struct fencing *fencing = nk_alloc_zero(1, sizeof *fencing);
    meta_value_init(&fencing->history, host->env, HISTORY_KEY, &host->jobs);
    meta_value_init(&fencing->records, host->env, RECORDS_KEY, &host->jobs);
    lineage_open(&history, meta_value_read(&fencing->records), host->config->raft.lease_ms,
                 &fencing->lineage);
    host->fencing = fencing;
    return NK_OK;
}

void fencing_close(struct host *host)
{
    struct fencing *fencing = host->fencing;
    if (fencing != NULL) {
        lineage_close(&fencing->lineage);
        meta_value_deinit(&fencing->history);
        meta_value_deinit(&fencing->records);
        nk_free(fencing);
        host->fencing = NULL;
    }
}

/* ---- While the process runs ---- */

struct lineage *fencing_lineage(const struct host *host)
{
    return host->fencing->lineage;
}

static enum history_verdict current_verdict(const struct host *host)
{
    return lineage_history(host->fencing->lineage)->verdict;
}

/* Logs the verdict if it has changed, and returns whether it has. */
static bool report_verdict(struct host *host)
{
    const struct history *history = lineage_history(host->fencing->lineage);
    if (history->verdict == host->fencing->logged_verdict) {
        return false;
    }
    host->fencing->logged_verdict = history->verdict;
    nk_gauge_set(&host->metrics.store_fenced, 1);
    nk_log_error(&host->env->log, "shardhost", SHARDHOST_LOG_FENCED,
                 NK_LOG_TEXT("reason", explanations[history->verdict]),
                 NK_LOG_TEXT("reported_by", peer_addresses_node(host, history->reporter)));
    return true;
}

static void persist(struct fencing *fencing, struct meta_value *value,
                    void (*save)(struct lineage *lineage, struct nk_buf *out))
{
    struct nk_buf bytes = {0};
    save(fencing->lineage, &bytes);
    meta_value_put(value, nk_buf_bytes(&bytes));
    nk_buf_deinit(&bytes);
}

bool fencing_tick(struct host *host)
{
    struct fencing *fencing = host->fencing;
    uint64_t now_us = host_now_us(host);
    lineage_set_position(fencing->lineage, raftlog_durable_position(host->log));
    bool newly_fenced = report_verdict(host);
    struct lineage_changes changes = lineage_unsaved(fencing->lineage, now_us / NK_US_PER_MS);
    if (changes.history) {
        persist(fencing, &fencing->history, lineage_save_history);
    }
    if (changes.admissions || changes.final_position ||
        (changes.positions && now_us >= fencing->positions_due_us)) {
        fencing->positions_due_us = now_us + POSITIONS_INTERVAL_US;
        persist(fencing, &fencing->records, lineage_save_records);
    }
    return newly_fenced;
}

void fencing_stop(struct host *host)
{
    struct fencing *fencing = host->fencing;
    if (lineage_unsaved(fencing->lineage, host_now_us(host) / NK_US_PER_MS).positions) {
        persist(fencing, &fencing->records, lineage_save_records);
    }
}

bool fencing_is_fenced(const struct host *host)
{
    return current_verdict(host) != HISTORY_INTACT;
}

const char *fencing_explanation(const struct host *host)
{
    return explanations[current_verdict(host)];
}

/* The process exits only after the verdict has been written, so that the next start finds it. */
enum nk_err fencing_fault(const struct host *host, struct nk_text *reason)
{
    const struct fencing *fencing = host->fencing;
    if (!is_fatal(fencing->logged_verdict) || meta_value_is_writing(&fencing->history)) {
        return NK_OK;
    }
    nk_text_add(reason, explanations[fencing->logged_verdict]);
    return NK_CONFLICT;
}

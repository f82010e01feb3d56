/* Finds the commands that the leader must propose on behalf of keyspaces. */

#include "commands.h"

#include "common/base/injected_bug.h"
#include "proto/frame.h"
#include "services/shardhost/engine/kv/expire.h"

/* A command that does not fit is found again, because its due time has passed. */
static void add_command(struct kv_keyspace_review *review, struct nk_bytes name,
                        write_message *command)
{
    if (review->command_count < KV_REVIEW_COMMANDS_MAX) {
        command->keyspace = nk_binary_of(name);
        nk_pack(&command->base, &review->commands[review->command_count++]);
    }
}

static enum nk_err review_leases(struct kv_keyspace_review *review, struct keyspace_view *view,
                                 struct nk_bytes name)
{
    int64_t ids[KEYSPACE_EXPIRED_LEASES_MAX];
    Norikv__Internal__V1__KeyspaceLeaseIds expired = NORIKV__INTERNAL__V1__KEYSPACE_LEASE_IDS__INIT;
    expired.ids = ids;
    struct keyspace_cursor cursor;
    keyspace_open_table(&cursor, view, KEYSPACE_LEASES);
    struct keyspace_lease lease;
    enum nk_err err = NK_OK;
    while (expired.n_ids < NK_COUNT_OF(ids) &&
           (err = keyspace_next_lease(&cursor, &lease)) == NK_OK) {
        review->lease_due_ms = nk_min_u64(review->lease_due_ms, lease.deadline_ms);
        if (lease.deadline_ms <= review->now_ms || NK_BUG_INJECTED(lease_revoked_early)) {
            ids[expired.n_ids++] = lease.id;
        }
    }
    if (expired.n_ids > 0) {
        write_message command = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
        command.command_case = KEYSPACE_COMMAND(EXPIRE_LEASES);
        command.expire_leases = &expired;
        add_command(review, name, &command);
    }
    return keyspace_cursor_finish(&cursor, err);
}

/* Finds the time at which a revision after the compacted one becomes older than `history_ms`. */
static enum nk_err find_due_time(const struct kv_keyspace_review *review,
                                 struct keyspace_view *view, int64_t revision, uint64_t *out_due_ms)
{
    struct keyspace_event event;
    enum nk_err err = keyspace_get_event(view, (struct keyspace_position){revision, 0}, &event);
    if (err == NK_OK) {
        *out_due_ms = kv_expire_at(event.time_ms, review->history_ms);
    }
    return err;
}

/* Compacts at the newest revision that is due. Log time never decreases, so a binary search finds
 * that revision. */
static enum nk_err review_compaction(struct kv_keyspace_review *review, struct keyspace_view *view,
                                     struct nk_bytes name)
{
    /* Revision 1 has no event. */
    int64_t low = view->meta.compacted > 1 ? view->meta.compacted + 1 : 2;
    int64_t high = view->meta.revision;
    uint64_t due_ms = UINT64_MAX;
    enum nk_err err = low <= high ? find_due_time(review, view, low, &due_ms) : NK_OK;
    review->history_due_ms = nk_min_u64(review->history_due_ms, due_ms);
    if (err != NK_OK || low > high || due_ms > review->now_ms) {
        return err;
    }
    while (low < high) {
        int64_t middle = high - (high - low) / 2;
        if ((err = find_due_time(review, view, middle, &due_ms)) != NK_OK) {
            return err;
        }
        if (due_ms <= review->now_ms) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    write_message command = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    command.command_case = KEYSPACE_COMMAND(COMPACT);
    command.compact = low;
    add_command(review, name, &command);
    return NK_OK;
}

/* A compaction waits for the previous collection, so there is at most one in every
 * KV_COLLECTION_DELAY_MS. */
static enum nk_err review_history(struct kv_keyspace_review *review, struct keyspace_view *view,
                                  struct nk_bytes name)
{
    const struct keyspace_meta *meta = &view->meta;
    if (meta->collecting == meta->collected) {
        return review->history_ms != 0 ? review_compaction(review, view, name) : NK_OK;
    }
    review->history_due_ms = nk_min_u64(review->history_due_ms, meta->collect_at_ms);
    if (meta->collect_at_ms <= review->now_ms) {
        write_message command = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
        command.command_case = KEYSPACE_COMMAND(COLLECT);
        command.collect = true;
        add_command(review, name, &command);
    }
    return NK_OK;
}

enum nk_err kv_reader_review_keyspaces(const struct kv_reader *reader,
                                       struct kv_keyspace_review *review)
{
    review->lease_due_ms = UINT64_MAX;
    review->history_due_ms = UINT64_MAX;
    struct keyspace_view view = {.reader = reader, .reach = LSM_DISK};
    struct keyspace_cursor names;
    keyspace_open_names(&names, &view);
    struct nk_bytes name;
    enum nk_err err = NK_OK;
    while (err == NK_OK && (err = keyspace_next_key(&names, &name)) == NK_OK) {
        err = keyspace_view_select(&view, name);
        if (err == NK_OK && review->checks_leases && view.meta.lease_count > 0) {
            err = review_leases(review, &view, name);
        }
        err = err == NK_OK ? review_history(review, &view, name) : err;
    }
    keyspace_view_deinit(&view);
    return keyspace_cursor_finish(&names, err);
}

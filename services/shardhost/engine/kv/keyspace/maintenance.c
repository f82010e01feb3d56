/* Finds the commands that the leader must propose on behalf of keyspaces. */

#include "commands.h"

#include "common/base/hash.h"
#include "proto/frame.h"
#include "services/shardhost/engine/kv/expire.h"

/* Adds up to `count` copies of a command, and keeps the commands with the lowest ranks. The ranks
 * change with every applied entry. The next review finds an omitted command again, because its due
 * time has passed. */
static void add_commands(struct kv_keyspace_review *review, const struct keyspace_view *view,
                         write_message *command, size_t count, uint64_t bytes)
{
    struct kv_review_command *commands = review->commands;
    uint64_t rank = lsm_snapshot_index(view->reader->snapshot);
    for (size_t i = 0; i < count; i++) {
        rank = nk_xxh64(nk_bytes_of_binary(command->keyspace), rank);
        if (review->command_count == KV_REVIEW_COMMANDS_MAX) {
            if (rank >= commands[KV_REVIEW_COMMANDS_MAX - 1].rank) {
                continue;
            }
            nk_buf_deinit(&commands[--review->command_count].request);
        }
        size_t at = review->command_count++;
        for (; at > 0 && commands[at - 1].rank > rank; at--) {
            commands[at] = commands[at - 1];
        }
        commands[at] = (struct kv_review_command){.bytes = bytes, .rank = rank};
        nk_pack(&command->base, &commands[at].request);
    }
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

/* Compacts at the newest revision that is due. A binary search finds that revision, because log
 * time never decreases. */
static enum nk_err review_compaction(struct kv_keyspace_review *review, struct keyspace_view *view,
                                     struct nk_bytes name)
{
    /* The search starts at revision 2 or later, because revision 1 has no event. */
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
    NK_ASSERT(low > view->meta.compacted);
    NK_ASSERT(low <= view->meta.revision);
    write_message command = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    command.command_case = KEYSPACE_COMMAND(COMPACT);
    command.instance = view->meta.instance;
    command.compact = low;
    command.keyspace = nk_binary_of(name);
    add_commands(review, view, &command, 1, 0);
    return NK_OK;
}

/* A compaction waits for the previous collection, so there is normally at most one in every
 * KV_COLLECTION_DELAY_MS. */
static enum nk_err review_history(struct kv_keyspace_review *review, struct keyspace_view *view,
                                  struct nk_bytes name)
{
    const struct keyspace_meta *meta = &view->meta;
    if (meta->collecting == meta->collected) {
        return review->history_ms != 0 ? review_compaction(review, view, name) : NK_OK;
    }
    bool is_early = review->early_bytes_min != 0 && meta->bytes >= review->early_bytes_min;
    uint64_t due_ms = keyspace_collection_due_ms(meta, is_early);
    review->history_due_ms = nk_min_u64(review->history_due_ms, due_ms);
    if (due_ms <= review->now_ms) {
        write_message command = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
        command.command_case = KEYSPACE_COMMAND(COLLECT);
        command.instance = meta->instance;
        command.collect = true;
        command.disk_full = is_early;
        command.keyspace = nk_binary_of(name);

        /* A collection that has started gets several commands, because one for each review could
         * fall behind the writers of a long history. */
        add_commands(review, view, &command,
                     meta->cursor.revision != 0 && !keyspace_is_deleting(meta)
                         ? KV_REVIEW_COMMANDS_MAX / 2
                         : 1,
                     nk_min_u64(meta->bytes, KEYSPACE_REMOVED_BYTES_MAX));
    }
    return NK_OK;
}

static enum nk_err review_keyspaces(struct kv_keyspace_review *review, struct keyspace_view *view)
{
    struct keyspace_cursor names;
    keyspace_open_space(&names, view, KV_SPACE_KEYSPACE_NAME);
    struct nk_bytes name;
    enum nk_err err = NK_OK;
    while (err == NK_OK && (err = keyspace_select_next(&names, &name)) == NK_OK) {
        review->keyspace_count++;
        review->keyspace_bytes += view->meta.bytes;
        review->key_count += keyspace_published_key_count(&view->meta);
        uint64_t due_ms = review->history_due_ms;
        err = review_history(review, view, name);
        if (keyspace_is_deleting(&view->meta)) {
            /* A command must wait for the deletion, so no review has to follow it at once. */
            review->history_due_ms =
                nk_min_u64(due_ms, review->now_ms + KV_EARLY_COLLECTION_DELAY_MS);
        }
    }
    return keyspace_cursor_finish(&names, err);
}

/* Discards the copies that have been abandoned. */
static enum nk_err review_copies(struct kv_keyspace_review *review, struct keyspace_view *view)
{
    struct keyspace_cursor cursor;
    keyspace_open_space(&cursor, view, KV_SPACE_KEYSPACE_COPY);
    struct nk_bytes name;
    struct keyspace_meta copy;
    enum nk_err err;
    while ((err = keyspace_next_key(&cursor, &name)) == NK_OK &&
           (err = keyspace_get_meta(view, KV_SPACE_KEYSPACE_COPY, name, &copy)) == NK_OK) {
        uint64_t due_ms = kv_expire_at(copy.copied_ms, KEYSPACE_COPY_TIMEOUT_MS);
        review->history_due_ms = nk_min_u64(review->history_due_ms, due_ms);
        if (due_ms <= review->now_ms) {
            write_message command = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
            command.command_case = KEYSPACE_COMMAND(DISCARD_COPY);
            command.copy_id = copy.copy_id;
            command.keyspace = nk_binary_of(name);
            add_commands(review, view, &command, 1, 0);
        }
    }
    return keyspace_cursor_finish(&cursor, err);
}

/* Purges the oldest discarded ID. */
static enum nk_err review_garbage(struct kv_keyspace_review *review, struct keyspace_view *view)
{
    struct keyspace_cursor cursor;
    keyspace_open_space(&cursor, view, KV_SPACE_KEYSPACE_GARBAGE);
    struct nk_bytes marker;
    enum nk_err err = keyspace_next_key(&cursor, &marker);
    err = err == NK_OK && marker.size <= 8 ? NK_CORRUPT : err;
    if (err == NK_OK) {
        review->history_due_ms = 0;
        write_message command = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
        command.command_case = KEYSPACE_COMMAND(PURGE);
        command.purge = kv_get_ordered_u64(marker.data);
        command.keyspace = nk_binary_of(nk_bytes_of(marker.data + 8, marker.size - 8));
        add_commands(review, view, &command, 1, KEYSPACE_REMOVED_BYTES_MAX);
    }
    return keyspace_cursor_finish(&cursor, err);
}

enum nk_err kv_reader_review_keyspaces(const struct kv_reader *reader,
                                       struct kv_keyspace_review *review)
{
    NK_ASSERT(review->command_count == 0);
    review->history_due_ms = UINT64_MAX;
    struct keyspace_view view = {.reader = reader, .reach = LSM_DISK};
    enum nk_err err = review_keyspaces(review, &view);
    err = err == NK_OK ? review_copies(review, &view) : err;
    err = err == NK_OK ? review_garbage(review, &view) : err;
    keyspace_view_deinit(&view);
    return err;
}

/* Checks the invariants of README.md. Every table is read once, and references are looked up. */

#include "view.h"

struct check {
    struct keyspace_view view;

    /* The first violated invariant, or NULL. */
    const char *violation;

    /* The totals of the current keyspace. */
    uint64_t key_count;
    uint64_t leased_key_count;
    uint64_t bytes;
};

static enum nk_err require(struct check *check, bool holds, const char *violation)
{
    check->violation = holds ? NULL : violation;
    return holds ? NK_OK : NK_CORRUPT;
}

static enum nk_err require_record(struct check *check, const struct kv_key *name,
                                  const char *violation)
{
    enum nk_err err = keyspace_get(&check->view, name);
    return err == NK_NOT_FOUND ? require(check, false, violation) : err;
}

/* The event is valid until the next lookup. */
static enum nk_err require_event(struct check *check, struct keyspace_position position,
                                 const char *violation, struct keyspace_event *out_event)
{
    struct kv_key name;
    keyspace_event_key(&name, check->view.meta.id, position);
    enum nk_err err = require_record(check, &name, violation);
    return err == NK_OK ? keyspace_event_decode(nk_buf_bytes(&check->view.value), out_event) : err;
}

static bool heads_are_equal(const struct keyspace_head *a, const struct keyspace_head *b)
{
    return keyspace_is_same(a->position, b->position) && a->create_revision == b->create_revision &&
           a->version == b->version && a->lease == b->lease && a->value_size == b->value_size;
}

/* During a pass, a head may have either form. */
static bool inline_value_is_valid(const struct keyspace_meta *meta, struct nk_bytes inline_value,
                                  struct nk_bytes value)
{
    return (keyspace_is_inlining(meta) ||
            inline_value.size == keyspace_inline_size(meta, value.size)) &&
           (inline_value.size == 0 || nk_bytes_equal(inline_value, value));
}

static enum nk_err check_head(struct check *check, struct nk_bytes key,
                              const struct keyspace_head *head, struct nk_bytes inline_value)
{
    check->key_count += head->version != 0;
    struct keyspace_event event;
    enum nk_err err = require_event(check, head->position, "a head has no event", &event);
    if (err == NK_OK) {
        err = require(check, nk_bytes_equal(event.key, key) && heads_are_equal(&event.head, head),
                      "a head differs from its event");
    }
    if (err == NK_OK) {
        err = require(check, inline_value_is_valid(&check->view.meta, inline_value, event.value),
                      "the inline value of a head is wrong");
    }
    if (err != NK_OK || head->lease == 0) {
        return err;
    }
    check->leased_key_count++;
    struct kv_key name;
    keyspace_attachment_key(&name, check->view.meta.id, head->lease, key);
    err = require_record(check, &name, "a key is not attached to its lease");
    keyspace_lease_key(&name, check->view.meta.id, head->lease);
    return err == NK_OK ? require_record(check, &name, "the lease of a key is missing") : err;
}

static enum nk_err check_heads(struct check *check)
{
    struct keyspace_cursor cursor;
    keyspace_open_table(&cursor, &check->view, KEYSPACE_HEADS);
    struct nk_bytes key;
    struct keyspace_head head;
    enum nk_err err = NK_OK;
    while (err == NK_OK && (err = keyspace_next_head(&cursor, &key, &head)) == NK_OK) {
        err = check_head(check, key, &head, cursor.inline_value);
    }
    return keyspace_cursor_finish(&cursor, err);
}

static enum nk_err check_event(struct check *check, const struct keyspace_event *event)
{
    check->bytes += keyspace_event_bytes(event->key.size, event->value.size);
    int64_t revision = event->head.position.revision;
    int64_t oldest = keyspace_oldest_revision(&check->view);
    bool is_written = revision <= check->view.meta.revision ||
                      keyspace_is_before(event->head.position, check->view.meta.deletion.position);
    enum nk_err err = require(check, is_written, "an event is in the future");
    bool needs_previous =
        event->previous_bytes != 0 ? revision > oldest : event->previous.revision > oldest;
    if (err != NK_OK || !needs_previous) {
        return err;
    }
    struct keyspace_event previous;
    err = require_event(check, event->previous, "a readable event has been collected", &previous);
    if (err != NK_OK) {
        return err;
    }
    uint32_t bytes = keyspace_event_bytes(previous.key.size, previous.value.size);
    return require(check,
                   nk_bytes_equal(previous.key, event->key) &&
                       event->previous_bytes == (previous.head.version != 0 ? bytes : 0),
                   "an event does not match its predecessor");
}

static enum nk_err check_events(struct check *check)
{
    struct keyspace_cursor cursor;
    keyspace_open_table(&cursor, &check->view, KEYSPACE_EVENTS);
    struct keyspace_event event;
    enum nk_err err = NK_OK;
    while (err == NK_OK && (err = keyspace_next_event(&cursor, &event)) == NK_OK) {
        err = check_event(check, &event);
    }
    return keyspace_cursor_finish(&cursor, err);
}

static enum nk_err check_count(struct check *check, enum keyspace_table table, uint64_t expected,
                               const char *violation)
{
    struct keyspace_cursor cursor;
    keyspace_open_table(&cursor, &check->view, table);
    uint64_t count = 0;
    struct nk_bytes key;
    enum nk_err err;
    while ((err = keyspace_next_key(&cursor, &key)) == NK_OK) {
        count++;
    }
    err = keyspace_cursor_finish(&cursor, err);
    return err == NK_OK ? require(check, count == expected, violation) : err;
}

static enum nk_err check_keyspace(struct check *check)
{
    const struct keyspace_meta *meta = &check->view.meta;
    check->key_count = 0;
    check->leased_key_count = 0;
    check->bytes = 0;
    enum nk_err err = check_heads(check);
    err = err == NK_OK ? check_events(check) : err;
    if (err == NK_OK) {
        err = require(check, check->key_count == meta->key_count && check->bytes == meta->bytes,
                      "the number of keys or bytes is wrong");
    }
    if (err == NK_OK) {
        err =
            check_count(check, KEYSPACE_LEASES, meta->lease_count, "the number of leases is wrong");
    }
    if (err == NK_OK) {
        err = check_count(check, KEYSPACE_ATTACHMENTS, check->leased_key_count,
                          "an attachment has no key");
    }
    if (err == NK_OK) {
        err = check_count(check, KEYSPACE_INLINING, keyspace_is_inlining(meta),
                          "the progress of inlining does not match the keyspace");
    }
    return err;
}

/* Checks the keyspaces or the copies. The floor is ignored, so that the records are checked as they
 * are stored. */
static enum nk_err check_space(struct lsm_snapshot *snapshot, enum kv_space space,
                               struct nk_text *problem)
{
    const struct kv_reader reader = {.snapshot = snapshot};
    struct check check = {.view = {.reader = &reader, .reach = LSM_DISK}};
    struct keyspace_cursor names;
    keyspace_open_space(&names, &check.view, space);
    struct nk_bytes name;
    enum nk_err err = NK_OK;
    while (err == NK_OK && (err = keyspace_next_key(&names, &name)) == NK_OK) {
        err = keyspace_get_meta(&check.view, space, name, &check.view.meta);
        err = err == NK_OK ? check_keyspace(&check) : err;
        if (err == NK_CORRUPT) {
            nk_text_add(problem,
                        space == KV_SPACE_KEYSPACE_COPY ? "copy of keyspace " : "keyspace ");
            nk_text_add_escaped(problem, name);
            nk_text_printf(problem, ": %s",
                           check.violation != NULL ? check.violation : "a record is unreadable");
        }
    }
    keyspace_view_deinit(&check.view);
    return keyspace_cursor_finish(&names, err);
}

enum nk_err kv_check_keyspaces(struct lsm_snapshot *snapshot, struct nk_text *problem)
{
    enum nk_err err = check_space(snapshot, KV_SPACE_KEYSPACE_NAME, problem);
    return err == NK_OK ? check_space(snapshot, KV_SPACE_KEYSPACE_COPY, problem) : err;
}

#include "export.h"

#include "common/base/alloc.h"
#include "common/base/keyspace_instance.h"
#include "proto/frame.h"

#include "commands.h"
#include "output.h"

enum export_stage {
    EXPORT_NAME,
    EXPORT_LEASES,
    EXPORT_KEYS,
};

struct keyspace_export {
    struct kv_reader reader;
    struct keyspace_view view;
    struct keyspace_cursor names;
    struct nk_bytes selected_name;

    /* The current keyspace, and the cursor over its leases or its heads. */
    struct nk_bytes name;
    enum export_stage stage;
    struct keyspace_cursor records;

    /* Numbers the keys that a recovery has moved to the floor, which need distinct positions. */
    uint32_t floor_event_count;

    /* The chunk that is being built, the storage for its lists, and its encoding. */
    chunk_message chunk;
    Mvccpb__KeyValue *kvs[NK_KEYSPACE_CHUNK_KEYS_MAX];
    uint32_t events[NK_KEYSPACE_CHUNK_KEYS_MAX];
    int64_t lease_ids[NK_KEYSPACE_CHUNK_KEYS_MAX];
    int64_t lease_ttls_s[NK_KEYSPACE_CHUNK_KEYS_MAX];
    struct keyspace_output output;
    struct nk_buf packed;
};

struct keyspace_export *keyspace_export_open(struct lsm_snapshot *snapshot,
                                             struct kv_keyspaces state, struct nk_bytes name)
{
    struct keyspace_export *export = nk_alloc_zero(1, sizeof *export);
    export->reader.snapshot = snapshot;
    export->reader.keyspaces = state;
    export->view = (struct keyspace_view){.reader = &export->reader, .reach = LSM_DISK};
    export->selected_name = name;
    keyspace_open_space(&export->names, &export->view, KV_SPACE_KEYSPACE_NAME);
    return export;
}

void keyspace_export_close(struct keyspace_export **export)
{
    if (*export == NULL) {
        return;
    }
    keyspace_cursor_close(&(*export)->names);
    keyspace_cursor_close(&(*export)->records);
    keyspace_view_deinit(&(*export)->view);
    nk_buf_deinit(&(*export)->packed);
    nk_free(*export);
    *export = NULL;
}

static void add_lease(struct keyspace_export *export, const struct keyspace_lease *lease)
{
    NK_ASSERT(export->chunk.n_lease_id < NK_KEYSPACE_CHUNK_KEYS_MAX);
    export->lease_ids[export->chunk.n_lease_id++] = lease->id;
    export->lease_ttls_s[export->chunk.n_lease_ttl_s++] = lease->ttl_s;
}

static enum nk_err export_lease(struct keyspace_export *export)
{
    struct keyspace_lease lease;
    enum nk_err err = keyspace_next_lease(&export->records, &lease);
    if (err == NK_OK) {
        add_lease(export, &lease);
    }
    return err;
}

enum nk_err keyspace_undo_deletion(struct keyspace_view *view, struct keyspace_head *head)
{
    if (!keyspace_is_deleting(&view->meta) ||
        head->position.revision != view->meta.deletion.position.revision) {
        return NK_OK;
    }
    struct keyspace_event event;
    enum nk_err err = keyspace_get_event(view, head->position, &event);
    err = err == NK_OK ? keyspace_get_event(view, event.previous, &event) : err;
    if (err == NK_OK) {
        *head = event.head;
    }
    return err;
}

static enum nk_err export_key(struct keyspace_export *export)
{
    NK_ASSERT(export->chunk.n_kvs < NK_KEYSPACE_CHUNK_KEYS_MAX);
    struct nk_bytes key;
    struct keyspace_head head;
    enum nk_err err = keyspace_next_head(&export->records, &key, &head);
    err = err == NK_OK ? keyspace_undo_deletion(&export->view, &head) : err;
    if (err != NK_OK || head.version == 0) {
        return err;
    }
    if (head.lease != 0) {
        struct keyspace_lease lease;
        if ((err = keyspace_get_lease(&export->view, head.lease, &lease)) != NK_OK) {
            return err == NK_NOT_FOUND ? NK_CORRUPT : err;
        }
        add_lease(export, &lease);
    }

    /* The head of a deletion that has been undone has no inline value. */
    struct nk_bytes value;
    err = keyspace_get_value(&export->view, &head, export->records.inline_value, &value);
    if (err == NK_OK) {
        Mvccpb__KeyValue *kv =
            keyspace_output_kv(&export->output, &export->view, key, &head, value);
        export->kvs[export->chunk.n_kvs++] = kv;
        export->events[export->chunk.n_event++] = kv->mod_revision == head.position.revision
                                                      ? head.position.event
                                                      : export->floor_event_count++;
        export->output.bytes += keyspace_event_bytes(key.size, value.size);
    }
    return err;
}

/* The chunk is closed at half of its size, which leaves room for the encoding of its leases. */
static bool chunk_is_full(const struct keyspace_export *export)
{
    return export->chunk.n_kvs == NK_KEYSPACE_CHUNK_KEYS_MAX ||
           export->chunk.n_lease_id == NK_KEYSPACE_CHUNK_KEYS_MAX ||
           export->output.bytes >= KEYSPACE_CHUNK_BYTES / 2;
}

static enum nk_err fill_chunk(struct keyspace_export *export)
{
    while (export->stage != EXPORT_NAME && !chunk_is_full(export)) {
        bool in_leases = export->stage == EXPORT_LEASES;
        enum nk_err err = in_leases ? export_lease(export) : export_key(export);
        if (err == NK_NOT_FOUND) {
            keyspace_cursor_close(&export->records);
            export->stage = in_leases ? EXPORT_KEYS : EXPORT_NAME;
            if (in_leases) {
                keyspace_open_table(&export->records, &export->view, KEYSPACE_HEADS);
            }
        } else if (err != NK_OK) {
            return err;
        }
    }
    return NK_OK;
}

static bool is_created(const struct keyspace_meta *meta)
{
    return meta->id != 0 || nk_keyspace_is_bound(meta->instance);
}

/* An export of all keyspaces includes a name without a keyspace as an empty chunk, if the name
 * could have another instance after a restore. A deleted name would otherwise serve an empty
 * keyspace to its users from before version 0.13.0. In a shard that may lack keyspaces, a name that
 * an operator has adopted would count as lost again. */
static bool exports_current_name(const struct keyspace_export *export)
{
    const struct keyspace_meta *meta = &export->view.meta;
    return export->selected_name.size > 0
               ? is_created(meta) && nk_bytes_equal(export->name, export->selected_name)
               : is_created(meta) || meta->instance == NK_KEYSPACE_DELETED ||
                     export->view.reader->keyspaces.may_lack_keyspaces;
}

static enum nk_err start_keyspace(struct keyspace_export *export)
{
    NK_ASSERT(export->records.iter == NULL);
    enum nk_err err;
    do {
        err = keyspace_next_key(&export->names, &export->name);
        err = err == NK_OK ? keyspace_view_select(&export->view, export->name) : err;
    } while (err == NK_OK && !exports_current_name(export));
    if (err == NK_OK) {
        export->stage = EXPORT_LEASES;
        export->floor_event_count = 0;
        keyspace_open_table(&export->records, &export->view, KEYSPACE_LEASES);
    }
    return err;
}

enum nk_err keyspace_export_next(struct keyspace_export *export, struct kv_exported *out_record)
{
    enum nk_err err = export->stage == EXPORT_NAME ? start_keyspace(export) : NK_OK;
    if (err != NK_OK) {
        return err;
    }
    chunk_message *chunk = &export->chunk;
    norikv__internal__v1__keyspace_chunk__init(chunk);
    chunk->revision = export->view.meta.revision;
    chunk->is_name_only = !is_created(&export->view.meta);
    chunk->kvs = export->kvs;
    chunk->event = export->events;
    chunk->lease_id = export->lease_ids;
    chunk->lease_ttl_s = export->lease_ttls_s;
    keyspace_output_init(&export->output, SIZE_MAX, true);
    err = fill_chunk(export);
    if (err == NK_OK) {
        write_message request = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
        request.keyspace = nk_binary_of(export->name);
        request.command_case = KEYSPACE_COMMAND(CHUNK);
        request.chunk = chunk;
        request.new_instance = export->view.meta.instance;
        nk_buf_clear(&export->packed);
        nk_pack(&request.base, &export->packed);
        NK_ASSERT(export->packed.size <= NK_KEYSPACE_PACKED_BYTES_MAX + KEYSPACE_CHUNK_BYTES);
        *out_record = (struct kv_exported){.key = export->name,
                                           .value = nk_buf_bytes(&export->packed),
                                           .keyspace = true,
                                           .keyspace_key_count = chunk->n_kvs};
    }
    keyspace_output_deinit(&export->output);
    return err;
}

/* An export is one pass over the records of a keyspace, whose order in the tree is the order that
 * etcd's file needs. The heads give the size of the live keys, the leases follow, and the events
 * have the values in the order of their revisions. An event is live if its head points to it. */

#include "export_page.h"

#include "export.h"

static_assert(KEYSPACE_HEADS < KEYSPACE_LEASES && KEYSPACE_LEASES < KEYSPACE_EVENTS);

struct page_reader {
    struct keyspace_view *view;
    struct keyspace_output *output;
    Norikv__V1__ExportKeyspaceResponse *page;

    /* The pointers to the leases. Those to the keys are in output->list. */
    struct nk_buf leases;
};

/* Returns a key whose value has a size, but no data yet. */
static Norikv__V1__ImportedKey describe_key(const struct keyspace_view *view, struct nk_bytes key,
                                            const struct keyspace_head *head)
{
    Norikv__V1__ImportedKey message = NORIKV__V1__IMPORTED_KEY__INIT;
    message.key = nk_binary_of(key);
    message.create_revision = head->create_revision;
    message.mod_revision = keyspace_mod_revision(view, head);
    message.version = head->version;
    message.value.len = head->value_size;
    message.lease = head->lease;
    return message;
}

static enum nk_err measure_head(struct page_reader *reader, struct nk_bytes key,
                                struct nk_bytes value)
{
    struct keyspace_head head;
    enum nk_err err = keyspace_head_decode(value, &head, &(struct nk_bytes){});
    err = err == NK_OK ? keyspace_undo_deletion(reader->view, &head) : err;
    if (err == NK_OK && head.version != 0) {
        Norikv__V1__ImportedKey message = describe_key(reader->view, key, &head);
        reader->page->measured_bytes += protobuf_c_message_get_packed_size(&message.base);
    }
    return err;
}

static enum nk_err add_lease(struct page_reader *reader, struct nk_bytes id, struct nk_bytes value)
{
    struct keyspace_lease lease;
    enum nk_err err = keyspace_lease_decode(id, value, &lease);
    if (err != NK_OK) {
        return err;
    }
    if (!keyspace_output_admit(reader->output, keyspace_event_bytes(0, 0))) {
        return NK_RESPONSE_FULL;
    }
    Norikv__V1__ImportedLease *message =
        keyspace_output_new(reader->output, &norikv__v1__imported_lease__descriptor);
    message->id = lease.id;

    /* A revoked lease that still has keys must exist for long enough to delete them. */
    message->ttl_s = lease.ttl_s != 0 ? lease.ttl_s : 1;
    nk_buf_append(&reader->leases, nk_bytes_of(&message, sizeof(void *)));
    return NK_OK;
}

static enum nk_err add_event_if_live(struct page_reader *reader, struct nk_bytes value)
{
    struct keyspace_event event;
    enum nk_err err = keyspace_event_decode(value, &event);
    if (err != NK_OK || event.head.version == 0) {
        return err;
    }
    struct keyspace_head head;
    err = keyspace_get_head(reader->view, event.key, &head);
    err = err == NK_OK ? keyspace_undo_deletion(reader->view, &head) : err;
    if (err != NK_OK || !keyspace_is_same(head.position, event.head.position)) {
        return err;
    }
    struct keyspace_output *output = reader->output;
    if (!keyspace_output_admit(output, keyspace_event_bytes(event.key.size, event.value.size))) {
        return NK_RESPONSE_FULL;
    }
    Norikv__V1__ImportedKey *message = nk_arena_alloc(&output->arena, sizeof *message);
    *message = describe_key(reader->view, event.key, &head);
    message->key = keyspace_output_bytes(output, event.key);
    message->value = keyspace_output_bytes(output, event.value);
    keyspace_output_append(output, message);
    return NK_OK;
}

/* Returns NK_RESPONSE_FULL if the record belongs in the next page. */
static enum nk_err add_record(struct page_reader *reader, struct nk_bytes suffix,
                              struct nk_bytes value)
{
    if (suffix.size == 0) {
        return NK_CORRUPT;
    }
    struct nk_bytes name = nk_bytes_of(suffix.data + 1, suffix.size - 1);
    switch (suffix.data[0]) {
    case KEYSPACE_HEADS:
        return measure_head(reader, name, value);
    case KEYSPACE_LEASES:
        return add_lease(reader, name, value);
    case KEYSPACE_EVENTS:
        return add_event_if_live(reader, value);
    default:
        return NK_OK;
    }
}

static enum nk_err add_records(struct page_reader *reader, const Norikv__V1__ExportCursor *cursor)
{
    static const uint8_t first_table = KEYSPACE_HEADS;
    struct keyspace_view *view = reader->view;
    struct keyspace_cursor records;
    keyspace_open_records(&records, view, view->meta.id,
                          cursor->next_record.len > 0 ? nk_bytes_of_binary(cursor->next_record)
                                                      : nk_bytes_of(&first_table, 1));
    struct nk_bytes suffix = {};
    enum nk_err err = NK_OK;
    for (bool is_first = true; err == NK_OK; is_first = false) {
        struct nk_bytes value;
        err = keyspace_step_record(&records, &suffix, &value);
        if (err == NK_OK && !is_first && keyspace_slice_has_ended(view)) {
            err = NK_RESPONSE_FULL;
        } else if (err == NK_OK && !records.entry.tombstone) {
            err = add_record(reader, suffix, value);
        }
    }
    if (err == NK_RESPONSE_FULL) {
        Norikv__V1__ExportCursor *next = nk_arena_alloc(&reader->output->arena, sizeof *next);
        *next = *cursor;
        next->next_record = keyspace_output_bytes(reader->output, suffix);
        reader->page->cursor = next;
        err = NK_OK;
    }
    return keyspace_cursor_finish(&records, err);
}

enum nk_err keyspace_read_export_page(struct keyspace_view *view,
                                      const Norikv__V1__ExportCursor *cursor,
                                      struct keyspace_output *output,
                                      Norikv__V1__ExportKeyspaceResponse **out_page)
{
    Norikv__V1__ExportKeyspaceResponse *page =
        keyspace_output_new(output, &norikv__v1__export_keyspace_response__descriptor);
    page->revision = view->meta.revision;
    page->key_count = keyspace_published_key_count(&view->meta);
    page->lease_count = view->meta.lease_count;
    struct page_reader reader = {.view = view, .output = output, .page = page};
    enum nk_err err = add_records(&reader, cursor);
    page->keys = keyspace_output_take_list(output, sizeof(void *), &page->n_keys);
    nk_buf_append(&output->list, nk_buf_bytes(&reader.leases));
    page->leases = keyspace_output_take_list(output, sizeof(void *), &page->n_leases);
    nk_buf_deinit(&reader.leases);
    if (err == NK_OK) {
        *out_page = page;
    }
    return err;
}

#include "test_keyspace.h"

#include <criterion/criterion.h>
#include <stdarg.h>
#include <stdio.h>

#include "proto/frame.h"

/* Every test runs in its own process, so the arena is never freed. */
static struct nk_arena *test_arena(void)
{
    static struct nk_arena arena;
    if (arena.chunk_size_bytes == 0) {
        nk_arena_init(&arena, 1 << 16, 0);
    }
    return &arena;
}

static void *new_message(const ProtobufCMessageDescriptor *type)
{
    void *message = nk_arena_alloc(test_arena(), type->sizeof_message);
    protobuf_c_message_init(type, message);
    return message;
}

#define NEW_INTERNAL(name) new_message(&norikv__internal__v1__keyspace_##name##__descriptor)
#define NEW_PUBLIC(name)   new_message(&etcdserverpb__##name##__descriptor)

static ProtobufCBinaryData binary_of(const char *text)
{
    return text != NULL ? nk_binary_of(nk_bytes_of_string(text)) : (ProtobufCBinaryData){0};
}

static ProtobufCBinaryData end_of(const struct test_op *op)
{
    return op->end != NULL && op->end[0] == '\0' ? nk_binary_of(nk_bytes_of("", 1))
                                                 : binary_of(op->end);
}

static void set_condition(op_message *message, const struct test_op *op)
{
    Etcdserverpb__Compare *compare = NEW_PUBLIC(compare);
    compare->key = binary_of(op->compare);
    compare->range_end = end_of(op);
    if (op->value != NULL) {
        compare->target = ETCDSERVERPB__COMPARE__COMPARE_TARGET__VALUE;
        compare->target_union_case = ETCDSERVERPB__COMPARE__TARGET_UNION_VALUE;
        compare->value = binary_of(op->value);
    } else {
        compare->target = ETCDSERVERPB__COMPARE__COMPARE_TARGET__MOD;
        compare->target_union_case = ETCDSERVERPB__COMPARE__TARGET_UNION_MOD_REVISION;
        compare->mod_revision = op->revision;
    }
    message->op_case = KEYSPACE_OP(CONDITION);
    message->condition = NEW_INTERNAL(condition);
    message->condition->compare = nk_arena_alloc(test_arena(), sizeof compare);
    message->condition->compare[message->condition->n_compare++] = compare;
}

static op_message *new_op(const struct test_op *op)
{
    op_message *message = NEW_INTERNAL(op);
    message->guard = op->guard;
    if (op->put != NULL) {
        message->op_case = KEYSPACE_OP(PUT);
        message->put = NEW_PUBLIC(put_request);
        message->put->key = binary_of(op->put);
        message->put->value = binary_of(op->value);
        message->put->ignore_value = op->value == NULL;
        message->put->lease = op->lease;
        message->put->prev_kv = op->prev_kv;
    } else if (op->remove != NULL) {
        message->op_case = KEYSPACE_OP(DELETE_RANGE);
        message->delete_range = NEW_PUBLIC(delete_range_request);
        message->delete_range->key = binary_of(op->remove);
        message->delete_range->range_end = end_of(op);
        message->delete_range->prev_kv = op->prev_kv;
    } else if (op->get != NULL) {
        message->op_case = KEYSPACE_OP(RANGE);
        message->range = NEW_PUBLIC(range_request);
        message->range->key = binary_of(op->get);
        message->range->range_end = end_of(op);
        message->range->revision = op->revision;
        message->range->limit = op->limit;
    } else {
        set_condition(message, op);
    }
    return message;
}

static txn_message *new_txn(const struct test_op *ops, size_t count)
{
    txn_message *txn = NEW_INTERNAL(txn);
    txn->ops = nk_arena_alloc(test_arena(), count * sizeof *txn->ops);
    for (; txn->n_ops < count; txn->n_ops++) {
        txn->ops[txn->n_ops] = new_op(&ops[txn->n_ops]);
    }
    return txn;
}

write_message *test_write_number(Norikv__Internal__V1__KeyspaceWrite__CommandCase command,
                                 int64_t number)
{
    write_message *request = NEW_INTERNAL(write);
    request->keyspace = binary_of("default");
    request->page_bytes = 4096;
    request->command_case = command;

    /* All of these numbers are members of one union. */
    request->compact = number;
    return request;
}

write_message *test_write_txn(const struct test_op *ops, size_t count)
{
    write_message *request = test_write_number(KEYSPACE_COMMAND(TXN), 0);
    request->txn = new_txn(ops, count);
    return request;
}

write_message *test_write_grant(int64_t lease, int64_t ttl_s)
{
    write_message *request = test_write_number(KEYSPACE_COMMAND(GRANT_LEASE), 0);
    request->grant_lease = NEW_PUBLIC(lease_grant_request);
    request->grant_lease->id = lease;
    request->grant_lease->ttl = ttl_s;
    return request;
}

read_message *test_read_status(void)
{
    read_message *request = NEW_INTERNAL(read);
    request->keyspace = binary_of("default");
    return request;
}

read_message *test_read_txn(const struct test_op *ops, size_t count)
{
    read_message *request = test_read_status();
    request->query_case = KEYSPACE_QUERY(TXN);
    request->txn = new_txn(ops, count);
    return request;
}

read_message *test_read_events(int64_t revision, uint32_t wait_ms)
{
    read_message *request = test_read_status();
    request->query_case = KEYSPACE_QUERY(EVENTS);
    request->events = NEW_INTERNAL(events_query);
    request->events->start = NEW_INTERNAL(position);
    request->events->start->revision = revision;
    request->events->prev_kv = true;
    request->events->wait_ms = wait_ms;
    return request;
}

read_message *test_read_lease(int64_t lease)
{
    read_message *request = test_read_status();
    request->query_case = KEYSPACE_QUERY(LEASE);
    request->lease = NEW_INTERNAL(lease_query);
    request->lease->id = lease;
    request->lease->keys = true;
    return request;
}

struct nk_bytes test_keyspace_pack(const void *message)
{
    uint8_t *data = nk_arena_alloc(test_arena(), protobuf_c_message_get_packed_size(message) + 1);
    return nk_bytes_of(data, protobuf_c_message_pack(message, data));
}

response_message *test_keyspace_unpack(struct nk_bytes response)
{
    void *message =
        nk_unpack(&norikv__internal__v1__keyspace_response__descriptor, response, test_arena());
    cr_assert_not_null(message);
    return message;
}

const Mvccpb__KeyValue *test_page_key(const page_message *page, size_t index)
{
    cr_assert_lt(index, page->n_kvs);
    const void *message = nk_unpack(&mvccpb__key_value__descriptor,
                                    nk_bytes_of_binary(page->kvs[index]), test_arena());
    cr_assert_not_null(message);
    return message;
}

const char *test_keyspace_printf(const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    size_t size = (size_t)vsnprintf(NULL, 0, format, arguments) + 1;
    va_end(arguments);
    char *text = nk_arena_alloc(test_arena(), size);
    va_start(arguments, format);
    (void)vsnprintf(text, size, format, arguments);
    va_end(arguments);
    return text;
}

static void format_kv(struct nk_buf *out, const char *prefix, const Mvccpb__KeyValue *kv)
{
    nk_buf_append_string(out, prefix);
    nk_buf_append(out, nk_bytes_of_binary(kv->key));
    nk_buf_append_string(out, kv->version != 0 ? "=" : "");
    nk_buf_append(out, nk_bytes_of_binary(kv->value));
    nk_buf_printf(out, "@%" PRId64, kv->mod_revision);
}

static void format_result(struct nk_buf *out, const result_message *result)
{
    nk_buf_append_string(out, result->succeeded ? " then" : "");
    if (result->deleted > 0) {
        nk_buf_printf(out, " -%u", result->deleted);
    }
    const page_message *page = result->page;
    if (page != NULL) {
        nk_buf_append_string(out, " [");
        for (size_t i = 0; i < page->n_kvs; i++) {
            format_kv(out, i > 0 ? " " : "", test_page_key(page, i));
        }
        nk_buf_append_string(out, page->next_key.len > 0 ? " ...]" : page->more ? " more]" : "]");
    }
}

const char *test_keyspace_format(const response_message *response)
{
    if (response->error != KEYSPACE_ERROR(NONE)) {
        const ProtobufCEnumValue *value = protobuf_c_enum_descriptor_get_value(
            &norikv__internal__v1__keyspace_error__descriptor, response->error);
        return value->name + strlen("KEYSPACE_ERROR_");
    }
    struct nk_buf out = {0};
    nk_buf_printf(&out, "%" PRId64 ":", response->revision);
    for (size_t i = 0; i < response->n_results; i++) {
        format_result(&out, response->results[i]);
    }
    for (size_t i = 0; response->events != NULL && i < response->events->n_events; i++) {
        const Mvccpb__Event *event = response->events->events[i];
        format_kv(&out, " ", event->kv);
        if (event->prev_kv != NULL) {
            format_kv(&out, "<", event->prev_kv);
        }
    }
    const char *text = test_keyspace_printf("%.*s", (int)out.size, (const char *)out.data);
    nk_buf_deinit(&out);
    return text;
}

#pragma once

/* Builds the requests of keyspace.proto, and formats the responses for comparisons. Messages and
 * strings remain valid until the test ends. */

#include "common/base/bytes.h"
#include "services/shardhost/engine/kv/keyspace/messages.h"

/* One operation. Exactly one of `put`, `remove`, `get` and `compare` names its key. */
struct test_op {
    int32_t guard;
    const char *put;
    const char *remove;
    const char *get;
    const char *compare;

    /* The value of a put, or the value that a comparison expects. Without a value, a put keeps the
     * key's value, and a comparison expects `revision` as the key's mod_revision. */
    const char *value;

    /* The end of a range. "" means that there is no upper bound. */
    const char *end;
    int64_t revision;
    int64_t lease;
    int64_t limit;
    bool prev_kv;
};

/* Expands to an array of operations and their number. */
#define TEST_OPS(...)                                                                              \
    (const struct test_op[]){__VA_ARGS__},                                                         \
        sizeof((const struct test_op[]){__VA_ARGS__}) / sizeof(struct test_op)

/* These functions return requests for the keyspace "default". */
write_message *test_write_txn(const struct test_op *ops, size_t count);
write_message *test_write_grant(int64_t lease, int64_t ttl_s);
read_message *test_read_txn(const struct test_op *ops, size_t count);
read_message *test_read_events(int64_t revision, uint32_t wait_ms);
read_message *test_read_lease(int64_t lease);
read_message *test_read_status(void);

/* Returns a compaction, a renewal or a revocation. */
write_message *test_write_number(Norikv__Internal__V1__KeyspaceWrite__CommandCase command,
                                 int64_t number);

/* These functions encode a message, and decode a response. */
struct nk_bytes test_keyspace_pack(const void *message);
response_message *test_keyspace_unpack(struct nk_bytes response);

/* Decodes one key of a page. */
const Mvccpb__KeyValue *test_page_key(const page_message *page, size_t index);

/* Returns the name of the response's error, such as "COMPACTED". Otherwise, returns its revision,
 * followed by its conditions, deletions, pages and events, as in "5: then -1 [a=1@2] b@5<b=2@3". */
const char *test_keyspace_format(const response_message *response);

/* Returns a string like printf. */
__attribute__((format(printf, 1, 2))) const char *test_keyspace_printf(const char *format, ...);

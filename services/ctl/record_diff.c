#include "services/ctl/record_diff.h"

#include <inttypes.h>
#include <poll.h>

#include "common/base/assert.h"
#include "common/data_json/data_json.h"
#include "proto/binary.h"
#include "services/ctl/client/client.h"

/* The size of the excerpt of a value, and how much of it precedes the first difference. */
#define EXCERPT_BYTES ((size_t)48)

typedef Norikv__V1__ListReplicaRecordsResponse page;
typedef Norikv__V1__ReplicaRecord record;

struct diff {
    struct ctl_admin *command;
    uint32_t shard;
    char *const *nodes;
    size_t node_count;
};

/* The records of one key. An element is NULL if that replica has no live record. */
struct key_records {
    const record *of[RECORD_DIFF_NODES_MAX];

    /* The highest index that a replica had applied. */
    uint64_t applied_max;
};

/* Reads a page, or only the first record with its value. Returns NULL after an error. */
static const page *read_page(const struct diff *diff, size_t node, struct nk_bytes start,
                             bool is_single)
{
    Norikv__V1__ListReplicaRecordsRequest request = NORIKV__V1__LIST_REPLICA_RECORDS_REQUEST__INIT;
    request.shard = diff->shard;
    request.node_id = diff->nodes[node];
    request.start = nk_binary_of(start);
    request.limit = is_single;
    request.values = is_single;
    return ctl_admin_call(diff->command, "ListReplicaRecords", &request.base,
                          &norikv__v1__list_replica_records_response__descriptor);
}

static const record *record_if_key(const page *from, size_t position, struct nk_bytes key)
{
    return position < from->n_records &&
                   nk_bytes_equal(nk_bytes_of_binary(from->records[position]->key), key)
               ? from->records[position]
               : NULL;
}

/* Reads one key from all replicas, each of which must have applied the entry at `index_min`. */
static bool read_key(const struct diff *diff, struct nk_bytes key, uint64_t index_min,
                     struct key_records *out)
{
    *out = (struct key_records){0};
    for (size_t i = 0; i < diff->node_count; i++) {
        const page *single = read_page(diff, i, key, true);
        for (uint32_t retry = 0; single != NULL && single->applied_index < index_min; retry++) {
            (void)poll(NULL, 0, (int)client_backoff_ms(retry));
            single = read_page(diff, i, key, true);
        }
        if (single == NULL) {
            return false;
        }
        out->of[i] = record_if_key(single, 0, key);
        out->applied_max = nk_max_u64(out->applied_max, single->applied_index);
    }
    return true;
}

static bool are_equal(const record *a, const record *b)
{
    return a == NULL || b == NULL ? a == b : a->hash == b->hash;
}

static bool all_equal(const struct diff *diff, const struct key_records *records)
{
    bool equal = true;
    for (size_t i = 1; i < diff->node_count; i++) {
        equal &= are_equal(records->of[0], records->of[i]);
    }
    return equal;
}

static bool have_version_conflict(const struct diff *diff, const struct key_records *records)
{
    bool conflict = false;
    for (size_t i = 0; i < diff->node_count; i++) {
        for (size_t k = 0; k < i; k++) {
            const record *a = records->of[i];
            const record *b = records->of[k];
            conflict |= a != NULL && b != NULL && a->index == b->index && a->hash != b->hash;
        }
    }
    return conflict;
}

/* Reads a key again, and returns whether its records differ for a reason other than replication
 * lag. If no replica's record changes between two reads, all of them held at one log index. */
static bool confirm_difference(const struct diff *diff, struct nk_bytes key,
                               struct key_records *out)
{
    if (!read_key(diff, key, 0, out) || all_equal(diff, out)) {
        return false;
    }
    if (have_version_conflict(diff, out)) {
        return true;
    }
    struct key_records later;
    bool is_stable = read_key(diff, key, out->applied_max, &later);
    for (size_t i = 0; i < diff->node_count; i++) {
        is_stable &= are_equal(out->of[i], later.of[i]);
    }
    return is_stable;
}

/* ---- Output ---- */

static const char *space_name(struct nk_bytes key)
{
    uint8_t space = key.size > 0 ? key.data[0] : 0;
    return space == 'k' ? "key" : space == 's' ? "idempotency_key" : "internal_key";
}

static struct nk_bytes name_of(struct nk_bytes key)
{
    return key.size > 0 ? nk_bytes_of(key.data + 1, key.size - 1) : key;
}

static const char *format_version(const record *found, char out[2 * CTL_CELL_SIZE])
{
    (void)snprintf(out, 2 * CTL_CELL_SIZE, "%" PRIu64 ".%" PRIu64, found->term, found->index);
    return out;
}

static void print_json(const struct diff *diff, struct nk_bytes key,
                       const struct key_records *records)
{
    struct nk_buf memory;
    struct nk_json json;
    char cell[2 * CTL_CELL_SIZE];
    ctl_json_begin(&json, &memory);
    ctl_json_number(&json, "shard", diff->shard);
    ctl_json_text(&json, "type", space_name(key));
    nk_json_name(&json, "key_base64");
    nk_data_json_write_base64(&json, name_of(key));
    nk_json_name(&json, "replicas");
    nk_json_open(&json, '[');
    for (size_t i = 0; i < diff->node_count; i++) {
        nk_json_open(&json, '{');
        ctl_json_text(&json, "node_id", diff->nodes[i]);
        if (records->of[i] != NULL) {
            ctl_json_text(&json, "version", format_version(records->of[i], cell));
            ctl_json_number(&json, "expire_at_ms", records->of[i]->expire_at_ms);
            nk_json_name(&json, "value_base64");
            nk_data_json_write_base64(&json, nk_bytes_of_binary(records->of[i]->value));
        }
        nk_json_close(&json, '}');
    }
    nk_json_close(&json, ']');
    ctl_json_end(&json);
}

/* Returns the offset at which the excerpts start, so that they include the first difference. */
static size_t find_excerpt(const struct diff *diff, const struct key_records *records)
{
    const record *first = NULL;
    size_t common = SIZE_MAX;
    for (size_t i = 0; i < diff->node_count; i++) {
        const record *other = records->of[i];
        first = first != NULL ? first : other;
        size_t size = 0;
        while (other != NULL && size < nk_min_size(first->value.len, other->value.len) &&
               first->value.data[size] == other->value.data[size]) {
            size++;
        }
        common = other != NULL ? nk_min_size(common, size) : common;
    }
    return common < EXCERPT_BYTES ? 0 : common - EXCERPT_BYTES / 3;
}

static void add_excerpt(struct ctl_table *table, const record *found, size_t offset)
{
    struct nk_buf text = {0};
    size_t size = nk_min_size(found->value.len - offset, EXCERPT_BYTES);
    nk_buf_append(&text, nk_bytes_of_string(offset > 0 ? "..." : ""));
    if (size > 0) {
        ctl_append_printable(&text, nk_bytes_of(found->value.data + offset, size));
    }
    nk_buf_append(&text, nk_bytes_of_string(offset + size < found->value.len ? "..." : ""));
    nk_buf_append_u8(&text, '\0');
    ctl_table_add(table, (const char *)text.data);
    nk_buf_deinit(&text);
}

static void print_table(const struct diff *diff, struct nk_bytes key,
                        const struct key_records *records)
{
    struct nk_buf name = {0};
    ctl_append_printable(&name, name_of(key));
    nk_buf_append_u8(&name, '\0');
    (void)printf("shard %u, %s %s\n", diff->shard, space_name(key), (const char *)name.data);
    nk_buf_deinit(&name);

    static const char *const headers[] = {"NODE", "VERSION", "EXPIRY", "SIZE", "VALUE"};
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    size_t offset = find_excerpt(diff, records);
    for (size_t i = 0; i < diff->node_count; i++) {
        const record *found = records->of[i];
        char cell[2 * CTL_CELL_SIZE];
        ctl_table_add(&table, diff->nodes[i]);
        if (found == NULL) {
            for (size_t column = 1; column < NK_COUNT_OF(headers); column++) {
                ctl_table_add(&table, column == 1 ? "missing" : "-");
            }
            continue;
        }
        ctl_table_add(&table, format_version(found, cell));
        ctl_table_add(&table, ctl_time(found->expire_at_ms, cell));
        ctl_table_add_number(&table, found->value.len);
        add_excerpt(&table, found, offset);
    }
    ctl_table_end(&table);
    (void)printf("\n");
}

/* ---- Pages ---- */

/* Returns the smaller of two keys, where an empty key follows all others. */
static struct nk_bytes earlier_key(struct nk_bytes a, struct nk_bytes b)
{
    return a.size == 0 || (b.size > 0 && nk_bytes_compare(b, a) < 0) ? b : a;
}

/* Compares the records that precede `end`, which is empty after the last page. Returns the number
 * of keys that were printed. */
static size_t compare_pages(const struct diff *diff, const page *const *pages, struct nk_bytes end)
{
    size_t positions[RECORD_DIFF_NODES_MAX] = {0};
    size_t count = 0;
    while (diff->command->exit == CTL_OK) {
        struct nk_bytes key = end;
        for (size_t i = 0; i < diff->node_count; i++) {
            NK_ASSERT(pages[i] != NULL);
            if (positions[i] < pages[i]->n_records) {
                key = earlier_key(key, nk_bytes_of_binary(pages[i]->records[positions[i]]->key));
            }
        }
        if (nk_bytes_equal(key, end)) {
            break;
        }
        struct key_records records = {0};
        for (size_t i = 0; i < diff->node_count; i++) {
            records.of[i] = record_if_key(pages[i], positions[i], key);
            positions[i] += records.of[i] != NULL;
        }
        if (!all_equal(diff, &records) && confirm_difference(diff, key, &records)) {
            (diff->command->common.json ? print_json : print_table)(diff, key, &records);
            count++;
        }
    }
    return count;
}

size_t record_diff_print(struct ctl_admin *command, uint32_t shard, char *const *nodes,
                         size_t node_count)
{
    NK_ASSERT(node_count <= RECORD_DIFF_NODES_MAX);
    const struct diff diff = {command, shard, nodes, node_count};
    struct nk_arena caller_arena = command->arena;
    nk_arena_init(&command->arena, 64 * NK_KIB, 0);
    struct nk_buf start = {0};
    size_t count = 0;
    do {
        const page *pages[RECORD_DIFF_NODES_MAX];
        struct nk_bytes end = {0};
        for (size_t i = 0; i < node_count && command->exit == CTL_OK; i++) {
            pages[i] = read_page(&diff, i, nk_buf_bytes(&start), false);
            end = pages[i] != NULL ? earlier_key(end, nk_bytes_of_binary(pages[i]->next_key)) : end;
        }
        count += compare_pages(&diff, pages, end);
        nk_buf_clear(&start);
        nk_buf_append(&start, end);
        nk_arena_reset(&command->arena);
    } while (start.size > 0 && command->exit == CTL_OK);
    nk_buf_deinit(&start);
    nk_arena_deinit(&command->arena);
    command->arena = caller_arena;
    return count;
}

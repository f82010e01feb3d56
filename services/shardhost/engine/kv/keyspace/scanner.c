#include "scanner.h"

#include <stdlib.h>

#include "common/base/alloc.h"

/* The number of deleted keys that a transaction may skip. A deleted key keeps its head until its
 * history is collected, and takes about 100 ns to skip. A long key counts once more for each
 * KiB. */
#define SKIPPED_KEYS_MAX ((size_t)1000000)

struct keyspace_live_key {
    struct keyspace_live_key *next;

    /* The number of deleted keys since the previous live key of the span. */
    size_t deleted_count;
    struct keyspace_head head;
    size_t size;

    /* The key and a zero byte, which together are the key's successor. */
    uint8_t bytes[];
};

struct keyspace_span {
    struct nk_bytes start;

    /* The live keys that have been read so far, and the number of deleted keys after them. */
    struct keyspace_live_key *first;
    struct keyspace_live_key *last;
    size_t deleted_count;
    bool is_complete;
};

void keyspace_scanner_init(struct keyspace_scanner *scanner, struct keyspace_plan *plan,
                           const txn_message *txn)
{
    *scanner = (struct keyspace_scanner){.plan = plan, .txn = txn};
    nk_arena_init(&scanner->arena, 4 * NK_KIB, 0);
}

void keyspace_scanner_deinit(struct keyspace_scanner *scanner)
{
    keyspace_cursor_close(&scanner->cursor);
    nk_arena_deinit(&scanner->arena);
    nk_free(scanner->spans);
}

/* ---- Spans ---- */

static int compare_spans(const void *a, const void *b)
{
    const struct keyspace_span *left = a;
    const struct keyspace_span *right = b;
    return nk_bytes_compare(left->start, right->start);
}

static void add_bounds(struct keyspace_scanner *scanner, size_t *capacity, ProtobufCBinaryData key,
                       ProtobufCBinaryData range_end)
{
    const struct nk_bytes bounds[] = {nk_bytes_of_binary(key), nk_bytes_of_binary(range_end)};
    size_t count = range_end.len == 0 ? 0 : keyspace_is_unbounded(bounds[1]) ? 1 : 2;
    for (size_t i = 0; i < count; i++) {
        scanner->spans =
            nk_grow(scanner->spans, scanner->span_count, capacity, sizeof *scanner->spans);
        scanner->spans[scanner->span_count++] = (struct keyspace_span){.start = bounds[i]};
    }
}

/* Creates a span for each distinct bound in any branch of the transaction. */
static void create_spans(struct keyspace_scanner *scanner)
{
    size_t capacity = 0;
    for (size_t i = 0; i < scanner->txn->n_ops; i++) {
        const op_message *op = scanner->txn->ops[i];
        if (op->op_case == KEYSPACE_OP(DELETE_RANGE)) {
            add_bounds(scanner, &capacity, op->delete_range->key, op->delete_range->range_end);
        }
        for (size_t k = 0; op->op_case == KEYSPACE_OP(CONDITION) && k < op->condition->n_compare;
             k++) {
            const Etcdserverpb__Compare *compare = op->condition->compare[k];
            add_bounds(scanner, &capacity, compare->key, compare->range_end);
        }
    }
    struct keyspace_span *spans = scanner->spans;
    NK_ASSERT(spans != NULL);
    qsort(spans, scanner->span_count, sizeof *spans, compare_spans);
    size_t count = 1;
    for (size_t i = 1; i < scanner->span_count; i++) {
        if (!nk_bytes_equal(spans[i].start, spans[count - 1].start)) {
            spans[count++] = spans[i];
        }
    }
    scanner->span_count = count;

    /* Every range may pass all spans, so a worker plans a transaction that has many of them. */
    scanner->plan->view.work += count;
}

static size_t find_span(const struct keyspace_scanner *scanner, struct nk_bytes bound)
{
    const struct keyspace_span *span =
        bsearch(&(struct keyspace_span){.start = bound}, scanner->spans, scanner->span_count,
                sizeof *span, compare_spans);
    NK_ASSERT(span != NULL);
    return (size_t)(span - scanner->spans);
}

/* ---- Reading ---- */

/* Opens the cursor for the rest of the current span, and for the unread spans that follow it in the
 * range. A range can only have stopped within a span at a live key. */
static void open_cursor(struct keyspace_scanner *scanner)
{
    const struct keyspace_span *spans = scanner->spans;
    const struct keyspace_span *span = &spans[scanner->at];
    NK_ASSERT(span->deleted_count == 0);
    size_t end = scanner->at + 1;
    while (end < scanner->end && !spans[end].is_complete && spans[end].first == NULL) {
        end++;
    }
    scanner->cursor_at = scanner->at;
    scanner->cursor_end = end;
    keyspace_cursor_close(&scanner->cursor);
    keyspace_open_heads(&scanner->cursor, &scanner->plan->view,
                        span->last != NULL ? nk_bytes_of(span->last->bytes, span->last->size + 1)
                                           : span->start,
                        end < scanner->span_count ? spans[end].start : nk_bytes_of("", 1));
}

static void add_live_key(struct keyspace_scanner *scanner, struct keyspace_span *span,
                         struct nk_bytes key, const struct keyspace_head *head)
{
    struct keyspace_live_key *live = nk_arena_alloc(&scanner->arena, sizeof *live + key.size + 1);
    *live = (struct keyspace_live_key){
        .deleted_count = span->deleted_count, .head = *head, .size = key.size};
    memcpy(live->bytes, key.data, key.size);
    live->bytes[key.size] = 0;
    *(span->last != NULL ? &span->last->next : &span->first) = live;
    span->last = live;
    span->deleted_count = 0;
}

/* Reads one more head into its span, and completes the spans that the cursor has passed. */
static enum nk_err read_head(struct keyspace_scanner *scanner)
{
    if (scanner->cursor_at == scanner->cursor_end) {
        open_cursor(scanner);
    }
    struct nk_bytes key;
    struct keyspace_head head;
    enum nk_err err = keyspace_next_head(&scanner->cursor, &key, &head);
    while (err == NK_NOT_FOUND && scanner->cursor_at < scanner->cursor_end) {
        scanner->spans[scanner->cursor_at++].is_complete = true;
    }
    if (err != NK_OK) {
        return err == NK_NOT_FOUND ? NK_OK : err;
    }
    while (scanner->cursor_at + 1 < scanner->cursor_end &&
           nk_bytes_compare(key, scanner->spans[scanner->cursor_at + 1].start) >= 0) {
        scanner->spans[scanner->cursor_at++].is_complete = true;
    }
    struct keyspace_span *span = &scanner->spans[scanner->cursor_at];
    if (head.version != 0) {
        add_live_key(scanner, span, key, &head);
    } else {
        span->deleted_count += 1 + key.size / NK_KIB;
    }
    return NK_OK;
}

/* ---- Ranges ---- */

void keyspace_scanner_start(struct keyspace_scanner *scanner, struct nk_bytes key,
                            struct nk_bytes range_end)
{
    keyspace_cursor_close(&scanner->cursor);
    scanner->is_single_key = range_end.size == 0;
    if (scanner->is_single_key) {
        keyspace_open_heads(&scanner->cursor, &scanner->plan->view, key, range_end);
        return;
    }
    if (scanner->spans == NULL) {
        create_spans(scanner);
    }
    scanner->at = find_span(scanner, key);
    scanner->end =
        keyspace_is_unbounded(range_end) ? scanner->span_count : find_span(scanner, range_end);
    scanner->returned = NULL;
    scanner->cursor_at = 0;
    scanner->cursor_end = 0;
}

/* Rejects the request if `count` further deleted keys exceed the limit. */
static enum nk_err check_skipped(struct keyspace_plan *plan, size_t count)
{
    return plan->skipped_keys + count <= SKIPPED_KEYS_MAX
               ? NK_OK
               : keyspace_reject(plan, KEYSPACE_ERROR(TOO_MANY_KEYS));
}

static enum nk_err next_single_key(struct keyspace_scanner *scanner, struct nk_bytes *out_key,
                                   struct keyspace_head *out_head)
{
    enum nk_err err = keyspace_next_head(&scanner->cursor, out_key, out_head);
    if (err != NK_OK || out_head->version != 0) {
        return err;
    }
    err = check_skipped(scanner->plan, 1);
    scanner->plan->skipped_keys++;
    return err == NK_OK ? NK_NOT_FOUND : err;
}

enum nk_err keyspace_scanner_next(struct keyspace_scanner *scanner, struct nk_bytes *out_key,
                                  struct keyspace_head *out_head)
{
    if (scanner->is_single_key) {
        return next_single_key(scanner, out_key, out_head);
    }
    struct keyspace_plan *plan = scanner->plan;
    while (scanner->at < scanner->end) {
        const struct keyspace_span *span = &scanner->spans[scanner->at];
        const struct keyspace_live_key *live =
            scanner->returned != NULL ? scanner->returned->next : span->first;
        size_t deleted_count = live != NULL ? live->deleted_count : span->deleted_count;
        enum nk_err err = check_skipped(plan, deleted_count);
        if (err != NK_OK) {
            return err;
        }
        if (live == NULL && !span->is_complete) {
            if ((err = read_head(scanner)) != NK_OK) {
                return err;
            }
            continue;
        }
        plan->skipped_keys += deleted_count;
        scanner->returned = live;
        if (live != NULL) {
            *out_key = nk_bytes_of(live->bytes, live->size);
            *out_head = live->head;
            return NK_OK;
        }
        scanner->at++;
    }
    return NK_NOT_FOUND;
}

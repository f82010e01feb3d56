/* Builds responses. A read-only transaction is planned like a write, and in both cases the pages
 * are then read at the positions of the results. The other queries take a single slice. */

#include "common/base/keyspace_instance.h"
#include "common/base/alloc.h"
#include "proto/frame.h"
#include "services/shardhost/engine/kv/command.h"

#include "commands.h"
#include "export_page.h"
#include "range.h"

struct kv_query {
    /* `request` is NULL for the response to a write. */
    struct nk_arena request_arena;
    const read_message *request;

    /* The plan provides the view, and never writes. */
    struct keyspace_plan plan;
    bool has_started;

    struct keyspace_output output;
    response_message response;

    /* For a transaction, the index of the result whose page is read next. */
    const txn_message *txn;
    size_t next_result;
    struct keyspace_range range;
    bool range_is_open;
    bool ends_early;

    /* The first range of the request, whose count may be derived and remembered, or NULL. */
    const op_message *counted_op;
    struct keyspace_counting counting;
};

static struct kv_query *new_query(void)
{
    struct kv_query *query = nk_alloc_zero(1, sizeof *query);
    nk_arena_init(&query->request_arena, NK_KIB, KV_REQUEST_ARENA_BYTES_MAX);
    return query;
}

enum nk_err kv_query_open(struct nk_bytes request, struct kv_query **out_query)
{
    struct kv_query *query = new_query();
    query->request = (const read_message *)nk_unpack(
        &norikv__internal__v1__keyspace_read__descriptor, request, &query->request_arena);
    if (query->request == NULL || !keyspace_read_is_valid(query->request, request.size)) {
        kv_query_close(&query);
        return NK_INVALID;
    }
    *out_query = query;
    return NK_OK;
}

static void start_query(struct kv_query *query, size_t page_bytes, bool admits_first)
{
    keyspace_output_init(&query->output, nk_min_size(page_bytes, NK_KEYSPACE_PAGE_BYTES_MAX),
                         admits_first);
    norikv__internal__v1__keyspace_response__init(&query->response);
    query->next_result = 0;
    query->range_is_open = false;
    query->has_started = true;
}

/* Discards the response and the progress. */
static void stop_query(struct kv_query *query)
{
    if (query->has_started) {
        keyspace_range_close(&query->range);
        keyspace_plan_deinit(&query->plan);
        keyspace_output_deinit(&query->output);
        query->has_started = false;
    }
}

void kv_query_close(struct kv_query **query)
{
    if (*query == NULL) {
        return;
    }
    stop_query(*query);
    keyspace_counting_deinit(&(*query)->counting);
    nk_arena_deinit(&(*query)->request_arena);
    nk_free(*query);
    *query = NULL;
}

const read_message *kv_query_request(const struct kv_query *query)
{
    return query->request;
}

bool kv_query_is_lookup(const struct kv_query *query)
{
    const read_message *request = query->request;
    if (request->query_case != KEYSPACE_QUERY(TXN) || request->txn->n_ops != 1) {
        return false;
    }
    const op_message *op = request->txn->ops[0];
    return op->op_case == KEYSPACE_OP(RANGE) && op->position == NULL && op->range->revision <= 0 &&
           op->range->range_end.len == 0;
}

void kv_query_recall_count(struct kv_query *query, const struct kv *kv)
{
    const read_message *request = query->request;
    for (size_t i = 0; request->query_case == KEYSPACE_QUERY(TXN) && i < request->txn->n_ops; i++) {
        const op_message *op = request->txn->ops[i];
        if (op->op_case == KEYSPACE_OP(RANGE) && op->range->range_end.len > 0) {
            query->counted_op = op;
            keyspace_counts_recall(&kv->counts, nk_bytes_of_binary(request->keyspace), op->range,
                                   &query->counting);
            return;
        }
    }
}

void kv_query_remember_count(const struct kv_query *query, struct kv *kv, size_t count_min)
{
    if (query->counted_op != NULL) {
        keyspace_counts_remember(&kv->counts, nk_bytes_of_binary(query->request->keyspace),
                                 query->counted_op->range, &query->counting, (int64_t)count_min);
    }
}

void kv_query_end_early(struct kv_query *query)
{
    query->ends_early = query->has_started;
}

response_message *kv_query_response(struct kv_query *query)
{
    NK_ASSERT(query->has_started);
    return &query->response;
}

/* ---- Transactions ---- */

static void add_results(struct kv_query *query, const txn_message *txn,
                        const struct keyspace_result *results, size_t count)
{
    struct keyspace_output *output = &query->output;
    for (size_t i = 0; i < count; i++) {
        NK_ASSERT(results[i].op < txn->n_ops);
        result_message *message =
            keyspace_output_new(output, &norikv__internal__v1__keyspace_result__descriptor);
        message->op = results[i].op;
        message->succeeded = results[i].succeeded;
        message->deleted = results[i].deleted;
        message->revision = results[i].revision;
        message->position = keyspace_output_position(output, results[i].position);
        keyspace_output_append(output, message);
    }
    query->txn = txn;
    query->response.results =
        keyspace_output_take_list(output, sizeof(void *), &query->response.n_results);
}

/* Reads the pages of the results in order, up to the first page that is incomplete. */
static enum nk_err read_pages(struct kv_query *query)
{
    for (; query->next_result < query->response.n_results; query->next_result++) {
        result_message *result = query->response.results[query->next_result];
        struct keyspace_position position = {result->position->revision, result->position->event};
        const op_message *op = query->txn->ops[result->op];
        if (!query->range_is_open) {
            if (!keyspace_range_open(&query->range, &query->plan.view, op, position,
                                     &query->output)) {
                continue;
            }
            if (op == query->counted_op) {
                keyspace_range_share_count(&query->range, &query->counting);
            }
        }
        query->range_is_open = true;
        enum nk_err err = keyspace_range_run(&query->range);
        if (err != NK_OK) {
            return err;
        }
        query->range_is_open = false;
        result->page = query->range.page;
        if (result->page->next_key.len > 0 || query->ends_early) {
            break;
        }
    }
    return NK_OK;
}

static enum nk_err evaluate_txn(struct kv_query *query, const txn_message *txn)
{
    struct keyspace_plan *plan = &query->plan;
    enum nk_err err = keyspace_plan_txn(plan, txn);
    NK_ASSERT(plan->batch.size == 0);
    if (err == NK_OK) {
        add_results(query, txn, (const struct keyspace_result *)plan->results.data,
                    plan->results.size / sizeof(struct keyspace_result));
    }
    return err;
}

/* ---- Events ---- */

static bool selects_key(const Norikv__Internal__V1__KeyspaceEventsQuery *request,
                        struct nk_bytes key)
{
    struct nk_bytes start = nk_bytes_of_binary(request->key);
    struct nk_bytes end = nk_bytes_of_binary(request->range_end);
    if (end.size == 0) {
        return start.size == 0 || nk_bytes_equal(key, start);
    }
    return keyspace_is_in_range(key, start, end);
}

/* Returns NK_RESPONSE_FULL if the event does not fit. */
static enum nk_err add_event(struct kv_query *query, const struct keyspace_event *event)
{
    struct keyspace_view *view = &query->plan.view;
    struct keyspace_output *output = &query->output;
    bool has_previous = query->request->events->prev_kv && event->previous_bytes != 0 &&
                        event->head.position.revision > keyspace_oldest_revision(view);
    size_t bytes = keyspace_event_bytes(event->key.size, event->value.size);
    if (!keyspace_output_admit(output, bytes + (has_previous ? event->previous_bytes : 0))) {
        return NK_RESPONSE_FULL;
    }
    Mvccpb__Event *message = keyspace_output_new(output, &mvccpb__event__descriptor);
    message->type = event->head.version != 0 ? MVCCPB__EVENT__EVENT_TYPE__PUT
                                             : MVCCPB__EVENT__EVENT_TYPE__DELETE;
    message->kv = keyspace_output_kv(output, view, event->key, &event->head, event->value);
    keyspace_output_append(output, message);
    if (!has_previous) {
        return NK_OK;
    }
    struct keyspace_event previous;
    enum nk_err err = keyspace_get_event(view, event->previous, &previous);
    if (err == NK_OK) {
        message->prev_kv =
            keyspace_output_kv(output, view, previous.key, &previous.head, previous.value);
    }
    return err;
}

/* Adds the events from *next on, and advances *next past them. */
static enum nk_err add_events(struct kv_query *query, struct keyspace_position *next)
{
    struct keyspace_view *view = &query->plan.view;
    struct keyspace_cursor cursor;
    keyspace_open_events(&cursor, view, *next);
    struct keyspace_event event;
    enum nk_err err = NK_OK;
    for (bool is_first = true; err == NK_OK; is_first = false) {
        if ((err = keyspace_next_event(&cursor, &event)) != NK_OK) {
            break;
        }
        if (event.head.position.revision > view->meta.revision) {
            /* The event belongs to a deletion that has not been published. */
            err = NK_NOT_FOUND;
            break;
        }
        *next = event.head.position;
        uint32_t count_max = query->request->events->count_max;
        if ((!is_first && keyspace_slice_has_ended(view)) ||
            (count_max != 0 && query->output.list.size / sizeof(void *) == count_max)) {
            err = NK_RESPONSE_FULL;
        } else if (selects_key(query->request->events, event.key)) {
            err = add_event(query, &event);
        }
    }
    if (err == NK_NOT_FOUND) {
        *next = (struct keyspace_position){view->meta.revision + 1, 0};
    }
    return keyspace_cursor_finish(&cursor, err == NK_RESPONSE_FULL ? NK_OK : err);
}

static enum nk_err read_events(struct kv_query *query)
{
    const struct keyspace_view *view = &query->plan.view;
    const position_message *start = query->request->events->start;
    if (start->revision < keyspace_oldest_revision(view)) {
        return keyspace_reject(&query->plan, KEYSPACE_ERROR(COMPACTED));
    }
    struct keyspace_position next = {start->revision, start->event};
    enum nk_err err = next.revision <= view->meta.revision ? add_events(query, &next) : NK_OK;
    struct keyspace_output *output = &query->output;
    Norikv__Internal__V1__KeyspaceEvents *events =
        keyspace_output_new(output, &norikv__internal__v1__keyspace_events__descriptor);
    events->events = keyspace_output_take_list(output, sizeof(void *), &events->n_events);
    events->next = keyspace_output_position(output, next);
    query->response.events = events;
    return err;
}

/* ---- Leases ---- */

static void describe_lease(struct kv_query *query, const struct keyspace_lease *lease)
{
    Norikv__Internal__V1__KeyspaceLease *message =
        keyspace_output_new(&query->output, &norikv__internal__v1__keyspace_lease__descriptor);
    message->granted_ttl_s = lease->ttl_s;
    query->response.lease = message;
}

static enum nk_err read_lease(struct kv_query *query)
{
    const Norikv__Internal__V1__KeyspaceLeaseQuery *request = query->request->lease;
    if (request->keys && query->plan.view.meta.deletion.position.event > 0) {
        /* Attachments have no history. */
        return keyspace_reject(&query->plan, KEYSPACE_ERROR(DELETING));
    }
    struct keyspace_lease lease;
    enum nk_err err = keyspace_require_lease(&query->plan, request->id, &lease);
    if (err != NK_OK) {
        return err;
    }
    describe_lease(query, &lease);
    if (!request->keys) {
        return NK_OK;
    }
    Norikv__Internal__V1__KeyspaceLease *message = query->response.lease;
    struct keyspace_output *output = &query->output;
    struct keyspace_cursor cursor;
    keyspace_open_attachments(&cursor, &query->plan.view, lease.id,
                              nk_bytes_of_binary(request->start_key));
    struct nk_bytes key;
    while (message->next_key.len == 0 && (err = keyspace_next_key(&cursor, &key)) == NK_OK) {
        ProtobufCBinaryData copy = keyspace_output_bytes(output, key);
        if (keyspace_output_admit(output, keyspace_event_bytes(key.size, 0))) {
            nk_buf_append(&output->list, nk_bytes_of(&copy, sizeof copy));
        } else {
            message->next_key = copy;
        }
    }
    message->keys = keyspace_output_take_list(output, sizeof *message->keys, &message->n_keys);
    if (message->next_key.len > 0) {
        NK_ASSERT(message->n_keys > 0);
    }
    return keyspace_cursor_finish(&cursor, err);
}

/* ---- Running ---- */

static void describe_status(struct kv_query *query)
{
    const struct keyspace_view *view = &query->plan.view;
    Norikv__Internal__V1__KeyspaceStatus *status =
        keyspace_output_new(&query->output, &norikv__internal__v1__keyspace_status__descriptor);
    status->keys = keyspace_published_key_count(&view->meta);
    status->leases = view->meta.lease_count;
    status->applied_index = lsm_snapshot_index(view->reader->snapshot);
    status->instance = view->meta.instance;
    status->has_data = view->meta.id != 0;
    query->response.status = status;
}

/* Appends an item for a name, of which only the instance is set. */
static Norikv__V1__Keyspace *list_name(struct kv_query *query, struct nk_bytes name)
{
    struct keyspace_output *output = &query->output;
    Norikv__V1__Keyspace *item = keyspace_output_new(output, &norikv__v1__keyspace__descriptor);
    item->name = memcpy(nk_arena_alloc(&output->arena, name.size + 1), name.data, name.size);
    item->name[name.size] = '\0';
    item->id = query->plan.view.meta.instance;
    keyspace_output_append(output, item);
    return item;
}

static enum nk_err list_missing_keyspaces(struct kv_query *query)
{
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < query->request->n_expected_names && err == NK_OK; i++) {
        struct nk_bytes name = nk_bytes_of_binary(query->request->expected_names[i]);
        err = keyspace_view_select(&query->plan.view, name);
        if (err == NK_OK && query->plan.view.meta.instance == NK_KEYSPACE_DELETED) {
            (void)list_name(query, name);
        }
    }
    return err;
}

static enum nk_err list_keyspaces(struct kv_query *query)
{
    const struct keyspace_meta *meta = &query->plan.view.meta;
    struct keyspace_cursor cursor;
    keyspace_open_space(&cursor, &query->plan.view, KV_SPACE_KEYSPACE_NAME);
    struct nk_bytes name;
    enum nk_err err;
    while ((err = keyspace_select_next_created(&cursor, &name)) == NK_OK) {
        Norikv__V1__Keyspace *item = list_name(query, name);
        item->revision = meta->revision;
        item->keys = keyspace_published_key_count(meta);
        item->leases = meta->lease_count;
        item->bytes = meta->bytes;
        item->written = meta->id != 0;
    }
    err = keyspace_cursor_finish(&cursor, err);
    err = err == NK_OK ? list_missing_keyspaces(query) : err;
    query->response.keyspaces =
        keyspace_output_take_list(&query->output, sizeof(void *), &query->response.n_keyspaces);
    return err;
}

static void set_header(struct kv_query *query, keyspace_error error,
                       const struct keyspace_meta *meta)
{
    query->response.error = error;
    query->response.revision = meta->revision;
    query->response.compacted_revision = meta->compacted;
    query->response.bytes = meta->bytes;
}

static enum nk_err evaluate_request(struct kv_query *query)
{
    const read_message *request = query->request;
    if (request->query_case == KEYSPACE_QUERY(LIST_KEYSPACES)) {
        return list_keyspaces(query);
    }
    enum nk_err err = keyspace_view_select(&query->plan.view, query->plan.name);
    if (err != NK_OK) {
        return err;
    }

    const struct keyspace_meta *meta = &query->plan.view.meta;
    if (request->is_administrative) {
        describe_status(query);
    } else if (request->instance != meta->instance) {
        return keyspace_reject(&query->plan, KEYSPACE_ERROR(OTHER_INSTANCE));
    }

    /* Once the floor has passed a deletion, no readable revision precedes it. */
    if (keyspace_is_deleting(meta) && meta->deletion.position.revision <= meta->revision) {
        return keyspace_reject(&query->plan, KEYSPACE_ERROR(DELETING));
    }
    switch (request->query_case) {
    case KEYSPACE_QUERY(TXN):
        return evaluate_txn(query, request->txn);
    case KEYSPACE_QUERY(EVENTS):
        return read_events(query);
    case KEYSPACE_QUERY(LEASE):
        return read_lease(query);
    case KEYSPACE_QUERY(EXPORT_CURSOR):
        return keyspace_read_export_page(&query->plan.view, request->export_cursor, &query->output,
                                         &query->response.export_page);
    case KEYSPACE_QUERY(LIST_LEASES):
        return NK_OK;
    default:
        describe_status(query);
        return NK_OK;
    }
}

/* Continues to read the pages from another snapshot. A read at a position has the same result in
 * every snapshot that still has the history of that position. */
static enum nk_err resume_pages(struct kv_query *query, const struct kv_reader *reader)
{
    struct keyspace_view *view = &query->plan.view;
    uint64_t id = view->meta.id;
    view->reader = reader;
    view->reach = LSM_DISK;
    view->work = 0;
    enum nk_err err = keyspace_view_select(view, query->plan.name);
    if (err != NK_OK) {
        return err;
    }
    bool is_readable = view->meta.id == id;
    for (size_t i = query->next_result; i < query->response.n_results; i++) {
        const result_message *result = query->response.results[i];
        is_readable &= result->position->revision > keyspace_oldest_revision(view);
    }
    if (!is_readable) {
        query->response.n_results = 0;
        set_header(query, KEYSPACE_ERROR(COMPACTED), &view->meta);
        return NK_OK;
    }
    keyspace_range_resume(&query->range);
    return read_pages(query);
}

static enum nk_err start_reading(struct kv_query *query, const struct kv_reader *reader,
                                 enum lsm_reach reach)
{
    struct keyspace_plan *plan = &query->plan;
    const read_message *request = query->request;
    start_query(query, request->page_bytes != 0 ? request->page_bytes : SIZE_MAX, true);
    keyspace_plan_init(plan, reader, reach, nk_bytes_of_binary(request->keyspace),
                       (struct kv_time){0});
    enum nk_err err = evaluate_request(query);
    set_header(query, plan->outcome.error, &plan->view.meta);
    return err == NK_OK ? read_pages(query) : err == NK_CONFLICT ? NK_OK : err;
}

enum nk_err kv_query_run(struct kv_query *query, const struct kv_reader *reader,
                         enum lsm_reach reach)
{
    NK_ASSERT(!query->has_started || (reach == LSM_DISK && query->range_is_open));
    enum nk_err err =
        query->has_started ? resume_pages(query, reader) : start_reading(query, reader, reach);
    if (err == NK_WOULD_BLOCK && query->range_is_open &&
        query->range.stage != KEYSPACE_RANGE_FAILED) {
        keyspace_range_suspend(&query->range);
    } else if (err != NK_OK && reach == LSM_MEMORY) {
        stop_query(query);
    }
    return err;
}

/* An error only leaves a page out. The gateway then requests the page, and that read reports the
 * error. */
static void read_pages_of_write(struct kv_query *query, struct kv *kv,
                                const struct keyspace_meta *meta)
{
    struct kv_reader reader;
    kv_reader_acquire(kv, &reader);
    struct keyspace_view *view = &query->plan.view;
    *view = (struct keyspace_view){.reader = &reader, .reach = LSM_MEMORY, .meta = *meta};
    (void)read_pages(query);
    keyspace_range_close(&query->range);
    kv_reader_release(&reader);
}

struct kv_query *kv_query_of_write(struct kv *kv, const struct keyspace_outcome *outcome)
{
    const write_message *request = outcome->request;
    struct kv_query *query = new_query();
    start_query(query, request->page_bytes, false);
    set_header(query, outcome->error, &outcome->meta);
    if (outcome->lease.ttl_s != 0) {
        describe_lease(query, &outcome->lease);
    }
    query->response.lease_has_keys = outcome->lease.id != 0 && outcome->lease.ttl_s == 0;
    if (outcome->result_count > 0) {
        NK_ASSERT(request->command_case == KEYSPACE_COMMAND(TXN));
        add_results(query, request->txn, keyspace_results(outcome), outcome->result_count);
    }
    if (outcome->progress == KV_KEYSPACE_DONE && outcome->result_count > 0) {
        read_pages_of_write(query, kv, &outcome->meta);
    }
    return query;
}

/* Tests the Watch streams against a model of a keyspace's history. Each client checks every
 * response against the model, so any test fails on a gap, a duplicate, a split revision or early
 * progress. */

#include <criterion/criterion.h>

#include "tests/unit/gateway/etcd/rig.h"

#define EVENTS_MAX          4096
#define WATCHES_MAX         64

/* The number of clients that take random steps. */
#define RANDOM_CLIENT_COUNT 3

/* The distance by which a random watch may start in the future. */
#define FUTURE_REVISIONS    5

/* Keys are single letters. */
struct model_event {
    int64_t revision;
    uint32_t number;
    char key;
};

struct model_watch {
    bool is_open;
    char first_key;
    char last_key;
    bool has_prev_kv;
    int64_t start_revision;

    /* The index in `history` before which all events have been received. */
    size_t position;
    size_t event_count;
    size_t progress_count;
    int64_t compact_revision;
};

struct client {
    struct gateway_watch stream;
    enum nk_err err;
    struct etcd_rig_call call;

    /* The watch that the current request creates, and all watches by their ID. */
    struct model_watch next;
    struct model_watch watches[WATCHES_MAX];
    size_t watch_count;

    /* The number of responses, the highest revision in any of them, and the last answer to a
     * progress request. */
    size_t response_count;
    size_t rejection_count;
    int64_t highest_revision;
    int64_t progress_revision;
    bool is_stalled;

    /* A busy client reports its responses as consumed only when it stops being busy. */
    bool is_busy;
    size_t unconsumed_bytes;

    /* Whether the last response was a fragment, and its watch. */
    bool is_fragmented;
    int64_t last_id;
};

static struct etcd_rig rig;
static struct client clients[40];
static struct model_event history[EVENTS_MAX];
static size_t history_size;
static int64_t revision;
static int64_t compacted_revision;
static int64_t collected_revision;
static size_t value_bytes;

/* ---- The clients ---- */

static bool matches(const struct model_watch *watch, const struct model_event *event)
{
    return event->revision >= watch->start_revision && event->key >= watch->first_key &&
           event->key <= watch->last_key;
}

/* Returns the revision of the next event that the watch must receive. */
static int64_t next_revision_of(struct model_watch *watch)
{
    while (watch->position < history_size && !matches(watch, &history[watch->position])) {
        watch->position++;
    }
    return watch->position < history_size ? history[watch->position].revision : INT64_MAX;
}

static void check_events(struct model_watch *watch, const etcd_watch_response *response)
{
    for (size_t i = 0; i < response->n_events; i++) {
        const etcd_event *event = response->events[i];
        cr_assert_eq(event->kv->mod_revision, next_revision_of(watch));
        cr_assert_eq(event->kv->key.data[0], history[watch->position++].key);
        cr_assert_eq(event->prev_kv != NULL,
                     watch->has_prev_kv && event->kv->mod_revision > compacted_revision);
    }
    watch->event_count += response->n_events;
    watch->progress_count += response->n_events == 0;
    cr_assert(response->fragment || next_revision_of(watch) > response->header->revision);
}

static void check_progress(struct client *client, int64_t progress_revision)
{
    cr_assert_geq(progress_revision, client->highest_revision);
    for (size_t i = 0; i < client->watch_count; i++) {
        struct model_watch *watch = &client->watches[i];
        cr_assert(!watch->is_open || next_revision_of(watch) > progress_revision);

        /* A client resumes every watch after this revision. */
        cr_assert(!watch->is_open || watch->start_revision <= progress_revision + 1);
    }
    client->progress_revision = progress_revision;
}

static void receive_response(struct gateway_watch *stream, struct nk_bytes packed)
{
    struct client *client = NK_CONTAINER_OF(stream, struct client, stream);
    const etcd_watch_response *response =
        (const void *)nk_unpack(&etcdserverpb__watch_response__descriptor, packed, &rig.arena);
    cr_assert(!client->is_fragmented || response->watch_id == client->last_id);
    client->is_fragmented = response->fragment;
    client->last_id = response->watch_id;
    if (response->created && response->canceled) {
        cr_assert_str_eq(response->cancel_reason, ETCD_COMPACTED_TEXT);
        client->rejection_count++;
    } else if (response->watch_id < 0) {
        check_progress(client, response->header->revision);
    } else if (response->created) {
        cr_assert_eq((size_t)response->watch_id, client->watch_count);
        if (client->next.start_revision == 0) {
            client->next.start_revision = response->header->revision + 1;
        }
        client->watches[client->watch_count++] = client->next;
    } else {
        struct model_watch *watch = &client->watches[response->watch_id];
        cr_assert(watch->is_open);
        watch->is_open = !response->canceled;
        watch->compact_revision = response->compact_revision;
        if (watch->is_open) {
            check_events(watch, response);
        }
    }
    if (response->header->revision > client->highest_revision) {
        client->highest_revision = response->header->revision;
    }
    client->response_count++;
    if (client->is_busy) {
        client->unconsumed_bytes += packed.size;
    } else {
        (void)etcd_watches_consumed(rig.watches, stream, packed.size);
    }
}

static void record_error(struct gateway_watch *stream, enum nk_err err)
{
    NK_CONTAINER_OF(stream, struct client, stream)->err = err;
}

/* A stalled client appears to have a large backlog. */
static void set_stalled(struct client *client, bool is_stalled)
{
    if (is_stalled && !client->is_stalled) {
        client->stream.backlog_bytes += NK_RESPONSE_BYTES_MAX;
    } else if (!is_stalled && client->is_stalled) {
        (void)etcd_watches_consumed(rig.watches, &client->stream, NK_RESPONSE_BYTES_MAX);
    }
    client->is_stalled = is_stalled;
    etcd_rig_settle(&rig);
}

static void consume(struct client *client, size_t bytes)
{
    client->unconsumed_bytes -= bytes;
    (void)etcd_watches_consumed(rig.watches, &client->stream, bytes);
    etcd_rig_settle(&rig);
}

static void set_busy(struct client *client, bool is_busy)
{
    client->is_busy = is_busy;
    consume(client, client->unconsumed_bytes);
}

static void send_request(struct client *client, etcd_watch_request *request)
{
    etcd_rig_end(&client->call);
    client->call.request.stream = &client->stream;
    etcd_rig_start(&rig, &client->call, GATEWAY_OP_ETCD_WATCH, &request->base);
}

static void create_watch(struct client *client, struct model_watch watch, bool wants_extras)
{
    client->next = watch;
    client->next.is_open = true;
    char end = (char)(watch.last_key + 1);
    Etcdserverpb__WatchCreateRequest create = ETCD_PB(WATCH_CREATE_REQUEST__INIT);
    create.key = nk_binary_of(nk_bytes_of(&watch.first_key, 1));
    create.range_end = nk_binary_of(nk_bytes_of(&end, watch.last_key > watch.first_key));
    create.start_revision = watch.start_revision;
    create.prev_kv = watch.has_prev_kv;
    create.progress_notify = create.fragment = wants_extras;
    etcd_watch_request request = ETCD_PB(WATCH_REQUEST__INIT);
    request.request_union_case = ETCD_PB(WATCH_REQUEST__REQUEST_UNION_CREATE_REQUEST);
    request.create_request = &create;
    send_request(client, &request);
}

static void cancel_watch(struct client *client, int64_t id)
{
    Etcdserverpb__WatchCancelRequest cancel = ETCD_PB(WATCH_CANCEL_REQUEST__INIT);
    cancel.watch_id = id;
    etcd_watch_request request = ETCD_PB(WATCH_REQUEST__INIT);
    request.request_union_case = ETCD_PB(WATCH_REQUEST__REQUEST_UNION_CANCEL_REQUEST);
    request.cancel_request = &cancel;
    send_request(client, &request);
}

static void request_progress(struct client *client)
{
    Etcdserverpb__WatchProgressRequest progress = ETCD_PB(WATCH_PROGRESS_REQUEST__INIT);
    etcd_watch_request request = ETCD_PB(WATCH_REQUEST__INIT);
    request.request_union_case = ETCD_PB(WATCH_REQUEST__REQUEST_UNION_PROGRESS_REQUEST);
    request.progress_request = &progress;
    send_request(client, &request);
}

/* ---- The shardhost ---- */

static void write_keys(const char *keys)
{
    revision++;
    for (uint32_t i = 0; keys[i] != '\0'; i++) {
        cr_assert_lt(history_size, EVENTS_MAX);
        history[history_size++] = (struct model_event){revision, i, keys[i]};
    }
}

static etcd_event *new_event(const struct model_event *model, bool has_prev_kv)
{
    static const uint8_t value[NK_MIB];
    etcd_key_value *key = nk_arena_alloc(&rig.arena, sizeof *key);
    mvccpb__key_value__init(key);
    key->key = nk_binary_of(nk_bytes_of(&model->key, 1));
    key->value = nk_binary_of(nk_bytes_of(value, value_bytes));
    key->mod_revision = model->revision;
    etcd_event *event = nk_arena_alloc(&rig.arena, sizeof *event);
    mvccpb__event__init(event);
    event->kv = key;
    event->prev_kv = has_prev_kv ? key : NULL;
    return event;
}

/* Examines up to `count_max` events. `out` has storage for that many. */
static void read_history(const Norikv__Internal__V1__KeyspaceEventsQuery *query, size_t count_max,
                         Norikv__Internal__V1__KeyspaceEvents *out)
{
    struct nk_key_range range = {nk_bytes_of_binary(query->key),
                                 nk_bytes_of_binary(query->range_end)};
    const keyspace_position *start = query->start;
    out->next->revision = start->revision > revision ? start->revision : revision + 1;
    for (const struct model_event *event = history; event < history + history_size; event++) {
        if (event->revision < start->revision ||
            (event->revision == start->revision && event->number < start->event)) {
            continue;
        }
        if (count_max-- == 0) {
            out->next->revision = event->revision;
            out->next->event = event->number;
            return;
        }
        if (nk_key_range_contains(range, nk_bytes_of(&event->key, 1))) {
            out->events[out->n_events++] = new_event(event, query->prev_kv);
        }
    }
}

static void serve_request(size_t index, size_t events_max)
{
    const keyspace_read *read = rig.requests[index].read;
    etcd_event *list[8];
    cr_assert_leq(events_max, NK_COUNT_OF(list));
    keyspace_position next = KEYSPACE_PB(POSITION__INIT);
    Norikv__Internal__V1__KeyspaceEvents events = KEYSPACE_PB(EVENTS__INIT);
    events.events = list;
    events.next = &next;
    keyspace_response response = KEYSPACE_PB(RESPONSE__INIT);
    response.revision = revision;
    response.compacted_revision = compacted_revision;
    if (read->events != NULL && read->events->start->revision < collected_revision) {
        response.error = KEYSPACE_PB(ERROR__KEYSPACE_ERROR_COMPACTED);
    } else if (read->events != NULL) {
        read_history(read->events, events_max, &events);
        response.events = &events;
    }
    etcd_rig_reply(&rig, index, NK_OK, &response);
}

static bool is_held(const keyspace_read *read)
{
    return read->events != NULL && read->events->wait_ms > 0 &&
           read->events->start->revision > revision;
}

static void serve_all(size_t events_max)
{
    for (size_t i = 0; i < rig.request_count;) {
        if (is_held(rig.requests[i].read)) {
            i++;
        } else {
            serve_request(i, events_max);
            i = 0;
        }
    }
}

/* ---- Tests ---- */

static void open_rig(void)
{
    history_size = value_bytes = 0;
    revision = 1;
    compacted_revision = collected_revision = -1;
    etcd_rig_open(&rig);
    memset(clients, 0, sizeof clients);
    for (struct client *client = clients; client < clients + NK_COUNT_OF(clients); client++) {
        client->stream.changed = receive_response;
        client->stream.closed = record_error;
        client->stream.caller.account = rig.connection.account;
        cr_assert(nk_charge_open(&client->stream.charge, rig.connection.account, 0,
                                 &rig.connection.reclaimed));
        cr_assert_eq(etcd_watches_add(rig.watches, &client->stream), NK_OK);
    }
}

static void close_rig(void)
{
    for (struct client *client = clients; client < clients + NK_COUNT_OF(clients); client++) {
        etcd_rig_end(&client->call);
        etcd_watches_remove(&client->stream);
        cr_expect_eq(client->stream.charge.bytes, 0);
        nk_charge_close(&client->stream.charge);
    }
    etcd_rig_close(&rig);
}

TestSuite(etcd_watches, .init = open_rig, .fini = close_rig, .timeout = 60);

static struct model_watch *watch_all(struct client *client, int64_t start_revision)
{
    create_watch(client, (struct model_watch){.first_key = 'a', 'z', true, start_revision}, true);
    serve_all(8);
    return &client->watches[client->watch_count - 1];
}

static void send_random_request(struct client *client, struct nk_prng *prng)
{
    uint64_t choice = nk_prng_below(prng, 3);
    if (choice == 0 && client->watch_count < WATCHES_MAX) {
        struct model_watch watch = {.first_key = (char)nk_prng_between(prng, 'a', 'e')};
        watch.last_key = (char)nk_prng_between(prng, (uint64_t)watch.first_key, 'e');
        watch.has_prev_kv = nk_prng_chance(prng, 200000);
        if (nk_prng_chance(prng, 500000)) {
            watch.start_revision =
                (int64_t)nk_prng_between(prng, 1, (uint64_t)revision + FUTURE_REVISIONS);
        }
        create_watch(client, watch, false);
    } else if (choice == 1) {
        cancel_watch(client, (int64_t)nk_prng_below(prng, client->watch_count + 1));
    } else {
        request_progress(client);
    }
}

static void take_random_step(struct nk_prng *prng)
{
    static const char *const revisions[] = {"a", "b", "c", "e", "db", "abcde"};
    struct client *client = &clients[nk_prng_below(prng, RANDOM_CLIENT_COUNT)];
    uint64_t choice = nk_prng_below(prng, 20);
    if (choice < 2) {
        write_keys(revisions[nk_prng_below(prng, NK_COUNT_OF(revisions))]);
    } else if (choice == 2) {
        set_stalled(client, nk_prng_chance(prng, 300000));
    } else if (choice == 3) {
        set_busy(client, nk_prng_chance(prng, 700000));
    } else if (choice < 7 && client->call.request.entry == NULL) {
        send_random_request(client, prng);
    } else if (rig.request_count > 0) {
        serve_request(nk_prng_below(prng, rig.request_count), nk_prng_between(prng, 1, 8));
    }
}

Test(etcd_watches, delivers_every_event_under_any_order_of_reads_and_stalls)
{
    for (uint64_t seed = 0; seed < 100; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        for (size_t step = 0; step < (seed % 10 == 0 ? 150 : 500); step++) {
            /* Large values make the watches fall behind inside a revision. */
            value_bytes = seed % 10 == 0 ? 100 * NK_KIB : 0;
            rig.steps_max = nk_prng_below(&prng, 4);
            take_random_step(&prng);
        }
        rig.steps_max = 0;
        etcd_rig_settle(&rig);

        /* A watch that has not started would suppress the progress response. */
        for (size_t i = 0; i < FUTURE_REVISIONS; i++) {
            write_keys("a");
        }
        for (struct client *client = clients; client < clients + RANDOM_CLIENT_COUNT; client++) {
            set_stalled(client, false);
            set_busy(client, false);
            serve_all(3);
            for (size_t i = 0; i < client->watch_count; i++) {
                struct model_watch *watch = &client->watches[i];
                cr_assert(!watch->is_open || next_revision_of(watch) == INT64_MAX);
            }
            (void)watch_all(client, 0);
            request_progress(client);
            serve_all(3);
            cr_assert_eq(client->progress_revision, revision, "seed %" PRIu64, seed);
        }
        cr_assert_eq(rig.request_count, 1, "all watches must share one read");
        close_rig();
        open_rig();
    }
}

Test(etcd_watches, a_stalled_stream_holds_no_events_and_delays_no_other)
{
    struct model_watch *slow = watch_all(&clients[0], 0);
    struct model_watch *fast = watch_all(&clients[1], 0);
    size_t used_bytes = budget_used_bytes(rig.budget);
    set_stalled(&clients[0], true);
    write_keys("ab");
    request_progress(&clients[0]);
    serve_all(8);
    cr_expect_eq(fast->event_count, 2);
    cr_expect_eq(slow->event_count, 0);
    cr_expect_eq(clients[0].progress_revision, 0);
    cr_expect_eq(budget_used_bytes(rig.budget), used_bytes);
    cr_expect_eq(fake_env_metric(&rig.fake, "gateway_etcd_watches_paused_total"), 1);

    /* Only the collection of its events would end the watch. */
    write_keys("c");
    compacted_revision = 1;
    set_stalled(&clients[0], false);
    serve_all(8);
    cr_expect_eq(slow->event_count, 3);
    cr_expect_eq(clients[0].progress_revision, 3);
}

Test(etcd_watches, a_busy_stream_receives_its_events_in_one_response)
{
    struct client *client = &clients[0];
    const struct model_watch *watch = watch_all(client, 0);
    set_busy(client, true);
    client->response_count = 0;
    for (size_t i = 0; i < 10; i++) {
        write_keys("a");
        serve_all(8);
    }
    cr_expect_eq(watch->event_count, 1);
    set_busy(client, false);
    cr_expect_eq(watch->event_count, 10);
    cr_expect_eq(client->response_count, 2);
}

Test(etcd_watches, a_paused_stream_does_not_read_for_each_consumed_response)
{
    struct client *client = &clients[0];
    for (size_t i = 0; i < WATCHES_MAX; i++) {
        create_watch(client, (struct model_watch){.first_key = 'a', 'z'}, false);
        serve_all(8);
    }
    set_busy(client, true);
    value_bytes = 16 * NK_KIB;
    for (size_t i = 0; i < 8; i++) {
        write_keys("a");
    }
    serve_all(8);
    size_t waiting_count = rig.request_count;
    for (size_t i = 0; i < 16; i++) {
        consume(client, value_bytes);
        cr_assert_eq(rig.request_count, waiting_count);
    }
    set_busy(client, false);
    serve_all(8);
    cr_expect_eq(client->watches[WATCHES_MAX - 1].event_count, 8);
}

Test(etcd_watches, ends_only_the_watches_whose_events_are_gone)
{
    struct model_watch *early = watch_all(&clients[0], 0);
    struct model_watch *late = watch_all(&clients[0], 4);
    write_keys("a");
    write_keys("b");
    write_keys("c");
    write_keys("d");
    compacted_revision = collected_revision = 3;
    serve_all(8);
    cr_expect_eq(early->compact_revision, 3);
    cr_expect_eq(late->event_count, 2);
}

Test(etcd_watches, a_new_watch_may_start_at_the_compacted_revision)
{
    write_keys("a");
    write_keys("b");
    write_keys("c");
    compacted_revision = 3;
    cr_expect_eq(watch_all(&clients[0], 2)->compact_revision, 3);
    cr_expect_eq(watch_all(&clients[0], 3)->event_count, 2);
}

Test(etcd_watches, splits_a_large_revision_only_on_request)
{
    create_watch(&clients[0], (struct model_watch){.first_key = 'a', 'z'}, false);
    create_watch(&clients[1], (struct model_watch){.first_key = 'a', 'z'}, true);
    serve_all(1);
    value_bytes = NK_MIB;
    write_keys("abc");
    serve_all(1);
    cr_expect_eq(clients[0].response_count, 1 + 1);
    cr_expect_eq(clients[1].response_count, 1 + 3);
    cr_expect_eq(clients[1].watches[0].event_count, 3);
}

Test(etcd_watches, copies_a_large_revision_for_one_watch_at_a_time)
{
    for (size_t i = 0; i < 40; i++) {
        (void)watch_all(&clients[0], 0);
    }
    value_bytes = 256 * NK_KIB;
    write_keys("abcde");
    serve_all(2);
    cr_expect_eq(clients[0].err, NK_OK);
    for (size_t i = 0; i < 40; i++) {
        cr_expect_eq(clients[0].watches[i].event_count, 5);
    }
}

static size_t count_all_events(void)
{
    size_t count = 0;
    for (size_t i = 0; i < NK_COUNT_OF(clients); i++) {
        for (size_t id = 0; id < clients[i].watch_count; id++) {
            count += clients[i].watches[id].event_count;
        }
    }
    return count;
}

static void watch_from_all_clients(size_t count)
{
    for (size_t i = 0; i < count * NK_COUNT_OF(clients); i++) {
        create_watch(&clients[i / count], (struct model_watch){.first_key = 'a', 'z'}, false);
        serve_all(8);
    }
}

/* Serves the first request of the shardhost, and returns the number of steps that follow. */
static size_t count_steps_of_response(void)
{
    rig.steps_max = 1;
    serve_request(0, 8);
    rig.steps_max = 0;
    return gateway_scheduler_run(&rig.scheduler, SIZE_MAX, UINT64_MAX);
}

Test(etcd_watches, divides_the_copies_of_a_response_among_steps_without_reading_it_again)
{
    watch_from_all_clients(1);
    value_bytes = NK_MIB / 2;
    write_keys("a");
    write_keys("b");
    cr_expect_geq(count_steps_of_response(),
                  NK_COUNT_OF(clients) + NK_COUNT_OF(clients) * NK_MIB / GATEWAY_STEP_WORK);
    cr_expect_eq(count_all_events(), 2 * NK_COUNT_OF(clients));
    cr_expect_eq(fake_env_metric(&rig.fake, "gateway_etcd_watches_paused_total"), 0);
}

static void expect_no_events(struct gateway_step *)
{
    cr_expect_eq(count_all_events(), 0);
}

Test(etcd_watches, another_tenant_runs_while_a_revision_is_matched)
{
    watch_from_all_clients(WATCHES_MAX);
    write_keys("abcdefgh");
    rig.steps_max = 1;
    serve_request(0, 8);
    struct gateway_step step = {0};
    gateway_scheduler_add(&rig.scheduler, &step, 7, expect_no_events);
    cr_expect_eq(gateway_scheduler_run(&rig.scheduler, 3, UINT64_MAX), 3);
    cr_expect(!gateway_step_is_queued(&step) && count_all_events() == 0);
    rig.steps_max = 0;
    etcd_rig_settle(&rig);
    cr_expect_eq(count_all_events(), 8 * WATCHES_MAX * NK_COUNT_OF(clients));
}

/* The revisions take several steps each, and the model checks every response. */
Test(etcd_watches, watches_may_change_between_the_steps_of_a_delivery)
{
    watch_from_all_clients(WATCHES_MAX - 8);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    rig.steps_max = 1;
    for (size_t step = 0; step < 2000; step++) {
        struct client *client = &clients[nk_prng_below(&prng, NK_COUNT_OF(clients))];
        if (step % 200 == 0) {
            write_keys("abcde");
            write_keys("edc");
        } else if (step % 4 == 0 && client->call.request.entry == NULL) {
            send_random_request(client, &prng);
        } else if (step % 500 == 1 && clients[step / 500].stream.entry != NULL) {
            etcd_watches_remove(&clients[step / 500].stream);
            clients[step / 500].watch_count = 0;
        } else if (rig.request_count > 0) {
            serve_request(nk_prng_below(&prng, rig.request_count), 8);
        } else {
            etcd_rig_settle(&rig);
        }
    }
    rig.steps_max = 0;
    etcd_rig_settle(&rig);
    serve_all(8);
    for (struct client *client = clients; client < clients + NK_COUNT_OF(clients); client++) {
        for (size_t i = 0; i < client->watch_count; i++) {
            struct model_watch *watch = &client->watches[i];
            cr_assert(!watch->is_open || next_revision_of(watch) == INT64_MAX);
        }
    }
}

Test(etcd_watches, cancels_only_the_watch_for_which_a_revision_is_too_large)
{
    create_watch(&clients[0], (struct model_watch){.first_key = 'a', 'z', true}, false);
    serve_all(1);
    const struct model_watch *all = &clients[0].watches[0];
    create_watch(&clients[0], (struct model_watch){.first_key = 'a', 'a'}, false);
    serve_all(1);
    value_bytes = NK_MIB;
    write_keys("abcdefgh");
    serve_all(1);
    cr_expect(!all->is_open && all->event_count == 0);
    cr_expect_eq(all->compact_revision, revision + 1);
    cr_expect_eq(clients[0].watches[1].event_count, 1);
}

/* The revision exceeds the whole budget. Other watches are created while it is being sent. */
Test(etcd_watches, sends_a_revision_of_any_size_in_fragments)
{
    struct client *client = &clients[0];
    const struct model_watch *all = watch_all(client, 0);
    value_bytes = NK_MIB;
    write_keys("abcdefghijklmnopqrstuvwxyzabcdefghijklmnopqrstuvwxyz");
    while (!client->is_fragmented) {
        serve_request(is_held(rig.requests[0].read), 1);
    }
    create_watch(client, (struct model_watch){.first_key = 'a', 'a'}, false);
    write_keys("a");
    serve_all(1);
    cr_expect(all->is_open);
    cr_expect_eq(all->event_count, 53);
    cr_expect_eq(client->watch_count, 2);
}

Test(etcd_watches, notifies_idle_watches_that_have_started)
{
    struct model_watch *idle = watch_all(&clients[0], revision + 1);
    struct model_watch *future = watch_all(&clients[0], revision + 2);
    cr_expect_geq(rig.requests[0].read->events->wait_ms, ETCD_RIG_PROGRESS_MS);
    etcd_rig_run(&rig, ETCD_RIG_PROGRESS_MS);
    serve_request(0, 8);
    cr_expect_eq(idle->progress_count, 1);
    cr_expect_eq(future->progress_count, 0);
}

Test(etcd_watches, reports_no_progress_that_would_rewind_a_watch)
{
    (void)watch_all(&clients[0], 0);
    (void)watch_all(&clients[0], revision + 2);
    request_progress(&clients[0]);
    serve_all(8);
    cr_expect_eq(clients[0].progress_revision, 0);
    write_keys("a");
    request_progress(&clients[0]);
    serve_all(8);
    cr_expect_eq(clients[0].progress_revision, revision);
}

Test(etcd_watches, a_watch_of_a_negative_revision_is_rejected)
{
    create_watch(&clients[0], (struct model_watch){.first_key = 'a', 'z', true, -5}, true);
    serve_all(8);
    cr_expect_eq(clients[0].rejection_count, 1);
    cr_expect_eq(clients[0].watch_count, 0);
}

Test(etcd_watches, an_outage_ends_only_the_streams_that_require_a_leader)
{
    clients[0].stream.requires_leader = true;
    struct model_watch *watch = watch_all(&clients[1], 0);
    etcd_rig_set_term(&rig, 0);
    for (size_t i = 1; i <= 60; i++) {
        while (rig.request_count > 0) {
            etcd_rig_reply(&rig, 0, NK_NOT_LEADER, NULL);
        }
        etcd_rig_run(&rig, 200);
        cr_assert_eq(clients[0].err, i < 25 ? NK_OK : NK_NOT_LEADER);
    }
    etcd_rig_set_term(&rig, 4);
    write_keys("a");
    etcd_rig_run(&rig, 200);
    serve_all(8);
    cr_expect_eq(clients[1].err, NK_OK);
    cr_expect_eq(watch->event_count, 1);
}

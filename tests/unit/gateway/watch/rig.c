#include "tests/unit/gateway/watch/rig.h"

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/base/map.h"
#include "proto/binary.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/watch/messages.h"
#include "tests/unit/gateway/nodes.h"

#define STATE(name)          NORIKV__INTERNAL__V1__WATCH_SHARD_STATE__WATCH_SHARD_STATE_##name

/* The model closes a response after a few entries, so that short tests fill responses. */
#define RESPONSE_ENTRIES_MAX 8

typedef Norikv__Internal__V1__WatchPoll poll_message;

static ProtobufCBinaryData binary_of(const char *text)
{
    return nk_binary_of(nk_bytes_of_string(text));
}

/* ---- The model shardhosts ---- */

uint32_t rig_shard_of(const char *key)
{
    return nk_shard_of_key(nk_bytes_of(key, strcspn(key, " ")), RIG_SHARDS);
}

uint64_t rig_write(struct rig *rig, const char *keys, size_t value_size)
{
    uint32_t shard = rig_shard_of(keys);
    struct rig_entry entry = {.value_size = value_size};
    while (*keys != '\0') {
        size_t size = strcspn(keys, " ");
        memcpy(entry.keys[entry.key_count++], keys, size);
        keys += size + (keys[size] == ' ');
    }
    rig->logs[shard] =
        nk_grow(rig->logs[shard], rig->log_sizes[shard], &rig->log_capacities[shard], sizeof entry);
    rig->logs[shard][rig->log_sizes[shard]++] = entry;
    return rig->log_sizes[shard];
}

void rig_discard_history(struct rig *rig, size_t host)
{
    for (size_t shard = 0; shard < RIG_SHARDS; shard++) {
        rig->hosts[host].history_start[shard] = rig->log_sizes[shard];
    }
}

static bool poll_matches(const poll_message *poll, const char *key)
{
    bool matches = false;
    for (size_t i = 0; i < poll->n_ranges; i++) {
        const Norikv__Internal__V1__WatchRange *range = poll->ranges[i];
        matches |= nk_key_range_contains(
            (struct nk_key_range){nk_bytes_of(range->start.data, range->start.len),
                                  nk_bytes_of(range->end.data, range->end.len)},
            nk_bytes_of_string(key));
    }
    return matches;
}

/* Packs the matching events of an entry. The term of their versions carries the shard. */
static void pack_events(const struct rig *rig, const poll_message *poll, uint32_t shard,
                        uint64_t index, struct nk_buf *out)
{
    static uint8_t value[NK_VALUE_BYTES_MAX];
    const struct rig_entry *entry = &rig->logs[shard][index - 1];
    for (size_t i = 0; i < entry->key_count; i++) {
        Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
        version.term = shard;
        version.index = index;
        Norikv__V1__KeyValue key_value = NORIKV__V1__KEY_VALUE__INIT;
        key_value.key = binary_of(entry->keys[i]);
        key_value.value = (ProtobufCBinaryData){entry->value_size, value};
        key_value.version = &version;
        Norikv__V1__Event event = NORIKV__V1__EVENT__INIT;
        event.kv = &key_value;
        Norikv__V1__Event *events = &event;
        Norikv__V1__WatchResponse response = NORIKV__V1__WATCH_RESPONSE__INIT;
        response.events = &events;
        response.n_events = 1;
        if (poll_matches(poll, entry->keys[i])) {
            nk_pack(&response.base, out);
        }
    }
}

/* A response is packed in parts, which protobuf merges. */
struct model_response {
    struct nk_buf packed;
    size_t entry_count;
    size_t report_count;
};

static bool is_full(const struct rig *rig, const struct model_response *response)
{
    return (response->entry_count >= RESPONSE_ENTRIES_MAX && !rig->has_long_responses) ||
           response->packed.size >= NK_WATCH_POLL_BYTES_SOFT;
}

static void add_cursor(struct model_response *response, uint32_t shard, uint64_t cursor)
{
    watch_poll_response part = NORIKV__INTERNAL__V1__WATCH_POLL_RESPONSE__INIT;
    part.shard = &shard;
    part.cursor = &cursor;
    part.n_shard = part.n_cursor = 1;
    nk_pack(&part.base, &response->packed);
}

static void add_report(struct model_response *response, uint32_t shard,
                       Norikv__Internal__V1__WatchShardState state, uint64_t commit_index)
{
    Norikv__Internal__V1__WatchShardReport report = NORIKV__INTERNAL__V1__WATCH_SHARD_REPORT__INIT;
    report.shard = shard;
    report.state = state;
    report.commit_index = commit_index;
    Norikv__Internal__V1__WatchShardReport *reports = &report;
    watch_poll_response part = NORIKV__INTERNAL__V1__WATCH_POLL_RESPONSE__INIT;
    part.reports = &reports;
    part.n_reports = 1;
    nk_pack(&part.base, &response->packed);
    response->report_count++;
}

static void add_entry(struct model_response *response, uint32_t shard, uint64_t index,
                      struct nk_bytes events)
{
    Norikv__Internal__V1__WatchEntry entry = NORIKV__INTERNAL__V1__WATCH_ENTRY__INIT;
    entry.shard = shard;
    entry.index = index;
    entry.events = nk_binary_of(events);
    Norikv__Internal__V1__WatchEntry *entries = &entry;
    watch_poll_response part = NORIKV__INTERNAL__V1__WATCH_POLL_RESPONSE__INIT;
    part.entries = &entries;
    part.n_entries = 1;
    nk_pack(&part.base, &response->packed);
    response->entry_count++;
}

/* Adds a shard to the response. `cursor` is UINT64_MAX for a new shard. */
static void read_shard(const struct rig *rig, size_t host, const poll_message *poll, uint32_t shard,
                       uint64_t cursor, struct model_response *response)
{
    uint64_t commit = rig->log_sizes[shard];
    uint64_t applied = commit - nk_min_u64(commit, rig->hosts[host].unapplied[shard]);
    bool confirmed = host == rig->leader && !rig->hosts[host].without_lease;
    if (rig->hosts[host].is_deposed) {
        commit = applied;
        confirmed = confirmed && poll->quorum_wait_ms == 0;
    }
    if (cursor < rig->hosts[host].history_start[shard]) {
        add_report(response, shard, STATE(HISTORY_LOST), 0);
        return;
    }
    uint64_t next = cursor == UINT64_MAX && confirmed ? applied : cursor;
    while (next < applied && !is_full(rig, response)) {
        struct nk_buf events = {0};
        pack_events(rig, poll, shard, ++next, &events);
        if (events.size > 0) {
            add_entry(response, shard, next, nk_buf_bytes(&events));
        }
        nk_buf_deinit(&events);
    }
    if (next != cursor) {
        add_cursor(response, shard, next);
    }
    if (!confirmed || next < commit) {
        add_report(response, shard, confirmed ? STATE(BEHIND) : STATE(UNCONFIRMED), commit);
    }
}

static void send_frame(struct rig *rig, size_t number, Norikv__Internal__V1__ShardReplies *frame)
{
    char address[16];
    (void)snprintf(address, sizeof address, "fake://n%zu", number + 1);
    struct rig_host *host = &rig->hosts[number];
    nk_peer peer = fake_env_link(&rig->fake, address);
    if (host->silent || peer == 0) {
        return;
    }
    if (peer != host->peer) {
        host->peer = peer;
        host->frame_number = 0;
    }
    frame->incarnation = 7;
    frame->number = ++host->frame_number;
    struct nk_buf packed = {0};
    nk_pack(&frame->base, &packed);
    cr_assert(
        gateway_dispatcher_receive(rig->dispatcher, peer, nk_buf_bytes(&packed), rig->fake.now_us));
    nk_buf_deinit(&packed);
}

static void send_reply(struct rig *rig, size_t host, uint64_t id, struct nk_bytes response)
{
    Norikv__Internal__V1__ShardReply reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply.id = id;
    reply.response = nk_binary_of(response);
    Norikv__Internal__V1__ShardReply *replies = &reply;
    Norikv__Internal__V1__ShardReplies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.replies = &replies;
    frame.n_replies = 1;
    send_frame(rig, host, &frame);
}

/* Responds to a poll unless the host must hold it. Returns true if it has responded. */
static bool serve_poll(struct rig *rig, size_t host, struct rig_poll *held)
{
    nk_arena_reset(&rig->arena);
    const poll_message *poll = (const poll_message *)nk_unpack(
        &norikv__internal__v1__watch_poll__descriptor,
        nk_bytes_of(held->request->request.data, held->request->request.len), &rig->arena);
    cr_assert(poll != NULL && poll->n_ranges >= 1 && poll->n_ranges <= NK_WATCH_RANGES_MAX);
    if (!poll->live && rig->racing_key != NULL) {
        (void)rig_write(rig, rig->racing_key, 1);
        rig->racing_key = NULL;
        rig->delays_live_polls = true;
    }
    if (poll->live && rig->delays_live_polls) {
        return false;
    }
    struct model_response response = {0};
    for (size_t i = 0; i < poll->n_shard; i++) {
        uint32_t shard = poll->shard[i];
        if (held->quiet_indexes[shard] > poll->cursor[i]) {
            add_cursor(&response, shard, held->quiet_indexes[shard]);
        }
        read_shard(rig, host, poll, shard, nk_max_u64(poll->cursor[i], held->quiet_indexes[shard]),
                   &response);
    }
    for (size_t i = 0; i < poll->n_new_shard; i++) {
        read_shard(rig, host, poll, poll->new_shard[i], UINT64_MAX, &response);
    }
    bool responds = response.entry_count + response.report_count + poll->n_new_shard > 0 ||
                    held->woken ||
                    rig->fake.now_us >= held->received_us + poll->wait_ms * NK_US_PER_MS;
    if (responds) {
        watch_poll_response part = NORIKV__INTERNAL__V1__WATCH_POLL_RESPONSE__INIT;
        part.recovery = rig->recovery;
        part.full = is_full(rig, &response);
        part.history_position = rig->hosts[host].history_position;
        part.lease_age_ms = rig->hosts[host].lease_age_ms;
        nk_pack(&part.base, &response.packed);
        send_reply(rig, host, held->request->id, nk_buf_bytes(&response.packed));
    } else {
        memcpy(held->quiet_indexes, rig->log_sizes, sizeof held->quiet_indexes);
    }
    nk_buf_deinit(&response.packed);
    return responds;
}

static void receive_request(struct rig *rig, size_t number,
                            const Norikv__Internal__V1__ShardRequest *request)
{
    struct rig_host *host = &rig->hosts[number];
    if (request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_WATCH_WAKE) {
        for (size_t i = 0; i < host->poll_count; i++) {
            host->polls[i].woken = true;
        }
        return;
    }
    cr_assert_lt(host->poll_count, RIG_POLLS);
    host->polls[host->poll_count++] =
        (struct rig_poll){.request = request, .received_us = rig->fake.now_us};
    host->peak_poll_count = nk_max_size(host->peak_poll_count, host->poll_count);
}

/* Cancellations are ignored, so that the gateway also receives responses to canceled polls. Wake
 * requests get no response, which the gateway must tolerate. */
static void receive_polls(struct rig *rig)
{
    for (size_t i = 0; i < rig->fake.frame_count; i++) {
        const struct fake_env_frame *frame = &rig->fake.frames[i];
        const Norikv__Internal__V1__ShardRequests *batch =
            (const Norikv__Internal__V1__ShardRequests *)fake_env_message(&rig->fake, frame);
        for (size_t number = 0; number < RIG_HOSTS; number++) {
            struct rig_host *host = &rig->hosts[number];
            for (size_t j = 0; host->peer == frame->to && !host->silent && j < batch->n_requests;
                 j++) {
                receive_request(rig, number, batch->requests[j]);
            }
        }
    }
    fake_env_clear_sent(&rig->fake);
}

static bool serve_polls(struct rig *rig)
{
    bool responded = false;
    for (size_t number = 0; number < RIG_HOSTS; number++) {
        struct rig_host *host = &rig->hosts[number];
        size_t kept = 0;
        for (size_t i = 0; i < host->poll_count; i++) {
            if (serve_poll(rig, number, &host->polls[i])) {
                responded = true;
            } else {
                host->polls[kept++] = host->polls[i];
            }
        }
        host->poll_count = kept;
    }
    return responded;
}

/* Sends a heartbeat from every host, in which the leader announces its term. */
static void send_heartbeats(struct rig *rig)
{
    for (size_t host = 0; host < RIG_HOSTS; host++) {
        uint32_t shards[RIG_SHARDS];
        uint64_t terms[RIG_SHARDS];
        for (uint32_t i = 0; i < RIG_SHARDS; i++) {
            shards[i] = i;
            terms[i] = rig->term;
        }
        Norikv__Internal__V1__ShardReplies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
        frame.led_shard = shards;
        frame.led_term = terms;
        const struct gateway_router *router = gateway_dispatcher_router(rig->dispatcher);
        if (host == rig->leader && (gateway_router_route(router, 0)->term != rig->term ||
                                    !gateway_router_has_leader(router, 0))) {
            frame.n_led_shard = frame.n_led_term = RIG_SHARDS;
        }
        send_frame(rig, host, &frame);
    }
}

void rig_elect(struct rig *rig, size_t host)
{
    rig->leader = host;
    rig->term++;
    send_heartbeats(rig);
}

static void fail_reclaimed_watches(struct rig *rig)
{
    struct nk_charge *charge;
    while ((charge = nk_reclaim_queue_take(&rig->reclaimed_connections)) != NULL) {
        key_watches_fail(rig->watches, &NK_CONTAINER_OF(charge, struct client, connection)->watch,
                         NK_BUSY, GATEWAY_RECLAIMED_TEXT);
    }
    while ((charge = nk_reclaim_queue_take(&rig->reclaimed_watches)) != NULL) {
        key_watches_fail(rig->watches, NK_CONTAINER_OF(charge, struct gateway_watch, charge),
                         NK_BUSY, GATEWAY_RECLAIMED_TEXT);
    }
}

/* Runs one tick and serves its polls. Returns whether another round is needed. */
static bool run_round(struct rig *rig)
{
    fail_reclaimed_watches(rig);
    key_watches_tick(rig->watches, rig->fake.now_us);
    (void)gateway_dispatcher_tick(rig->dispatcher, rig->fake.now_us);
    bool tick_due = key_watches_next_us(rig->watches) <= rig->fake.now_us;
    receive_polls(rig);
    return serve_polls(rig) || tick_due;
}

void rig_tick(struct rig *rig, uint64_t delay_ms)
{
    fake_env_advance(&rig->fake, delay_ms);
    send_heartbeats(rig);
    (void)run_round(rig);
}

void rig_settle(struct rig *rig)
{
    /* With an old lease, the gateway repeats its polls until time has passed. */
    size_t rounds_max = rig->hosts[rig->leader].lease_age_ms > 0 ? 3 : 10000;
    for (size_t round = 0; round < rounds_max; round++) {
        if (!run_round(rig)) {
            return;
        }
    }
    cr_assert_gt(rig->hosts[rig->leader].lease_age_ms, 0, "the gateway polls without a pause");
}

void rig_run(struct rig *rig, uint64_t duration_ms)
{
    while (duration_ms > 0) {
        uint64_t step_ms = nk_min_u64(duration_ms, 50);
        duration_ms -= step_ms;
        fake_env_advance(&rig->fake, step_ms);
        send_heartbeats(rig);
        rig_settle(rig);
    }
}

/* ---- The gateway ---- */

static void submit_scan(void *ctx, struct gateway_request *request)
{
    struct rig *rig = ctx;
    if (rig->holds_scans) {
        rig->held_scan_count++;
        return;
    }
    cr_assert_null(rig->scan);
    rig->scan = request;
}

static void cancel_scan(void *ctx, struct gateway_request *request)
{
    struct rig *rig = ctx;
    cr_assert(rig->holds_scans || rig->scan == request);
    rig->scan = NULL;
    request->err = NK_CANCELLED;
    request->done(request);
}

void rig_complete_scan(struct rig *rig, const char *key, uint64_t index, bool is_last_page)
{
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.index = index;
    Norikv__V1__KeyValue item = NORIKV__V1__KEY_VALUE__INIT;
    item.key = binary_of(key != NULL ? key : "");
    item.version = &version;
    Norikv__V1__KeyValue *items = &item;
    Norikv__V1__ScanResponse response = NORIKV__V1__SCAN_RESPONSE__INIT;
    response.items = &items;
    response.n_items = key != NULL;
    response.next_page_token = binary_of(is_last_page ? "" : "more");
    struct nk_buf packed = {0};
    nk_pack(&response.base, &packed);
    struct gateway_request *scan = rig->scan;
    cr_assert_not_null(scan);
    rig->scan = NULL;
    scan->response = nk_buf_bytes(&packed);
    scan->done(scan);
    nk_buf_deinit(&packed);
}

static void record_failure(void *, struct gateway_watch *watch, enum nk_err err)
{
    cr_assert_neq(watch->text[0], '\0');
    NK_CONTAINER_OF(watch, struct client, watch)->err = err;
    nk_charge_close(&watch->charge);
}

static void ignore_wakeup(void *)
{
}

static void announce_cluster(struct rig *rig)
{
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    static const char *const nodes[RIG_HOSTS] = {"n1", "n2", "n3"};
    for (size_t i = 0; i < RIG_HOSTS; i++) {
        nodes_put(cluster, nodes[i], 7, NK_MEMBER_ALIVE, NULL);
    }
    for (uint32_t i = 0; i < RIG_SHARDS; i++) {
        nodes_shard(cluster, i, "", "n1,n2,n3");
    }
    gateway_dispatcher_update_cluster(rig->dispatcher, cluster, rig->fake.now_us);
    nk_cluster_free(&cluster);
}

void rig_open(struct rig *rig, size_t bytes_max)
{
    *rig = (struct rig){.cluster_id = {1}};
    fake_env_open(&rig->fake);
    nk_arena_init(&rig->arena, NK_KIB, 0);
    rig->budget = nk_budget_new(bytes_max, 10000, NULL);
    const struct nk_waker waker = {ignore_wakeup, NULL};
    nk_reclaim_queue_init(&rig->reclaimed_connections, rig->budget, waker);
    nk_reclaim_queue_init(&rig->reclaimed_watches, rig->budget, waker);
    struct gateway_dispatcher_options dispatcher = {
        .env = &rig->fake.env,
        .metrics = rig->fake.context.metrics,
        .node_id = "n1",
        .timeouts = {100 * NK_US_PER_MS, 400 * NK_US_PER_MS, 1200 * NK_US_PER_MS},
        .total_shards = RIG_SHARDS,
        .budget = rig->budget,
    };
    gateway_dispatcher_open(&dispatcher, &rig->dispatcher);
    gateway_authorizer_open(&rig->fake.context, NULL, &rig->authorizer);
    struct key_watches_options options = {
        .dispatcher = rig->dispatcher,
        .authorizer = rig->authorizer,
        .metrics = rig->fake.context.metrics,
        .log = &rig->fake.env.log,
        .cluster_id = rig->cluster_id,
        .total_shards = RIG_SHARDS,
        .key_bytes_max = NK_KEY_BYTES_MAX,
        .budget = rig->budget,
        .waker = waker,
        .queue_bytes_max = RIG_QUEUE_BYTES_MAX,
        .submit = submit_scan,
        .cancel = cancel_scan,
        .failed = record_failure,
        .ctx = rig,
    };
    key_watches_open(&options, &rig->watches);
    announce_cluster(rig);
    rig_elect(rig, 0);
}

void rig_close(struct rig *rig)
{
    key_watches_tick(rig->watches, rig->fake.now_us);
    cr_expect_eq(fake_env_metric(&rig->fake, "gateway_key_watch_buffered_bytes"), 0);
    cr_expect_eq(fake_env_metric(&rig->fake, "gateway_key_watches_lagging"), 0);
    key_watches_close(&rig->watches);
    gateway_dispatcher_close(&rig->dispatcher);
    gateway_authorizer_close(&rig->authorizer);
    nk_budget_free(&rig->budget);
    for (size_t shard = 0; shard < RIG_SHARDS; shard++) {
        nk_free(rig->logs[shard]);
    }
    nk_arena_deinit(&rig->arena);
    fake_env_close(&rig->fake);
}

/* ---- Clients ---- */

static void record_response(struct gateway_watch *watch, const struct watch_response *parts)
{
    struct client *client = NK_CONTAINER_OF(watch, struct client, watch);
    struct nk_buf packed = {0};
    watch_response_copy(parts, &packed);
    cr_assert_eq(packed.size, parts->size);
    Norikv__V1__WatchResponse *response =
        norikv__v1__watch_response__unpack(NULL, packed.size, packed.data);
    cr_assert(response != NULL && packed.size <= NK_RESPONSE_BYTES_MAX);
    for (size_t i = 0; i < response->n_events; i++) {
        const Norikv__V1__KeyValue *item = response->events[i]->kv;
        nk_buf_printf(&client->trace, "%.*s@%" PRIu64 " ", (int)item->key.len, item->key.data,
                      item->version->index);
        nk_buf_append(&client->indexes[item->version->term], nk_map_key_u64(&item->version->index));
        client->value_bytes += item->value.len;
    }
    if (response->synced || response->n_events > 0) {
        nk_buf_append_string(&client->trace, response->synced ? "synced | " : "| ");
    }
    client->synced_count += response->synced ? 1 : 0;
    if (response->resume_token.len > 0) {
        cr_assert(client->synced_count == 1 || client->resumes);
        nk_buf_clear(&client->token);
        nk_buf_append(&client->token,
                      nk_bytes_of(response->resume_token.data, response->resume_token.len));
        client->token_count++;
    }
    norikv__v1__watch_response__free_unpacked(response, NULL);
    nk_buf_deinit(&packed);
    const struct watch_response clone = watch_response_clone(parts);
    nk_buf_append(&client->backlog, nk_bytes_of(&clone, sizeof clone));
    client->backlog_bytes += parts->size;
    if (!client->stalled) {
        client_consume(client);
    }
}

void client_open(struct client *client, struct rig *rig, struct client_options options)
{
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    Norikv__V1__WatchRequest request;
    norikv__v1__watch_request__init(&request);
    if (options.key != NULL) {
        request.target_case = NORIKV__V1__WATCH_REQUEST__TARGET_KEY;
        request.key = binary_of(options.key);
    } else {
        range.prefix = binary_of(options.prefix);
        request.target_case = NORIKV__V1__WATCH_REQUEST__TARGET_RANGE;
        request.range = &range;
    }
    request.send_initial_state = options.send_initial_state;
    request.keys_only = options.keys_only;
    request.resume_token = nk_binary_of(options.token);
    *client = (struct client){.rig = rig, .resumes = options.token.size > 0};
    nk_pack(&request.base, &client->request);
    client->watch.kind = GATEWAY_WATCH_KEYS;
    client->watch.message = nk_buf_bytes(&client->request);
    client->watch.window_bytes = options.window_bytes;
    client->watch.responded = record_response;
    struct gateway_caller *caller = &client->watch.caller;
    caller->user = nk_max_u64(options.user, NK_USER_ID_ANONYMOUS);
    caller->account =
        nk_account_open(&client->connection, &options.address, 1, &rig->reclaimed_connections);
    cr_assert(nk_account_assign(caller->account, caller->user));
    cr_assert(nk_charge_open(&client->watch.charge, caller->account, GATEWAY_WATCH_BYTES,
                             &rig->reclaimed_watches));
    client->err = key_watches_add(rig->watches, &client->watch, rig->fake.now_us);
}

void client_close(struct client *client)
{
    key_watches_remove(client->rig->watches, &client->watch);
    nk_charge_close(&client->watch.charge);
    nk_charge_close(&client->connection);
    client_consume(client);
    nk_buf_deinit(&client->request);
    nk_buf_deinit(&client->trace);
    nk_buf_deinit(&client->token);
    for (size_t shard = 0; shard < RIG_SHARDS; shard++) {
        nk_buf_deinit(&client->indexes[shard]);
    }
}

void client_consume(struct client *client)
{
    struct watch_response *responses = (void *)client->backlog.data;
    for (size_t i = 0; i < client->backlog.size / sizeof *responses; i++) {
        watch_response_deinit(&responses[i]);
    }
    nk_buf_deinit(&client->backlog);
    (void)key_watches_consumed(client->rig->watches, &client->watch, client->backlog_bytes);
    client->backlog_bytes = 0;
}

void client_expect(struct client *client, const char *trace)
{
    cr_expect_eq(client->err, NK_OK, "%s", client->watch.text);
    client->trace.size -= client->trace.size > 0;
    nk_buf_append_u8(&client->trace, 0);
    cr_expect_str_eq((const char *)client->trace.data, trace, "expected \"%s\", received \"%s\"",
                     trace, (const char *)client->trace.data);
    nk_buf_clear(&client->trace);
}

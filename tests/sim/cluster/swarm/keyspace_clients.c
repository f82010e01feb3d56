/* Each client has one request in progress, and never repeats a write. A transaction begins with a
 * read of all keys, which reveals the state that its comparison has seen. */

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "proto/binary.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/cluster/swarm/keyspace.h"

#define IMPORT_STEP(name)   NORIKV__V1__IMPORT_KEYSPACE_REQUEST__STEP__##name

#define LEASE_TTL_S         2

/* The TTL and the delay of a collection, less an allowance for the drift of the clocks. */
#define LEASE_LIFETIME_US   (1800 * NK_US_PER_MS)
#define COLLECTION_DELAY_US (54 * NK_US_PER_SEC)

/* The TTL, and the time for a few elections. */
#define EXPIRATION_MS_MAX   ((uint64_t)15000)

/* A shard without a leader for this long must restart its TTLs. The manual states one second, and
 * the rest allows for the drift of the clocks. */
#define OUTAGE_US           (1200 * NK_US_PER_MS)

/* A change of the leader that takes this long may be an election instead of a transfer. */
#define TRANSFER_US_MAX     (300 * NK_US_PER_MS)

/* The lowest revision that a floor can have. */
#define FLOOR_MIN           1000000000

/* A few values fill the part of a response that a write may return. */
#define VALUE_BYTES_MAX     ((size_t)1500)

static struct sim_world *world_of(const struct keyspace *keyspace)
{
    return keyspace->swarm->scenario.world;
}

static uint64_t draw_below(struct keyspace *keyspace, uint64_t bound)
{
    return nk_prng_below(keyspace->swarm->scenario.prng, bound);
}

/* The key "c" is padded to the maximum size, so its puts fail at the previous cluster version. */
static ProtobufCBinaryData key_name(size_t key)
{
    static const char long_key[NK_KEYSPACE_KEY_BYTES_MAX] = "c";
    return nk_binary_of(key == 2 ? nk_bytes_of(long_key, sizeof long_key)
                                 : nk_bytes_of(&"abcdefghijklmnopq"[key], 1));
}

static Etcdserverpb__RangeRequest range_of_all_keys(void)
{
    Etcdserverpb__RangeRequest range = ETCDSERVERPB__RANGE_REQUEST__INIT;
    range.key = key_name(0);
    range.range_end = key_name(KEYSPACE_KEYS);
    return range;
}

/* ---- Requests ---- */

static void submit(struct keyspace *keyspace, struct keyspace_client *client, enum gateway_op op,
                   const ProtobufCMessage *request)
{
    client->op = op;
    client->sent = keyspace_now(keyspace);
    client->call = call_submit(machines_draw_running(&keyspace->swarm->scenario), op, request);
}

static int64_t draw_recent_revision(struct keyspace *keyspace)
{
    uint64_t newest = nk_max_u64((uint64_t)keyspace->seen.revision, 1);
    return (int64_t)(newest - draw_below(keyspace, nk_min_u64(newest, 40)));
}

/* Puts one key, and deletes up to two of the keys after it, if a key is older than a revision. */
static void send_txn(struct keyspace *keyspace, struct keyspace_client *client)
{
    Etcdserverpb__Compare compare = ETCDSERVERPB__COMPARE__INIT;
    client->txn_kind = KEYSPACE_UPDATES_KEY;
    client->key = draw_below(keyspace, KEYSPACE_GROUP);
    client->revision = keyspace->seen.revision + 1 - (int64_t)draw_below(keyspace, 3);
    compare.key = key_name(client->key);
    compare.target = ETCDSERVERPB__COMPARE__COMPARE_TARGET__MOD;
    compare.result = ETCDSERVERPB__COMPARE__COMPARE_RESULT__LESS;
    compare.target_union_case = ETCDSERVERPB__COMPARE__TARGET_UNION_MOD_REVISION;
    compare.mod_revision = client->revision;

    uint8_t value[VALUE_BYTES_MAX] = {0};
    client->puts = (struct keyspace_changes){0};
    client->puts.values[client->key] = ++keyspace->last_value;
    nk_put_u32(value, keyspace->last_value);
    Etcdserverpb__PutRequest put = ETCDSERVERPB__PUT_REQUEST__INIT;
    put.key = key_name(client->key);
    put.value = (ProtobufCBinaryData){draw_below(keyspace, 4) == 0 ? sizeof value : 4, value};
    put.lease = draw_below(keyspace, 4) == 0 ? client->lease : 0;

    Etcdserverpb__DeleteRangeRequest deletion = ETCDSERVERPB__DELETE_RANGE_REQUEST__INIT;
    deletion.key = key_name(client->key + 1);
    deletion.range_end = key_name(nk_min_size(client->key + 3, KEYSPACE_GROUP));
    deletion.prev_kv = true;

    Etcdserverpb__RangeRequest range = range_of_all_keys();
    Etcdserverpb__RequestOp ops[3] = {ETCDSERVERPB__REQUEST_OP__INIT,
                                      ETCDSERVERPB__REQUEST_OP__INIT,
                                      ETCDSERVERPB__REQUEST_OP__INIT};
    ops[0].request_case = ETCDSERVERPB__REQUEST_OP__REQUEST_REQUEST_RANGE;
    ops[0].request_range = &range;
    ops[1].request_case = ETCDSERVERPB__REQUEST_OP__REQUEST_REQUEST_PUT;
    ops[1].request_put = &put;
    ops[2].request_case = ETCDSERVERPB__REQUEST_OP__REQUEST_REQUEST_DELETE_RANGE;
    ops[2].request_delete_range = &deletion;
    Etcdserverpb__TxnRequest txn = ETCDSERVERPB__TXN_REQUEST__INIT;
    txn.compare = (Etcdserverpb__Compare *[]){&compare};
    txn.n_compare = 1;
    txn.success = txn.failure = (Etcdserverpb__RequestOp *[]){&ops[0], &ops[1], &ops[2]};
    txn.n_success = draw_below(keyspace, 4) == 0 ? 3 : 2;
    txn.n_failure = 1;
    submit(keyspace, client, GATEWAY_OP_ETCD_TXN, &txn.base);
}

static void submit_ops(struct keyspace *keyspace, struct keyspace_client *client,
                       Etcdserverpb__RequestOp *ops, size_t count)
{
    Etcdserverpb__RequestOp *pointers[KEYSPACE_KEYS];
    for (size_t i = 0; i < count; i++) {
        pointers[i] = &ops[i];
    }
    Etcdserverpb__TxnRequest txn = ETCDSERVERPB__TXN_REQUEST__INIT;
    txn.success = pointers;
    txn.n_success = count;
    submit(keyspace, client, GATEWAY_OP_ETCD_TXN, &txn.base);
}

static Etcdserverpb__RequestOp op_of_range(Etcdserverpb__RangeRequest *range)
{
    Etcdserverpb__RequestOp op = ETCDSERVERPB__REQUEST_OP__INIT;
    op.request_case = ETCDSERVERPB__REQUEST_OP__REQUEST_REQUEST_RANGE;
    op.request_range = range;
    return op;
}

/* Reads all keys, and then either puts or deletes the group. The deletion takes several steps, and
 * so does the expiration of a lease that has the group. */
static void send_group_txn(struct keyspace *keyspace, struct keyspace_client *client)
{
    client->txn_kind = KEYSPACE_UPDATES_GROUP;
    client->puts = (struct keyspace_changes){0};
    Etcdserverpb__RangeRequest range = range_of_all_keys();
    Etcdserverpb__RequestOp ops[KEYSPACE_KEYS] = {op_of_range(&range),
                                                  ETCDSERVERPB__REQUEST_OP__INIT};
    if (draw_below(keyspace, 2) == 0) {
        Etcdserverpb__DeleteRangeRequest deletion = ETCDSERVERPB__DELETE_RANGE_REQUEST__INIT;
        deletion.key = key_name(KEYSPACE_GROUP - draw_below(keyspace, 2));
        deletion.range_end = key_name(KEYSPACE_KEYS);
        deletion.prev_kv = true;
        ops[1].request_case = ETCDSERVERPB__REQUEST_OP__REQUEST_REQUEST_DELETE_RANGE;
        ops[1].request_delete_range = &deletion;
        submit_ops(keyspace, client, ops, 2);
        return;
    }
    uint8_t value[4];
    nk_put_u32(value, ++keyspace->last_value);
    int64_t lease = draw_below(keyspace, 2) == 0 ? client->lease : 0;
    Etcdserverpb__PutRequest puts[KEYSPACE_KEYS];
    size_t count = 1;
    for (size_t key = KEYSPACE_GROUP; key < KEYSPACE_KEYS; key++, count++) {
        client->puts.values[key] = keyspace->last_value;
        etcdserverpb__put_request__init(&puts[key]);
        puts[key].key = key_name(key);
        puts[key].value = (ProtobufCBinaryData){sizeof value, value};
        puts[key].lease = lease;
        etcdserverpb__request_op__init(&ops[count]);
        ops[count].request_case = ETCDSERVERPB__REQUEST_OP__REQUEST_REQUEST_PUT;
        ops[count].request_put = &puts[key];
    }
    submit_ops(keyspace, client, ops, count);
}

/* Reads a page or a count, which the leader may derive, and all keys at the same revision. */
static void send_count(struct keyspace *keyspace, struct keyspace_client *client)
{
    client->txn_kind = KEYSPACE_COUNTS;
    Etcdserverpb__RangeRequest all = range_of_all_keys();
    all.revision = client->revision = draw_below(keyspace, 2) ? draw_recent_revision(keyspace) : 0;
    Etcdserverpb__RangeRequest page = all;
    client->key = draw_below(keyspace, KEYSPACE_GROUP + 2);
    page.key = key_name(client->key);
    page.limit = client->limit = (int64_t)draw_below(keyspace, 4);
    page.count_only = page.limit == 0;
    submit_ops(keyspace, client, (Etcdserverpb__RequestOp[]){op_of_range(&page), op_of_range(&all)},
               2);
}

static void send_lease_request(struct keyspace *keyspace, struct keyspace_client *client)
{
    if (client->lease == 0) {
        Etcdserverpb__LeaseGrantRequest grant = ETCDSERVERPB__LEASE_GRANT_REQUEST__INIT;
        grant.ttl = LEASE_TTL_S;
        submit(keyspace, client, GATEWAY_OP_ETCD_LEASE_GRANT, &grant.base);
    } else if (client->abandons_lease) {
        Etcdserverpb__LeaseTimeToLiveRequest query = ETCDSERVERPB__LEASE_TIME_TO_LIVE_REQUEST__INIT;
        query.id = client->lease;
        submit(keyspace, client, GATEWAY_OP_ETCD_LEASE_TIME_TO_LIVE, &query.base);
    } else {
        Etcdserverpb__LeaseKeepAliveRequest renewal = ETCDSERVERPB__LEASE_KEEP_ALIVE_REQUEST__INIT;
        renewal.id = client->lease;
        submit(keyspace, client, GATEWAY_OP_ETCD_LEASE_KEEP_ALIVE, &renewal.base);
    }
}

/* Deletes the keyspace, or takes the next step of an import, whether or not the previous step has
 * succeeded. The imported key is not among those that the clients read. */
static void send_replacement_step(struct keyspace *keyspace, struct keyspace_client *client)
{
    if (draw_below(keyspace, 6) == 0) {
        Norikv__V1__DeleteKeyspaceRequest deletion = NORIKV__V1__DELETE_KEYSPACE_REQUEST__INIT;
        deletion.name = (char *)"default";
        submit(keyspace, client, GATEWAY_OP_DELETE_KEYSPACE, &deletion.base);
        return;
    }
    keyspace->import_step = keyspace->import_step % IMPORT_STEP(FINISH) + 1;
    keyspace->import_id += keyspace->import_step == IMPORT_STEP(START);
    Norikv__V1__ImportedKey key = NORIKV__V1__IMPORTED_KEY__INIT;
    key.key = nk_binary_of(nk_bytes_of_string(IMPORTED_KEY));
    key.create_revision = key.mod_revision = key.version = key.lease = 1;
    key.lease_ttl_s = 3600;
    Norikv__V1__ImportKeyspaceRequest request = NORIKV__V1__IMPORT_KEYSPACE_REQUEST__INIT;
    request.name = (char *)"default";
    request.step = keyspace->import_step;
    request.import_id = keyspace->import_id;
    request.replace = true;
    request.keys = (Norikv__V1__ImportedKey *[]){&key};
    request.n_keys = request.step == IMPORT_STEP(ADD);
    request.previous_keys = request.step == IMPORT_STEP(FINISH);
    submit(keyspace, client, GATEWAY_OP_IMPORT_KEYSPACE, &request.base);
}

static void send_keyspace_request(struct keyspace *keyspace, struct keyspace_client *client)
{
    uint64_t choice = draw_below(keyspace, 100);
    if (keyspace->is_replaced && client == &keyspace->clients[KEYSPACE_CLIENTS - 1] &&
        choice < 10) {
        send_replacement_step(keyspace, client);
    } else if (choice < 30) {
        send_txn(keyspace, client);
    } else if (choice < 45) {
        send_group_txn(keyspace, client);
    } else if (choice < 70) {
        send_lease_request(keyspace, client);
    } else if (choice < 90 && draw_below(keyspace, 2) == 0) {
        send_count(keyspace, client);
    } else if (choice < 90) {
        Etcdserverpb__RangeRequest range = range_of_all_keys();
        range.revision = client->revision = choice < 80 ? draw_recent_revision(keyspace) : 0;
        range.serializable = choice % 2 == 0;
        submit(keyspace, client, GATEWAY_OP_ETCD_RANGE, &range.base);
    } else if (choice < 99) {
        Etcdserverpb__StatusRequest status = ETCDSERVERPB__STATUS_REQUEST__INIT;
        submit(keyspace, client, GATEWAY_OP_ETCD_STATUS, &status.base);
    } else {
        Etcdserverpb__CompactionRequest compaction = ETCDSERVERPB__COMPACTION_REQUEST__INIT;
        compaction.revision = draw_recent_revision(keyspace);
        submit(keyspace, client, GATEWAY_OP_ETCD_COMPACT, &compaction.base);
    }
}

/* ---- Responses ---- */

static void check_counted_range(struct keyspace *keyspace, const struct keyspace_client *client,
                                const Etcdserverpb__TxnResponse *txn)
{
    const Etcdserverpb__RangeResponse *page = txn->responses[0]->response_range;
    const Etcdserverpb__RangeResponse *all = txn->responses[1]->response_range;
    keyspace_observe(keyspace, client->sent, txn->header->revision);
    keyspace_check_range(keyspace, client->revision != 0 ? client->revision : txn->header->revision,
                         all);
    int64_t count = 0;
    for (size_t i = 0; i < all->n_kvs; i++) {
        count += all->kvs[i]->key.data[0] >= key_name(client->key).data[0];
    }
    if (page->count != count || page->more != (client->limit > 0 && count > client->limit)) {
        sim_fail(world_of(keyspace), SIM_CHECK_KEYSPACE,
                 "a range with %" PRId64 " keys has the count %" PRId64, count, page->count);
    }
}

static void check_txn(struct keyspace *keyspace, struct keyspace_client *client,
                      const Etcdserverpb__TxnResponse *txn)
{
    const Etcdserverpb__ResponseOp *last = txn->responses[txn->n_responses - 1];
    const Etcdserverpb__DeleteRangeResponse *deletion =
        last->response_case == ETCDSERVERPB__RESPONSE_OP__RESPONSE_RESPONSE_DELETE_RANGE
            ? last->response_delete_range
            : NULL;
    bool has_changes =
        txn->succeeded && (deletion == NULL || txn->n_responses > 2 || deletion->deleted > 0);
    int64_t before = txn->header->revision - has_changes;
    const Etcdserverpb__RangeResponse *range = txn->responses[0]->response_range;
    keyspace_observe(keyspace, client->sent, before);
    keyspace_observe(keyspace, client->sent, txn->header->revision);
    keyspace_check_range(keyspace, before, range);
    int64_t mod_revision = 0;
    for (size_t i = 0; i < range->n_kvs; i++) {
        if (nk_bytes_equal(nk_bytes_of_binary(range->kvs[i]->key),
                           nk_bytes_of_binary(key_name(client->key)))) {
            mod_revision = range->kvs[i]->mod_revision;
        }
    }
    if (txn->succeeded !=
        (client->txn_kind != KEYSPACE_UPDATES_KEY || mod_revision < client->revision)) {
        sim_fail(world_of(keyspace), SIM_CHECK_KEYSPACE, "a transaction took the wrong branch");
    }
    if (deletion != NULL) {
        if (deletion->deleted != (int64_t)deletion->n_prev_kvs) {
            sim_fail(world_of(keyspace), SIM_CHECK_KEYSPACE, "a deletion has miscounted its keys");
        }
        for (size_t i = 0; i < deletion->n_prev_kvs; i++) {
            keyspace_add_change(keyspace, deletion->prev_kvs[i], true, &client->puts);
        }
    }
    if (has_changes) {
        keyspace_learn(keyspace, txn->header->revision, &client->puts);
    }
    client->served_us = client->sent.time_us;
}

/* Only a collection or a replacement reduces the size, and only a floor or a shortage of disk space
 * lets a collection start early. */
static void check_size(struct keyspace *keyspace, const struct keyspace_client *client,
                       const Etcdserverpb__StatusResponse *status)
{
    if (keyspace->is_replaced || keyspace->swarm->has_small_disks ||
        status->header->revision >= FLOOR_MIN ||
        world_of(keyspace)->now_us >= keyspace->started_us + COLLECTION_DELAY_US) {
        return;
    }
    if (status->dbsize < client->sent.size_bytes) {
        sim_fail(world_of(keyspace), SIM_CHECK_KEYSPACE, "history was collected without a delay");
    } else if (status->dbsize > keyspace->seen.size_bytes) {
        keyspace->seen.size_bytes = status->dbsize;
    }
}

static void handle_missing_lease(struct keyspace *keyspace, struct keyspace_client *client)
{
    if (client->granted_us > keyspace->unstable_us && !keyspace->is_replaced &&
        world_of(keyspace)->now_us < client->renewed_us + LEASE_LIFETIME_US) {
        sim_fail(world_of(keyspace), SIM_CHECK_LEASE, "a lease was revoked within its TTL");
    }
    if (client->found_us > keyspace->unstable_us) {
        swarm_count(keyspace->swarm, EVENT_LEASE_EXPIRED);
        keyspace->expired_count++;
    }
    client->lease = 0;
}

static void handle_response(struct keyspace *keyspace, struct keyspace_client *client,
                            struct nk_arena *arena)
{
    const struct call *call = client->call;
    if (client->op == GATEWAY_OP_ETCD_TXN) {
        const Etcdserverpb__TxnResponse *txn =
            call_unpack(call, &etcdserverpb__txn_response__descriptor, arena);
        if (client->txn_kind == KEYSPACE_COUNTS) {
            check_counted_range(keyspace, client, txn);
        } else {
            check_txn(keyspace, client, txn);
        }
    } else if (client->op == GATEWAY_OP_ETCD_RANGE) {
        const Etcdserverpb__RangeResponse *range =
            call_unpack(call, &etcdserverpb__range_response__descriptor, arena);
        keyspace_observe(keyspace, client->sent, range->header->revision);
        keyspace_check_range(
            keyspace, client->revision != 0 ? client->revision : range->header->revision, range);
    } else if (client->op == GATEWAY_OP_ETCD_STATUS) {
        const Etcdserverpb__StatusResponse *status =
            call_unpack(call, &etcdserverpb__status_response__descriptor, arena);
        keyspace_observe(keyspace, client->sent, status->header->revision);
        check_size(keyspace, client, status);
    } else if (client->op == GATEWAY_OP_ETCD_LEASE_GRANT) {
        const Etcdserverpb__LeaseGrantResponse *grant =
            call_unpack(call, &etcdserverpb__lease_grant_response__descriptor, arena);
        client->lease = grant->id;
        client->granted_us = client->renewed_us = client->found_us = client->sent.time_us;
        client->abandons_lease = client == &keyspace->clients[0];
    } else if (client->op == GATEWAY_OP_ETCD_LEASE_KEEP_ALIVE) {
        const Etcdserverpb__LeaseKeepAliveResponse *renewal =
            call_unpack(call, &etcdserverpb__lease_keep_alive_response__descriptor, arena);
        if (renewal->ttl > 0) {
            client->renewed_us = nk_max_u64(client->renewed_us, client->sent.time_us);
        } else {
            handle_missing_lease(keyspace, client);
        }
    } else if (client->op == GATEWAY_OP_ETCD_LEASE_TIME_TO_LIVE) {
        const Etcdserverpb__LeaseTimeToLiveResponse *query =
            call_unpack(call, &etcdserverpb__lease_time_to_live_response__descriptor, arena);
        if (query->ttl < 0) {
            handle_missing_lease(keyspace, client);
        } else {
            client->found_us = client->sent.time_us;
        }
    }
}

/* A shard rejects the keyspace if a recovery or a restore has returned it to a state before the
 * first write. The operator then chooses to start with an empty keyspace. */
static void adopt_lost_keyspace(struct keyspace *keyspace, struct keyspace_client *client)
{
    if (keyspace->unstable_us == 0) {
        sim_fail(world_of(keyspace), SIM_CHECK_KEYSPACE,
                 "the keyspace was lost without a recovery or a restore");
    }
    Norikv__V1__KeyspaceSettings settings = NORIKV__V1__KEYSPACE_SETTINGS__INIT;
    settings.name = (char *)"default";
    settings.adopt_data = true;
    submit(keyspace, client, GATEWAY_OP_SET_KEYSPACE, &settings.base);
}

static void step_client(struct keyspace *keyspace, struct keyspace_client *client)
{
    if (client->call != NULL && call_result(client->call) != CALL_PENDING) {
        bool is_lost = call_result(client->call) != CALL_SUCCEEDED &&
                       client->op == GATEWAY_OP_ETCD_RANGE &&
                       call_error(client->call) == NK_CONFLICT;
        if (call_result(client->call) == CALL_SUCCEEDED) {
            struct nk_arena arena;
            nk_arena_init(&arena, 4 * NK_KIB, 0);
            handle_response(keyspace, client, &arena);
            nk_arena_deinit(&arena);
        } else if (client->op == GATEWAY_OP_ETCD_LEASE_GRANT &&
                   call_error(client->call) == NK_BUSY) {
            keyspace->grant_rejected_us = world_of(keyspace)->now_us;
        }
        call_close(&client->call);
        if (is_lost) {
            adopt_lost_keyspace(keyspace, client);
        }
    }
    if (client->call == NULL && swarm_chance(keyspace->swarm, 25)) {
        send_keyspace_request(keyspace, client);
    }
}

/* An outage restarts the TTLs of the leases that had not expired before it. */
static void observe_leader(struct keyspace *keyspace)
{
    uint64_t now_us = world_of(keyspace)->now_us;
    const struct machine *leader = replicas_leader(keyspace->swarm, keyspace->shard);
    if (leader == NULL) {
        keyspace->leaderless_until_us = now_us;
        if (now_us > keyspace->led_us + TRANSFER_US_MAX) {
            keyspace->interrupted_us = now_us;
        }
        return;
    }
    for (size_t i = 0; i < KEYSPACE_CLIENTS; i++) {
        struct keyspace_client *client = &keyspace->clients[i];
        if (keyspace->leaderless_until_us > keyspace->led_us + OUTAGE_US &&
            client->renewed_us + LEASE_LIFETIME_US > keyspace->led_us + SCENARIO_STEP_US) {
            client->renewed_us = nk_max_u64(client->renewed_us, keyspace->leaderless_until_us);
        }
    }
    raft_term term =
        keyspace->swarm->shards[keyspace->shard].replicas[leader->node->number].last.term;
    keyspace->leaderless_until_us = term != keyspace->term ? now_us : keyspace->leaderless_until_us;
    keyspace->term = term;
    keyspace->led_us = now_us;
}

void keyspace_clients_step(struct swarm *swarm)
{
    struct keyspace *keyspace = swarm->keyspace;
    if (!swarm_has(swarm, FEATURE_KEYSPACE)) {
        return;
    }
    if (swarm->disaster.phase != DISASTER_NONE || swarm->shards[keyspace->shard].closed_us != 0 ||
        writers_is_being_restored(swarm, keyspace->shard)) {
        keyspace->unstable_us = world_of(keyspace)->now_us;
    }
    observe_leader(keyspace);
    for (size_t i = 0; i < KEYSPACE_CLIENTS; i++) {
        step_client(keyspace, &keyspace->clients[i]);
    }
    for (size_t i = 0; i < KEYSPACE_WATCHERS; i++) {
        keyspace_watcher_step(&keyspace->watchers[i]);
    }
    for (size_t i = 0; i < KEYSPACE_LOCKERS; i++) {
        locker_step(keyspace, &keyspace->lockers[i]);
    }
}

/* ---- Verification ---- */

static bool has_caught_up(const struct keyspace *keyspace, struct keyspace_moment since)
{
    bool caught_up = keyspace->locked_us > since.time_us;
    for (size_t i = 0; i < KEYSPACE_CLIENTS; i++) {
        caught_up &= keyspace->clients[i].served_us > since.time_us;
    }
    for (size_t i = 0; i < KEYSPACE_WATCHERS; i++) {
        caught_up &= keyspace->watchers[i].revision > since.revision;
    }
    return caught_up;
}

static bool has_expired_lease(struct swarm *swarm)
{
    return swarm->keyspace->expired_count > 0;
}

/* The lockers' leases can fill the lease table of a node with a tiny block cache, so that no client
 * obtains a lease that it could abandon. The lockers then pause until their leases have expired. */
static bool await_expired_lease(struct swarm *swarm)
{
    struct keyspace *keyspace = swarm->keyspace;
    uint64_t start_us = world_of(keyspace)->now_us;
    keyspace->expired_count = 0;
    bool has_expired = swarm_await(swarm, EXPIRATION_MS_MAX, has_expired_lease);
    if (!has_expired && keyspace->grant_rejected_us > start_us) {
        keyspace->lockers_are_idle = true;
        has_expired = swarm_await(swarm, LOCK_TTL_S * 1000 + EXPIRATION_MS_MAX, has_expired_lease);
        keyspace->lockers_are_idle = false;
    }
    return has_expired;
}

static void check_replicas(struct keyspace *keyspace)
{
    machine_set members = swarm_members(keyspace->swarm);
    for (struct machine *machine;
         (machine = machines_pop(&keyspace->swarm->scenario, &members)) != NULL;) {
        char memory[128];
        struct nk_text problem;
        nk_text_init(&problem, memory, sizeof memory);
        const void *role = machine_shardhost(machine);
        if (role != NULL && !shardhost_check_keyspaces(role, keyspace->shard, &problem)) {
            sim_fail(world_of(keyspace), SIM_CHECK_KEYSPACE, "on %s, %s", machine->node->node_id,
                     memory);
        }
    }
}

void keyspace_clients_verify(struct swarm *swarm)
{
    struct keyspace *keyspace = swarm->keyspace;
    struct sim_world *world = world_of(keyspace);
    if (!swarm_has(swarm, FEATURE_KEYSPACE)) {
        return;
    }
    struct keyspace_moment since = keyspace_now(keyspace);
    uint64_t deadline_us = world->now_us + world->options.recovery_ms * NK_US_PER_MS;
    while (!has_caught_up(keyspace, since) && scenario_wait(&swarm->scenario, SCENARIO_STEP_US)) {
        if (world->now_us >= deadline_us) {
            sim_fail(world, SIM_CHECK_AVAILABILITY,
                     "a client, a watch or the lock of the keyspace is stalled");
        }
    }
    if (swarm_chance(swarm, 30) && !await_expired_lease(swarm)) {
        sim_fail(world, SIM_CHECK_LEASE, "an abandoned lease does not expire");
    }
    check_replicas(keyspace);
}

/* ---- Lifecycle ---- */

void keyspace_clients_open(struct swarm *swarm)
{
    struct keyspace *keyspace = nk_alloc_zero(1, sizeof *keyspace);
    keyspace->swarm = swarm;
    keyspace->shard = nk_shard_of_key(nk_bytes_of_string("default"), swarm->total_shards);
    keyspace->started_us = swarm->scenario.world->now_us;
    keyspace->is_replaced = swarm_has(swarm, FEATURE_KEYSPACE) && swarm_chance(swarm, 25);
    nk_map_init(&keyspace->history);
    for (size_t i = 0; i < KEYSPACE_WATCHERS; i++) {
        keyspace->watchers[i].keyspace = keyspace;
    }
    for (size_t i = 0; i < KEYSPACE_LOCKERS; i++) {
        keyspace->lockers[i].next_op = GATEWAY_OP_ETCD_LEASE_GRANT;
    }
    swarm->keyspace = keyspace;
}

void keyspace_clients_stop(struct swarm *swarm)
{
    for (size_t i = 0; i < KEYSPACE_CLIENTS; i++) {
        call_close(&swarm->keyspace->clients[i].call);
    }
    for (size_t i = 0; i < KEYSPACE_WATCHERS; i++) {
        call_close(&swarm->keyspace->watchers[i].call);
    }
    for (size_t i = 0; i < KEYSPACE_LOCKERS; i++) {
        call_close(&swarm->keyspace->lockers[i].call);
    }
}

void keyspace_clients_close(struct swarm *swarm)
{
    size_t position = 0;
    for (struct nk_map_entry *entry;
         (entry = nk_map_next(&swarm->keyspace->history, &position)) != NULL;) {
        nk_free(entry->value);
    }
    nk_map_deinit(&swarm->keyspace->history);
    nk_free(swarm->keyspace->acquisitions);
    nk_free(swarm->keyspace);
}

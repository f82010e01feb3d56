/* Runs two admin processes and a gateway's user cache against an in-memory system shard, with a
 * user list that has pages. A seeded scheduler delays and duplicates requests, loses responses,
 * crashes the processes and rolls the shard back.
 *
 * Every version of the list contains a checksum of its users and records, so a mixture of two
 * versions is detected wherever it occurs. The last tests fill the list to its limits. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/base/prng.h"
#include "common/registry/users.h"
#include "proto/binary.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/admin/state/user_index.h"
#include "services/admin/state/users.h"
#include "services/gateway/auth/user_cache.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(admin_user_pages, .timeout = 120);

constexpr size_t MESSAGES_MAX = 256;
constexpr size_t SLOTS_MAX = 4096;
constexpr size_t NAME_SIZE = 32;

/* The record whose quota is the checksum. */
#define CHECKSUM_RECORD "checksum"

typedef Norikv__Internal__V1__UserList user_list;
typedef Norikv__Internal__V1__KeyspaceRecord keyspace_record;

struct process {
    struct admin admin;
    struct nk_env env;

    /* The write that is in progress, if `ticket` is not 0. */
    uint64_t ticket;
    uint64_t epoch;
    uint64_t checksum;
};

/* A request in flight. It can still take effect after `call` has been cleared. */
struct message {
    struct nk_call *call;
    Norikv__Internal__V1__ShardOp op;
    struct nk_buf request;
};

struct key {
    struct nk_buf value;
    uint64_t version;
};

/* Element 0 is the head, and the others are the slots. */
struct shard {
    struct key keys[1 + SLOTS_MAX];
};

static struct {
    struct fake_env fake;
    struct nk_secret secret;
    struct nk_prng prng;
    struct process processes[2];
    struct gateway_user_cache *cache;
    struct message messages[MESSAGES_MAX];
    size_t message_count;
    struct shard shard;
    struct shard survivor;
    uint64_t last_version;

    /* Tenants are numbered from 0, and no number is reused. */
    uint32_t tenant_count;

    bool has_checksums;

    /* The checksums of all lists that have been stored. */
    struct nk_map stored_checksums;
    size_t pages_written;
    size_t pages_read;
    size_t acknowledged_count;
} fixture;

static bool one_in(uint64_t n)
{
    return nk_prng_below(&fixture.prng, n) == 0;
}

/* ---- Lists ---- */

static uint64_t mix(uint64_t number, uint64_t value)
{
    return nk_xxh64(nk_map_key_u64(&number), value);
}

static const char *name_of(uint32_t number, char storage[static NAME_SIZE])
{
    (void)snprintf(storage, NAME_SIZE, "control-plane-%u", number);
    return storage;
}

static uint64_t checksum_of(const user_list *list)
{
    uint64_t sum = 0;
    for (size_t i = 0; i < list->n_users; i++) {
        const Norikv__V1__User *user = list->users[i];
        if (user->token_sha256.len > 0) {
            sum += mix(nk_get_u32(user->token_sha256.data), user->token_expires_ms);
        }
    }
    for (size_t i = 1; i < list->n_keyspaces; i++) {
        sum += mix(list->keyspaces[i]->id, list->keyspaces[i]->quota_bytes);
    }
    return sum;
}

static void expect_consistent(const user_list *list)
{
    if (list->n_keyspaces > 0 && checksum_of(list) != list->keyspaces[0]->quota_bytes) {
        cr_assert_fail("the list mixes several versions");
    }
}

static void add_record(user_list *list, const char *name, uint64_t id)
{
    keyspace_record record = NORIKV__INTERNAL__V1__KEYSPACE_RECORD__INIT;
    record.name = (char *)name;
    record.id = id;
    message_append(&list->keyspaces, &list->n_keyspaces, message_copy(&record.base));
}

/* Adds records and users. A prefix makes each user as large as one with an issuer. */
static void add_tenants(user_list *list, size_t count)
{
    static uint8_t prefix[1000];
    if (list->n_keyspaces == 0) {
        add_record(list, CHECKSUM_RECORD, 0);
    }
    for (size_t i = 0; i < count; i++) {
        uint32_t number = fixture.tenant_count++;
        char name[NAME_SIZE];
        uint8_t hash[NK_TOKEN_HASH_BYTES] = {0};
        nk_put_u32(hash, number);
        Norikv__V1__KeyspaceAccess access = NORIKV__V1__KEYSPACE_ACCESS__INIT;
        access.name = (char *)name_of(number, name);
        access.id = number;
        access.read = &(ProtobufCBinaryData){sizeof prefix, prefix};
        access.n_read = 1;
        Norikv__V1__User user = NORIKV__V1__USER__INIT;
        user.name = name;
        user.token_sha256 = (ProtobufCBinaryData){sizeof hash, hash};
        user.token_expires_ms = 1;
        user.keyspace = &access;
        message_append(&list->users, &list->n_users, message_copy(&user.base));
        add_record(list, name, number);
    }
}

static void change_randomly(user_list *list)
{
    size_t user = (size_t)nk_prng_below(&fixture.prng, list->n_users);
    size_t record = (size_t)nk_prng_between(&fixture.prng, 1, list->n_keyspaces - 1);
    uint64_t value = nk_prng_next(&fixture.prng);
    switch (nk_prng_below(&fixture.prng, 5)) {
    case 0:
        add_tenants(list, 20);
        break;
    case 1:
        message_remove(&list->users, &list->n_users, user);
        message_remove(&list->keyspaces, &list->n_keyspaces, record);
        break;
    case 2:
        list->users[user]->token_expires_ms = value;
        list->keyspaces[record]->quota_bytes = value;
        break;
    default:
        /* This change does not fit into one transaction. */
        for (size_t i = 0; i < list->n_users; i++) {
            list->users[i]->token_expires_ms = value;
        }
    }
}

/* ---- The system shard ---- */

/* The linker redirects the RPCs to these two functions. */
void __wrap_nk_call_begin(struct nk_calls *calls, struct nk_call *call);
void __wrap_nk_call_cancel(struct nk_call *call);

static void send_message(struct nk_call *call, Norikv__Internal__V1__ShardOp op,
                         struct nk_bytes request)
{
    NK_ASSERT(fixture.message_count < MESSAGES_MAX && request.size <= NK_REQUEST_BYTES_MAX);
    struct message *message = &fixture.messages[fixture.message_count++];
    *message = (struct message){.call = call, .op = op};
    nk_buf_append(&message->request, request);
}

void __wrap_nk_call_begin(struct nk_calls *, struct nk_call *call)
{
    send_message(call, call->op, call->request);
}

void __wrap_nk_call_cancel(struct nk_call *call)
{
    for (size_t i = 0; i < fixture.message_count; i++) {
        if (fixture.messages[i].call == call) {
            fixture.messages[i].call = NULL;
        }
    }
}

static struct key *find_key(ProtobufCBinaryData name)
{
    const struct nk_bytes tag = nk_bytes_of_string("{users}");
    if (nk_bytes_equal(nk_bytes_of_binary(name), nk_bytes_of_string("users"))) {
        return &fixture.shard.keys[0];
    }
    uint64_t slot = SLOTS_MAX;
    NK_ASSERT(nk_bytes_starts_with(nk_bytes_of_binary(name), tag));
    (void)nk_text_parse_u64(nk_bytes_of(name.data + tag.size, name.len - tag.size), &slot);
    NK_ASSERT(slot < SLOTS_MAX);
    return &fixture.shard.keys[1 + slot];
}

static user_list *decode_head(void)
{
    const struct nk_buf *head = &fixture.shard.keys[0].value;
    return norikv__internal__v1__user_list__unpack(NULL, head->size, head->data);
}

/* Checks that the slots hold the pages of the head, without using the code under test. */
static void check_stored_list(void)
{
    user_list *head = decode_head();
    struct nk_buf packed = {0};
    for (size_t i = 0; i < head->n_pages; i++) {
        const struct nk_buf *page = &fixture.shard.keys[1 + head->pages[i]->slot].value;
        if (page->size < 9 || nk_get_u64(page->data + 1) != head->pages[i]->stamp) {
            cr_assert_fail("a page of the head has been overwritten");
        }
        nk_buf_append(&packed, nk_buf_bytes(page));
    }
    nk_buf_append(&packed, nk_buf_bytes(&fixture.shard.keys[0].value));
    user_list *list = norikv__internal__v1__user_list__unpack(NULL, packed.size, packed.data);
    expect_consistent(list);
    uint64_t checksum = checksum_of(list);
    (void)nk_map_put(&fixture.stored_checksums, nk_map_key_u64(&checksum), &fixture);
    message_free(list);
    message_free(head);
    nk_buf_deinit(&packed);
}

/* Applies all puts, or none if a condition fails. */
static bool apply_puts(Norikv__V1__PutRequest *const *puts, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        NK_ASSERT(puts[i]->value.len <= NK_VALUE_BYTES_MAX);
        if (puts[i]->if_match != NULL &&
            puts[i]->if_match->index != find_key(puts[i]->key)->version) {
            return false;
        }
    }
    fixture.last_version++;
    for (size_t i = 0; i < count; i++) {
        struct key *key = find_key(puts[i]->key);
        nk_buf_clear(&key->value);
        nk_buf_append(&key->value, nk_bytes_of_binary(puts[i]->value));
        key->version = fixture.last_version;
        fixture.pages_written += key != &fixture.shard.keys[0];
    }
    if (fixture.has_checksums) {
        check_stored_list();
    }
    return true;
}

static Norikv__V1__GetResponse read_key(ProtobufCBinaryData name, Norikv__V1__Version *version)
{
    const struct key *key = find_key(name);
    Norikv__V1__GetResponse get = NORIKV__V1__GET_RESPONSE__INIT;
    version->index = key->version;
    get.version = version;
    get.value = nk_binary_of(nk_buf_bytes(&key->value));
    return get;
}

static void execute_txn(const Norikv__V1__TxnRequest *txn, bool writes, struct nk_buf *response)
{
    NK_ASSERT(txn->n_ops <= NK_TXN_OPS_MAX);
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    Norikv__V1__TxnResponse outcome = NORIKV__V1__TXN_RESPONSE__INIT;
    Norikv__V1__PutRequest *puts[NK_TXN_OPS_MAX];
    for (size_t i = 0; i < txn->n_ops; i++) {
        if (writes) {
            puts[i] = txn->ops[i]->put;
            continue;
        }
        Norikv__V1__GetResponse get = read_key(txn->ops[i]->get->key, &version);
        Norikv__V1__OpResult result = NORIKV__V1__OP_RESULT__INIT;
        result.result_case = NORIKV__V1__OP_RESULT__RESULT_GET;
        result.get = &get;
        Norikv__V1__TxnResponse part = NORIKV__V1__TXN_RESPONSE__INIT;
        part.results = (Norikv__V1__OpResult *[]){&result};
        part.n_results = 1;
        nk_pack(&part.base, response);
        fixture.pages_read++;
    }
    outcome.succeeded = !writes || apply_puts(puts, txn->n_ops);
    version.index = fixture.last_version;
    outcome.version = writes && outcome.succeeded ? &version : NULL;
    nk_pack(&outcome.base, response);
}

static enum nk_err execute_request(const struct message *message, struct nk_buf *response)
{
    const struct nk_buf *bytes = &message->request;
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    enum nk_err err = NK_OK;
    if (message->op == SHARD_OP(GET)) {
        Norikv__V1__GetRequest *get =
            norikv__v1__get_request__unpack(NULL, bytes->size, bytes->data);
        Norikv__V1__GetResponse found = read_key(get->key, &version);
        nk_pack(&found.base, response);
        message_free(get);
    } else if (message->op == SHARD_OP(PUT)) {
        Norikv__V1__PutRequest *put =
            norikv__v1__put_request__unpack(NULL, bytes->size, bytes->data);
        err = apply_puts(&put, 1) ? NK_OK : NK_CONFLICT;
        Norikv__V1__PutResponse stored = NORIKV__V1__PUT_RESPONSE__INIT;
        version.index = fixture.last_version;
        stored.version = &version;
        nk_pack(&stored.base, response);
        message_free(put);
    } else {
        Norikv__V1__TxnRequest *txn =
            norikv__v1__txn_request__unpack(NULL, bytes->size, bytes->data);
        execute_txn(txn, message->op == SHARD_OP(TXN), response);
        message_free(txn);
    }
    return err;
}

static void deliver_message(size_t index, bool loses_response)
{
    struct message message = fixture.messages[index];
    fixture.messages[index] = fixture.messages[--fixture.message_count];
    struct nk_buf response = {0};
    enum nk_err err = execute_request(&message, &response);
    NK_ASSERT(response.size <= NK_RESPONSE_BYTES_MAX);
    if (message.call != NULL) {
        message.call->done(message.call, loses_response ? NK_UNAVAILABLE : err, "",
                           nk_buf_bytes(&response));
    }
    nk_buf_deinit(&response);
    nk_buf_deinit(&message.request);
}

static void copy_shard(const struct shard *source, struct shard *target)
{
    for (size_t i = 0; i < NK_COUNT_OF(source->keys); i++) {
        nk_buf_clear(&target->keys[i].value);
        nk_buf_append(&target->keys[i].value, nk_buf_bytes(&source->keys[i].value));
        target->keys[i].version = source->keys[i].version;
    }
}

/* Restarts the shard from an earlier state, and prepends an entry to the head as a recovery
 * does. */
static void recover_shard(void)
{
    copy_shard(&fixture.survivor, &fixture.shard);
    Norikv__V1__User anonymous = NORIKV__V1__USER__INIT;
    anonymous.name = (char *)NK_USER_ANONYMOUS;
    user_list denial = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    denial.users = (Norikv__V1__User *[]){&anonymous};
    denial.n_users = 1;
    struct key *head = &fixture.shard.keys[0];
    nk_buf_clear(&head->value);
    nk_pack(&denial.base, &head->value);
    nk_buf_append(&head->value, nk_buf_bytes(&fixture.survivor.keys[0].value));
    head->version = ++fixture.last_version;
}

/* ---- Processes ---- */

static void start_process(struct process *process)
{
    *process = (struct process){.env = fixture.fake.env};
    process->env.random_seed = nk_prng_next(&fixture.prng);
    process->admin = (struct admin){.context = &fixture.fake.context, .env = &process->env};
    process->admin.users = system_record_new(&process->admin, &users_record_type);
    (void)system_record_refresh(process->admin.users);
}

static user_list *list_of(struct process *process)
{
    return users_stored(&process->admin);
}

/* Makes a small change through the index, and saves the list. */
static void change_through_index(struct process *process)
{
    user_list *list = list_of(process);
    struct user_index *index = system_record_index(process->admin.users);
    Norikv__V1__User user = *list->users[nk_prng_below(&fixture.prng, list->n_users)];
    keyspace_record record =
        *list->keyspaces[nk_prng_between(&fixture.prng, 1, list->n_keyspaces - 1)];
    char name[NAME_SIZE];
    uint8_t hash[NK_TOKEN_HASH_BYTES] = {0};
    if (user.token_sha256.len == 0) {
        /* This is the entry that a recovery has added for anonymous. */
        user_index_put_user(index, &user);
    } else if (one_in(3)) {
        user_index_remove_user(index, user.name);
        user_index_remove_record(index, record.name);
    } else {
        if (one_in(2)) {
            nk_put_u32(hash, fixture.tenant_count);
            user.token_sha256.data = hash;
            user.name = record.name = (char *)name_of(fixture.tenant_count++, name);
        }
        user.token_expires_ms = record.quota_bytes = nk_prng_next(&fixture.prng);
        user_index_put_user(index, &user);
        user_index_put_record(index, &record);
    }
    record = *list->keyspaces[0];
    process->checksum = record.quota_bytes = checksum_of(list);
    user_index_put_record(index, &record);
    process->ticket = system_record_save_indexed(process->admin.users);
    process->epoch = system_record_epoch(process->admin.users);
}

static void save_list(struct process *process)
{
    user_list *list = list_of(process);
    process->checksum = list->keyspaces[0]->quota_bytes = checksum_of(list);
    process->ticket = system_record_save(process->admin.users);
    process->epoch = system_record_epoch(process->admin.users);
}

static void tick_process(struct process *process)
{
    struct system_record *record = process->admin.users;
    if (process->ticket != 0 && system_record_is_complete(record, process->ticket)) {
        bool is_acknowledged = process->epoch == system_record_epoch(record);
        if (is_acknowledged &&
            nk_map_get(&fixture.stored_checksums, nk_map_key_u64(&process->checksum)) == NULL) {
            cr_assert_fail("a write was acknowledged, but not stored");
        }
        fixture.acknowledged_count += is_acknowledged;
        process->ticket = 0;
    }
    if (fixture.has_checksums && list_of(process) != NULL) {
        expect_consistent(list_of(process));
    }
    (void)system_record_tick(record);
}

/* Checks that the gateway's table is one version of the list, and returns its checksum. */
static uint64_t check_gateway(void)
{
    struct gateway_user_table *table = gateway_user_cache_table(fixture.cache);
    uint64_t sum = 0;
    struct gateway_keyspace keyspace;
    for (uint32_t number = 0; number < fixture.tenant_count; number++) {
        struct gateway_caller caller = {.token = "t", .credential.kind = GATEWAY_CREDENTIAL_HASHED};
        nk_put_u32(caller.credential.hash, number);
        struct gateway_user_ref ref = gateway_user_table_find(table, &caller);
        sum += ref.user != NULL ? mix(number, ref.user->expires_ms) : 0;
        gateway_user_ref_release(&ref);
        char name[NAME_SIZE];
        if (gateway_user_table_find_keyspace(table, name_of(number, name), &keyspace)) {
            sum += mix(keyspace.id, keyspace.quota_bytes);
        }
    }
    bool is_loaded = gateway_user_table_find_keyspace(table, CHECKSUM_RECORD, &keyspace);
    if (sum != (is_loaded ? keyspace.quota_bytes : 0)) {
        cr_assert_fail("the gateway's table mixes several versions");
    }
    return sum;
}

/* Runs a process without faults until its tickets are complete. */
static void settle_process(struct process *process)
{
    struct system_record *record = process->admin.users;
    while (!system_record_is_complete(record, system_record_last_ticket(record))) {
        fixture.fake.now_us += NK_US_PER_SEC;
        tick_process(process);
        while (fixture.message_count > 0) {
            deliver_message(0, false);
        }
    }
    tick_process(process);
}

static void poll_gateway(void)
{
    fixture.fake.now_us += NK_US_PER_SEC;
    (void)gateway_user_cache_tick(fixture.cache, fixture.fake.now_us);
    while (fixture.message_count > 0) {
        deliver_message(0, false);
    }
}

/* Stores a list with `tenant_count` tenants through the first process, which is returned. */
static struct process *open_fixture(uint64_t seed, size_t tenant_count, bool has_records)
{
    memset(&fixture, 0, sizeof fixture);
    fake_env_open(&fixture.fake);
    fixture.fake.context.secret = &fixture.secret;
    nk_prng_init(&fixture.prng, seed);
    fixture.has_checksums = true;
    nk_map_init(&fixture.stored_checksums);
    fixture.cache = gateway_user_cache_new(&fixture.fake.context, NULL);
    start_process(&fixture.processes[0]);
    start_process(&fixture.processes[1]);
    struct process *process = &fixture.processes[0];
    settle_process(process);
    list_of(process)->has_records = has_records;
    add_tenants(list_of(process), tenant_count);
    save_list(process);
    settle_process(process);
    return process;
}

static void close_fixture(void)
{
    system_record_free(&fixture.processes[0].admin.users);
    system_record_free(&fixture.processes[1].admin.users);
    gateway_user_cache_free(&fixture.cache);
    for (size_t i = 0; i < NK_COUNT_OF(fixture.shard.keys); i++) {
        nk_buf_deinit(&fixture.shard.keys[i].value);
        nk_buf_deinit(&fixture.survivor.keys[i].value);
    }
    nk_map_deinit(&fixture.stored_checksums);
    fake_env_close(&fixture.fake);
}

/* ---- Tests ---- */

static void run_faulty_step(void)
{
    fixture.fake.now_us += NK_US_PER_SEC;
    struct process *process = &fixture.processes[one_in(2)];
    if (one_in(60)) {
        system_record_free(&process->admin.users);
        start_process(process);
    } else if (one_in(60)) {
        copy_shard(&fixture.shard, &fixture.survivor);
    } else if (one_in(60)) {
        recover_shard();
    } else if (list_of(process) != NULL && one_in(4)) {
        /* This change may overlap with a write. */
        change_through_index(process);
    } else if (list_of(process) != NULL && process->ticket == 0 && one_in(2)) {
        change_randomly(list_of(process));
        save_list(process);
    } else if (one_in(4)) {
        (void)system_record_refresh(process->admin.users);
    }
    tick_process(process);
    if (one_in(4)) {
        (void)gateway_user_cache_tick(fixture.cache, fixture.fake.now_us);
    }
    if (fixture.message_count > 0) {
        size_t index = (size_t)nk_prng_below(&fixture.prng, fixture.message_count);
        const struct message *message = &fixture.messages[index];
        if (one_in(10)) {
            send_message(NULL, message->op, nk_buf_bytes(&message->request));
        }
        deliver_message(index, one_in(8));
    }
    (void)check_gateway();
}

Test(admin_user_pages, every_change_is_atomic_despite_faults_and_a_concurrent_admin)
{
    size_t acknowledged_count = 0;
    for (uint64_t seed = 1; seed <= 12; seed++) {
        struct process *process = open_fixture(seed, 600, true);
        copy_shard(&fixture.shard, &fixture.survivor);
        for (size_t step = 0; step < 300; step++) {
            run_faulty_step();
        }
        acknowledged_count += fixture.acknowledged_count;
        settle_process(&fixture.processes[1]);
        settle_process(process);
        (void)system_record_refresh(process->admin.users);
        settle_process(process);
        poll_gateway();
        poll_gateway();
        cr_assert_eq(check_gateway(), checksum_of(list_of(process)), "seed %d", (int)seed);
        close_fixture();
    }
    cr_expect_gt(acknowledged_count, 50);
}

Test(admin_user_pages, a_write_of_several_steps_succeeds_although_each_response_is_lost)
{
    struct process *process = open_fixture(1, 1, true);
    add_tenants(list_of(process), 2000);
    save_list(process);
    size_t lost_count = 0;
    while (process->ticket != 0) {
        fixture.fake.now_us += 10 * NK_US_PER_SEC;
        tick_process(process);
        if (fixture.message_count > 0) {
            uint64_t version = fixture.last_version;
            struct nk_buf ignored = {0};

            /* The RPC client repeats the request, which then fails its condition. */
            (void)execute_request(&fixture.messages[0], &ignored);
            nk_buf_deinit(&ignored);
            lost_count += fixture.last_version != version;
            deliver_message(0, false);
        }
    }
    cr_expect_gt(lost_count, 2);
    cr_expect_eq(fixture.acknowledged_count, 2);
    close_fixture();
}

Test(admin_user_pages, a_reader_whose_pages_are_overwritten_reads_the_head_again)
{
    struct process *writer = open_fixture(1, 100, true);
    struct process *reader = &fixture.processes[1];
    tick_process(reader);
    deliver_message(0, false);
    tick_process(reader);
    (void)gateway_user_cache_tick(fixture.cache, fixture.fake.now_us);
    deliver_message(1, false);
    cr_assert_eq(fixture.message_count, 2, "both readers are fetching pages");
    struct message delayed[] = {fixture.messages[0], fixture.messages[1]};
    fixture.message_count = 0;

    for (uint64_t round = 2; round < 40; round++) {
        for (size_t i = 0; i < list_of(writer)->n_users; i++) {
            list_of(writer)->users[i]->token_expires_ms = round;
        }
        save_list(writer);
        settle_process(writer);
    }
    memcpy(fixture.messages, delayed, sizeof delayed);
    for (fixture.message_count = 2; fixture.message_count > 0;) {
        deliver_message(0, false);
    }
    cr_expect_null(list_of(reader));
    cr_expect_eq(gateway_user_cache_fresh_until_us(fixture.cache), 0);

    settle_process(reader);
    poll_gateway();
    cr_expect_eq(checksum_of(list_of(reader)), writer->checksum);
    cr_expect_eq(check_gateway(), writer->checksum);
    close_fixture();
}

Test(admin_user_pages, a_change_transfers_only_a_few_pages)
{
    struct process *process = open_fixture(1, 4000, true);
    poll_gateway();
    poll_gateway();
    cr_assert_gt(fixture.pages_read, 200);
    fixture.pages_written = fixture.pages_read = 0;
    const size_t change_count = 40;
    for (size_t i = 0; i < change_count; i++) {
        add_tenants(list_of(process), 1);
        save_list(process);
        settle_process(process);
        poll_gateway();
    }
    cr_expect_eq(check_gateway(), process->checksum);

    /* Each change rewrites the page of the checksum. */
    cr_expect_leq(fixture.pages_written, change_count + 10);
    for (size_t i = 0; i < change_count; i++) {
        message_remove(&list_of(process)->users, &list_of(process)->n_users, i * 97);
        save_list(process);
        settle_process(process);
        poll_gateway();
    }
    cr_expect_eq(check_gateway(), process->checksum);
    cr_expect_leq(fixture.pages_written, 4 * change_count);
    cr_expect_eq(fixture.pages_read, fixture.pages_written);
    close_fixture();
}

Test(admin_user_pages, changes_through_the_index_are_stored_in_few_pages)
{
    struct process *process = open_fixture(1, 600, true);
    copy_shard(&fixture.shard, &fixture.survivor);
    recover_shard();
    (void)system_record_refresh(process->admin.users);
    settle_process(process);
    fixture.pages_written = 0;
    const size_t change_count = 200;
    for (size_t i = 0; i < change_count; i++) {
        change_through_index(process);
        settle_process(process);
    }
    poll_gateway();
    poll_gateway();
    cr_expect_eq(check_gateway(), process->checksum);
    cr_expect_leq(fixture.pages_written, 3 * change_count);

    /* The totals that the index maintains equal those of the list. */
    const Norikv__V1__User *user = list_of(process)->users[0];
    struct user_totals totals =
        user_index_totals_with(system_record_index(process->admin.users), user);
    struct user_totals expected = user_totals_of(list_of(process), NULL);
    cr_expect(totals.count == expected.count && totals.bytes == expected.bytes);
    close_fixture();
}

Test(admin_user_pages, a_change_of_one_user_does_not_encode_the_users_of_other_pages)
{
    struct process *process = open_fixture(1, 2000, true);
    fixture.has_checksums = false;

    /* These modifications are not reported, so they reach the shard only if the write encodes the
     * users again. */
    for (size_t i = 0; i < 1000; i++) {
        list_of(process)->users[i]->token_expires_ms++;
    }
    fixture.pages_written = 0;
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_buf response = {0};
    Norikv__V1__User removed = NORIKV__V1__USER__INIT;
    removed.name = (char *)"control-plane-1500";
    cr_expect_eq(users_remove(&process->admin, &removed, &response, &reason), NK_OK);
    settle_process(process);
    cr_expect(fixture.pages_written >= 1 && fixture.pages_written <= 2, "%zu",
              fixture.pages_written);
    nk_buf_deinit(&response);
    close_fixture();
}

Test(admin_user_pages, only_a_removal_makes_the_gateway_authorize_its_streams_again)
{
    struct process *process = open_fixture(1, 100, true);
    user_list *list = list_of(process);

    /* A change of the checksum would not be an addition. */
    fixture.has_checksums = false;
    poll_gateway();
    poll_gateway();
    uint64_t generation = gateway_user_cache_generation(fixture.cache);
    fixture.pages_read = 0;
    for (size_t i = 0; i < 100; i++) {
        add_tenants(list, 1);
        (void)system_record_save(process->admin.users);
        settle_process(process);
        poll_gateway();
    }
    cr_expect_gt(fixture.pages_read, 0);
    cr_expect_eq(gateway_user_cache_generation(fixture.cache), generation);
    message_remove(&list->users, &list->n_users, 0);
    (void)system_record_save(process->admin.users);
    settle_process(process);
    poll_gateway();
    cr_expect_gt(gateway_user_cache_generation(fixture.cache), generation);
    close_fixture();
}

Test(admin_user_pages, a_list_without_records_is_stored_as_one_value)
{
    struct process *process = open_fixture(1, 200, false);
    struct nk_buf packed = {0};
    nk_pack(&list_of(process)->base, &packed);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&packed), nk_buf_bytes(&fixture.shard.keys[0].value)));
    cr_expect_eq(fixture.pages_written, 0);
    nk_buf_deinit(&packed);
    close_fixture();
}

Test(admin_user_pages, the_head_restricts_anonymous_as_the_whole_list_does)
{
    struct process *process = open_fixture(1, 200, true);
    user_list *list = list_of(process);
    list->users[0]->certificate = true;
    Norikv__V1__User anonymous = NORIKV__V1__USER__INIT;
    anonymous.name = (char *)NK_USER_ANONYMOUS;
    anonymous.keyspace = list->users[0]->keyspace;
    message_append(&list->users, &list->n_users, message_copy(&anonymous.base));
    save_list(process);
    settle_process(process);
    user_list *head = decode_head();
    cr_assert_gt(head->n_pages, 0);
    cr_expect(head->has_had_tenants && head->has_had_certificates);
    cr_expect_str_eq(head->users[0]->name, NK_USER_ANONYMOUS);
    cr_expect_null(head->users[0]->keyspace, "a user in a page has that keyspace");
    message_free(head);
    close_fixture();
}

/* ---- Limits and restores ---- */

/* The users of a backup. */
struct backup {
    Norikv__V1__User **users;
    size_t count;
};

/* Adds a user with a token, or, if `issuer_bytes` is not 0, with the common name "apiserver" and a
 * stored issuer. `credential` determines the token or the fingerprint. */
static Norikv__V1__User *add_to_backup(struct backup *backup, uint32_t number, uint32_t credential,
                                       size_t prefix_bytes, size_t issuer_bytes)
{
    static uint8_t zeros[4 * NK_KIB];
    char name[NAME_SIZE];
    uint8_t hash[NK_TOKEN_HASH_BYTES] = {0};
    nk_put_u32(hash, credential);
    Norikv__V1__KeyspaceAccess access = NORIKV__V1__KEYSPACE_ACCESS__INIT;
    access.name = (char *)"control-plane-0";
    access.read = &(ProtobufCBinaryData){prefix_bytes, zeros};
    access.n_read = 1;
    Norikv__V1__Issuer issuer = NORIKV__V1__ISSUER__INIT;
    issuer.certificate = (ProtobufCBinaryData){issuer_bytes, zeros};
    issuer.fingerprint = (ProtobufCBinaryData){sizeof hash, hash};
    issuer.stored = true;
    Norikv__V1__User user = NORIKV__V1__USER__INIT;
    user.name = (char *)name_of(number, name);
    user.keyspace = &access;
    user.certificate = issuer_bytes > 0;
    user.common_name = (char *)(user.certificate ? "apiserver" : "");
    user.issuers = (Norikv__V1__Issuer *[]){&issuer};
    user.n_issuers = user.certificate ? 1 : 0;
    user.token_sha256 = (ProtobufCBinaryData){user.certificate ? 0 : sizeof hash, hash};
    message_append(&backup->users, &backup->count, message_copy(&user.base));
    return backup->users[backup->count - 1];
}

/* Restores and frees a backup. Returns the number of users other than anonymous. */
static size_t restore_backup(struct process *process, struct backup *backup)
{
    users_restore(&process->admin, backup->users, backup->count);
    while (backup->count > 0) {
        message_remove(&backup->users, &backup->count, backup->count - 1);
    }
    nk_free(backup->users);
    return list_of(process)->n_users - 1;
}

Test(admin_user_pages, a_full_list_can_be_stored_and_listed_but_not_extended)
{
    static const struct {
        bool has_records;
        size_t prefix_bytes;
        size_t issuer_bytes;
        size_t least_count;
        const char *limit;
    } cases[] = {
        {false, 0, 0, 1020, "1024 users"},
        {true, 250, 2400, NK_USERS_MAX, "10000 users"},
        {true, 300, 0, 9500, "3.5 MiB"},
        {true, 0, 4096, 6144, "24 MiB"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct process *process = open_fixture(1, 1, cases[i].has_records);
        process->admin.config = &fixture.fake.config;
        list_of(process)->keyspaces[1]->quota_bytes = UINT64_MAX - 1;
        fixture.has_checksums = false;
        struct backup backup = {0};
        for (uint32_t number = 1; number <= NK_USERS_MAX; number++) {
            (void)add_to_backup(&backup, number, number, cases[i].prefix_bytes,
                                cases[i].issuer_bytes);
        }
        Norikv__V1__User *last = message_copy(&backup.users[backup.count - 1]->base);
        size_t count = restore_backup(process, &backup);
        cr_expect(count >= cases[i].least_count && count <= NK_USERS_MAX, "%zu: %zu", i, count);
        char memory[256];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        struct user_totals totals = user_totals_of(list_of(process), NULL);
        cr_expect_eq(user_totals_check(totals, list_of(process), &reason), NK_OK);
        user_totals_add_user(&totals, last);
        cr_expect_eq(user_totals_check(totals, list_of(process), &reason), NK_CONFLICT);
        cr_expect_not_null(strstr(memory, cases[i].limit), "%zu: %s", i, memory);
        message_free(last);

        struct nk_buf response = {0};
        users_list(&process->admin, &response);
        cr_expect_leq(response.size, NK_RESPONSE_BYTES_MAX);
        nk_buf_deinit(&response);
        (void)system_record_save(process->admin.users);
        settle_process(process);
        settle_process(&fixture.processes[1]);
        cr_expect_eq(list_of(&fixture.processes[1])->n_users, count + 1);
        close_fixture();
    }
}

Test(admin_user_pages, a_restore_skips_users_that_conflict_with_others)
{
    /* The existing user is number 0, and has the token 0. */
    struct process *process = open_fixture(1, 1, true);
    struct backup backup = {0};
    (void)add_to_backup(&backup, 0, 9, 0, 0);
    (void)add_to_backup(&backup, 1, 0, 0, 0);
    (void)add_to_backup(&backup, 2, 2, 0, 0);
    (void)add_to_backup(&backup, 3, 2, 0, 0);
    (void)add_to_backup(&backup, 4, 2, 0, 100);
    (void)add_to_backup(&backup, 5, 2, 0, 100);
    (void)add_to_backup(&backup, 6, 3, 0, 100);
    add_to_backup(&backup, 7, 7, 0, 0)->keyspace->id = 1;
    Norikv__V1__User *unbound = add_to_backup(&backup, 8, 8, 0, 100);
    message_set_text(&unbound->name, "apiserver");
    message_set_text(&unbound->common_name, "");
    message_remove(&unbound->issuers, &unbound->n_issuers, 0);
    cr_assert_eq(restore_backup(process, &backup), 4);
    static const uint32_t expected[] = {0, 2, 4, 6};
    size_t found = 0;
    for (size_t i = 0; i < list_of(process)->n_users; i++) {
        char name[NAME_SIZE];
        const char *actual = list_of(process)->users[i]->name;
        if (strcmp(actual, NK_USER_ANONYMOUS) != 0) {
            cr_expect_str_eq(actual, name_of(expected[found++], name));
        }
    }
    close_fixture();
}

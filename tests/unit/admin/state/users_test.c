/* Runs two admin processes that both consider themselves active against an in-memory system shard.
 * A seeded scheduler delays requests, loses responses and crashes the processes. The last test
 * checks that a resumed restore finds the users. */

#include <criterion/criterion.h>

#include "common/base/prng.h"
#include "common/registry/users.h"
#include "common/secret/secret.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/admin/backup/job_types.h"
#include "services/admin/state/users.h"
#include "tests/unit/fake_env/fake_env.h"

TestSuite(admin_users, .timeout = 120);

#define USER_COUNT   8
#define MESSAGES_MAX 64

struct process {
    struct admin admin;
    struct nk_env env;

    /* The removal that is in progress, if `record` is not NULL. */
    struct system_record *record;
    size_t user;
    uint64_t ticket;
    uint64_t epoch;
};

/* A request in flight. It can still take effect after its sender has crashed. */
struct message {
    struct nk_call *call;
    bool is_put;
    struct nk_buf request;
};

static struct {
    struct fake_env fake;
    struct nk_secret secret;
    struct nk_prng prng;
    struct process processes[2];
    struct message messages[MESSAGES_MAX];
    size_t message_count;

    /* Index 0 is the admin state, and index 1 is the users key. */
    struct nk_buf values[2];
    uint64_t versions[2];
    uint64_t last_version;
    bool removal_started[USER_COUNT];
    bool removal_acknowledged[USER_COUNT];
} fixture;

/* The linker redirects the RPCs that read and write the system records to these two functions. */
void __wrap_nk_call_begin(struct nk_calls *calls, struct nk_call *call);
void __wrap_nk_call_cancel(struct nk_call *call);

void __wrap_nk_call_begin(struct nk_calls *, struct nk_call *call)
{
    cr_assert_lt(fixture.message_count, MESSAGES_MAX);
    struct message *message = &fixture.messages[fixture.message_count++];
    *message = (struct message){.call = call, .is_put = call->op == SHARD_OP(PUT)};
    nk_buf_append(&message->request, call->request);
}

void __wrap_nk_call_cancel(struct nk_call *call)
{
    for (size_t i = 0; i < fixture.message_count; i++) {
        if (fixture.messages[i].call == call) {
            fixture.messages[i].call = NULL;
        }
    }
}

static bool one_in(uint64_t n)
{
    return nk_prng_between(&fixture.prng, 1, n) == 1;
}

static enum nk_err execute_request(const struct message *message, struct nk_buf *response)
{
    /* A GetRequest without a consistency level also decodes as a PutRequest. */
    Norikv__V1__PutRequest *request =
        norikv__v1__put_request__unpack(NULL, message->request.size, message->request.data);
    size_t key = request->key.data[0] == 'u';
    bool conflict = message->is_put && request->if_match->index != fixture.versions[key];
    if (message->is_put && !conflict) {
        nk_buf_clear(&fixture.values[key]);
        nk_buf_append(&fixture.values[key], nk_bytes_of(request->value.data, request->value.len));
        fixture.versions[key] = ++fixture.last_version;
    }
    message_free(request);
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.index = fixture.versions[key];
    Norikv__V1__PutResponse put = NORIKV__V1__PUT_RESPONSE__INIT;
    put.version = &version;
    Norikv__V1__GetResponse get = NORIKV__V1__GET_RESPONSE__INIT;
    get.version = &version;
    get.value = (ProtobufCBinaryData){fixture.values[key].size, fixture.values[key].data};
    nk_pack(message->is_put ? &put.base : &get.base, response);
    return conflict ? NK_CONFLICT : NK_OK;
}

static void deliver_random_message(bool with_faults)
{
    size_t index = (size_t)nk_prng_between(&fixture.prng, 0, fixture.message_count - 1);
    struct message message = fixture.messages[index];
    fixture.messages[index] = fixture.messages[--fixture.message_count];
    struct nk_buf response = {0};
    enum nk_err err = execute_request(&message, &response);
    if (message.call != NULL) {
        message.call->done(message.call, with_faults && one_in(8) ? NK_UNAVAILABLE : err, "",
                           nk_buf_bytes(&response));
    }
    nk_buf_deinit(&response);
    nk_buf_deinit(&message.request);
}

static void start_process(struct process *process)
{
    *process = (struct process){.env = fixture.fake.env};
    process->env.random_seed = nk_prng_between(&fixture.prng, 1, UINT64_MAX - 1);
    process->admin = (struct admin){.context = &fixture.fake.context, .env = &process->env};
    process->admin.state = system_record_new(&process->admin, &admin_state_type);
    process->admin.users = system_record_new(&process->admin, &users_record_type);
    (void)system_record_refresh(process->admin.state);
}

static void crash_process(struct process *process)
{
    system_record_free(&process->admin.users);
    system_record_free(&process->admin.state);
}

static void advance_removal(struct process *process, bool may_start)
{
    struct system_record *record = process->admin.users;
    if (process->record != NULL && system_record_is_complete(process->record, process->ticket)) {
        fixture.removal_acknowledged[process->user] |=
            process->epoch == system_record_epoch(process->record);
        process->record = NULL;
    } else if (process->record == NULL && may_start) {
        if (system_record_value(record) == NULL) {
            (void)system_record_refresh(record);
            return;
        }
        process->user = (size_t)nk_prng_between(&fixture.prng, 1, USER_COUNT - 1);
        char name[] = {(char)('0' + process->user), '\0'};
        Norikv__V1__User user = NORIKV__V1__USER__INIT;
        user.name = name;
        char memory[128];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        struct nk_buf response = {0};
        if (users_remove(&process->admin, &user, &response, &reason) == NK_OK) {
            fixture.removal_started[process->user] = true;
            process->record = record;
            process->ticket = system_record_last_ticket(record);
            process->epoch = system_record_epoch(record);
        }
        nk_buf_deinit(&response);
    }
}

static void expect_access_control(Norikv__V1__User *const *users, size_t count)
{
    bool present[USER_COUNT] = {false};
    bool anonymous_is_denied = false;
    for (size_t i = 0; i < count; i++) {
        if (strcmp(users[i]->name, "anonymous") == 0) {
            anonymous_is_denied = !users[i]->admin;
        } else {
            present[users[i]->name[0] - '0'] = true;
        }
    }
    bool valid = anonymous_is_denied;
    for (size_t i = 0; i < USER_COUNT; i++) {
        valid &= present[i] ? !fixture.removal_acknowledged[i] : fixture.removal_started[i];
    }
    if (!valid) {
        cr_assert_fail("a user was lost or reappeared, or anonymous access was enabled");
    }
}

static void check_stored_users(void)
{
    Norikv__Internal__V1__UserList *list = norikv__internal__v1__user_list__unpack(
        NULL, fixture.values[1].size, fixture.values[1].data);
    expect_access_control(list->users, list->n_users);
    message_free(list);
}

static void store_users(void)
{
    Norikv__Internal__V1__UserList empty = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    Norikv__Internal__V1__UserList *list = message_copy(&empty.base);
    for (size_t i = 0; i <= USER_COUNT; i++) {
        char name[] = {(char)('0' + i), '\0'};
        Norikv__V1__User user = NORIKV__V1__USER__INIT;
        user.name = i < USER_COUNT ? name : (char *)"anonymous";
        message_append(&list->users, &list->n_users, message_copy(&user.base));
    }
    nk_pack(&list->base, &fixture.values[1]);
    fixture.versions[1] = ++fixture.last_version;
    message_free(list);
}

static void run_scenario(uint64_t seed)
{
    memset(&fixture, 0, sizeof fixture);
    fake_env_open(&fixture.fake);
    fixture.fake.context.secret = &fixture.secret;
    nk_prng_init(&fixture.prng, seed);
    store_users();
    start_process(&fixture.processes[0]);
    start_process(&fixture.processes[1]);
    for (size_t step = 0; step < 300; step++) {
        bool with_faults = step < 150;
        struct process *process = &fixture.processes[with_faults && one_in(2)];
        if (with_faults && one_in(30)) {
            crash_process(process);
            start_process(process);
        }
        fixture.fake.now_us += NK_US_PER_SEC;
        if (with_faults && one_in(3)) {
            (void)system_record_refresh(process->admin.users);
        }
        advance_removal(process, with_faults && one_in(3));
        (void)system_record_tick(process->admin.users);
        (void)system_record_tick(process->admin.state);
        if (fixture.message_count > 0 && (!with_faults || !one_in(4))) {
            deliver_random_message(with_faults);
        }
        check_stored_users();
    }
    crash_process(&fixture.processes[0]);
    crash_process(&fixture.processes[1]);
    while (fixture.message_count > 0) {
        deliver_random_message(false);
    }
    nk_buf_deinit(&fixture.values[0]);
    nk_buf_deinit(&fixture.values[1]);
    fake_env_close(&fixture.fake);
}

Test(admin_users, removals_survive_crashes_and_a_concurrent_admin)
{
    for (uint64_t seed = 1; seed <= 1000; seed++) {
        run_scenario(seed);
    }
}

/* Completes the only call with an error, and returns the time until the record sends the next. */
static uint64_t fail_call_and_wait_ms(struct system_record *record)
{
    cr_assert_eq(fixture.message_count, 1);
    struct message message = fixture.messages[--fixture.message_count];
    message.call->done(message.call, NK_UNAVAILABLE, "", (struct nk_bytes){0});
    nk_buf_deinit(&message.request);
    uint64_t waited_ms = 0;
    for (; system_record_tick(record) != UINT64_MAX; waited_ms += 100) {
        fake_env_advance(&fixture.fake, 100);
    }
    return waited_ms;
}

Test(admin_users, failed_reads_are_retried_with_backoff)
{
    memset(&fixture, 0, sizeof fixture);
    fake_env_open(&fixture.fake);
    nk_prng_init(&fixture.prng, 1);
    start_process(&fixture.processes[0]);
    struct system_record *record = fixture.processes[0].admin.state;

    /* The second pass checks that a success resets the delay. */
    for (size_t pass = 0; pass < 2; pass++) {
        static const uint64_t delays_ms[] = {200, 400, 800, 1600, 2000, 2000};
        (void)system_record_refresh(record);
        (void)system_record_tick(record);
        for (size_t i = 0; i < NK_COUNT_OF(delays_ms); i++) {
            cr_expect_eq(fail_call_and_wait_ms(record), delays_ms[i]);
        }
        deliver_random_message(false);
    }
    crash_process(&fixture.processes[0]);
    fake_env_close(&fixture.fake);
}

/* ---- Token lifetimes and rotation ---- */

static struct admin *load_users(void)
{
    memset(&fixture, 0, sizeof fixture);
    fake_env_open(&fixture.fake);
    nk_prng_init(&fixture.prng, 1);
    start_process(&fixture.processes[0]);
    struct admin *admin = &fixture.processes[0].admin;
    admin->config = &fixture.fake.config;
    (void)system_record_refresh(admin->users);
    (void)system_record_tick(admin->users);
    deliver_random_message(false);
    return admin;
}

static void unload_users(void)
{
    crash_process(&fixture.processes[0]);
    while (fixture.message_count > 0) {
        deliver_random_message(false);
    }
    fake_env_close(&fixture.fake);
}

/* The cluster has version 0.12.0, in which a certificate user has no issuers. */
const struct nk_cluster *__wrap_nk_gossip_client_cluster(const struct nk_gossip_client *client);
uint32_t __wrap_nk_cluster_version(const struct nk_cluster *cluster);

const struct nk_cluster *__wrap_nk_gossip_client_cluster(const struct nk_gossip_client *)
{
    return NULL;
}

uint32_t __wrap_nk_cluster_version(const struct nk_cluster *)
{
    return 0x000c00;
}

/* Calls a method with a token hash that starts with the byte `token`, or with a certificate if
 * `token` is 0. Checks that the response contains no hashes. */
static enum nk_err set_credential(users_method *method, const char *name, uint8_t token,
                                  uint64_t lifetime_ms, uint64_t overlap_ms)
{
    uint8_t hash[NK_TOKEN_HASH_BYTES] = {token};
    Norikv__V1__User request = NORIKV__V1__USER__INIT;
    request.name = (char *)name;
    request.certificate = token == 0;
    request.replace_certificate = token != 0;
    request.token_sha256 = (ProtobufCBinaryData){token != 0 ? sizeof hash : 0, hash};
    request.token_lifetime_ms = lifetime_ms;
    request.overlap_ms = overlap_ms;
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_buf response = {0};
    enum nk_err err = method(&fixture.processes[0].admin, &request, &response, &reason);
    Norikv__V1__User *user = norikv__v1__user__unpack(NULL, response.size, response.data);
    cr_expect_eq(user->token_sha256.len, 0);
    for (size_t i = 0; i < user->n_previous_tokens; i++) {
        cr_expect_eq(user->previous_tokens[i]->token_sha256.len, 0);
    }
    message_free(user);
    nk_buf_deinit(&response);
    return err;
}

Test(admin_users, repeated_calls_and_overlaps_do_not_extend_a_token)
{
    Norikv__Internal__V1__UserList *list = users_stored(load_users());
    uint64_t start_ms = fixture.fake.wall_ms;
    for (size_t attempt = 0; attempt < 2; attempt++) {
        cr_assert_eq(set_credential(users_add, "a", 1, 1000, 0), NK_OK);
        cr_expect_eq(list->users[0]->token_expires_ms, start_ms + 1000);
        fake_env_advance(&fixture.fake, 100);
    }
    for (size_t attempt = 0; attempt < 2; attempt++) {
        cr_assert_eq(set_credential(users_rotate, "a", 2, 0, 5000), NK_OK);
        cr_expect_eq(list->users[0]->token_expires_ms, start_ms + 1200);
        cr_assert_eq(list->users[0]->n_previous_tokens, 1);
        cr_expect_eq(list->users[0]->previous_tokens[0]->expires_ms, start_ms + 1000);
        fake_env_advance(&fixture.fake, 100);
    }
    cr_assert_eq(set_credential(users_set, "a", 0, 0, 0), NK_OK);
    cr_expect_eq(list->users[0]->token_expires_ms, start_ms + 1200);

    /* A shorter overlap applies to all earlier tokens. */
    cr_assert_eq(set_credential(users_rotate, "a", 3, UINT64_MAX, 50), NK_OK);
    cr_expect_eq(list->users[0]->token_expires_ms, 0);
    cr_assert_eq(list->users[0]->n_previous_tokens, 2);
    for (size_t i = 0; i < 2; i++) {
        cr_expect_eq(list->users[0]->previous_tokens[i]->expires_ms, start_ms + 450);
    }
    unload_users();
}

Test(admin_users, previous_tokens_are_unique_and_limited)
{
    Norikv__Internal__V1__UserList *list = users_stored(load_users());
    cr_assert_eq(set_credential(users_add, "a", 1, 1000, 0), NK_OK);
    for (uint8_t token = 2; token <= 9; token++) {
        cr_assert_eq(set_credential(users_rotate, "a", token, 0, 500), NK_OK);
    }
    cr_expect_eq(set_credential(users_rotate, "a", 10, 0, 500), NK_CONFLICT);
    cr_expect_eq(set_credential(users_add, "b", 1, 0, 0), NK_EXISTS);
    fake_env_advance(&fixture.fake, 500);
    cr_assert_eq(set_credential(users_rotate, "a", 0, 0, 100), NK_OK);
    cr_expect_eq(list->users[0]->n_previous_tokens, 1);
    cr_expect_eq(list->users[0]->token_expires_ms, 0);
    cr_expect_eq(set_credential(users_rotate, "a", 0, 1000, 0), NK_INVALID);
    cr_expect_eq(set_credential(users_rotate, "a", 11, 0, 100), NK_CONFLICT);
    cr_assert_eq(set_credential(users_rotate, "a", 11, 0, 0), NK_OK);
    cr_expect_eq(list->users[0]->n_previous_tokens, 0);
    unload_users();
}

/* ---- Restores ---- */

#define RESTORE_STAGE_OPEN 4

static bool is_opening_shard(void)
{
    return fixture.message_count > 0 && fixture.messages[0].call->op == SHARD_OP(RESTORE);
}

/* Resumes a restore in its last stage, with `user_count` stored users. Returns whether it waited
 * for the gateways before opening a shard. */
static bool restore_waits(size_t user_count)
{
    memset(&fixture, 0, sizeof fixture);
    fake_env_open(&fixture.fake);
    nk_prng_init(&fixture.prng, 1);
    Norikv__V1__User user = NORIKV__V1__USER__INIT;
    user.name = (char *)NK_USER_ANONYMOUS;
    Norikv__V1__User *users[] = {&user};
    Norikv__V1__Operation operation = NORIKV__V1__OPERATION__INIT;
    operation.id = 1;
    Norikv__V1__RestoreRequest request = NORIKV__V1__RESTORE_REQUEST__INIT;
    Norikv__Internal__V1__JobRecord record = NORIKV__INTERNAL__V1__JOB_RECORD__INIT;
    record.operation = &operation;
    record.restore = &request;
    record.stage = RESTORE_STAGE_OPEN;
    Norikv__Internal__V1__JobRecord *records[] = {&record};
    Norikv__Internal__V1__AdminState state = NORIKV__INTERNAL__V1__ADMIN_STATE__INIT;
    state.jobs = records;
    state.n_jobs = 1;
    Norikv__Internal__V1__UserList list = NORIKV__INTERNAL__V1__USER_LIST__INIT;
    list.users = users;
    list.n_users = user_count;
    nk_pack(&state.base, &fixture.values[0]);
    nk_pack(&list.base, &fixture.values[1]);
    fixture.versions[0] = ++fixture.last_version;
    fixture.versions[1] = ++fixture.last_version;

    struct process *process = &fixture.processes[0];
    start_process(process);
    process->admin.config = &fixture.fake.config;
    process->admin.identity.total_shards = 1;
    uint64_t started_us = fixture.fake.now_us;
    struct job *job = NULL;
    for (size_t step = 0; step < 1000 && !is_opening_shard(); step++) {
        while (fixture.message_count > 0) {
            deliver_random_message(false);
        }
        fake_env_advance(&fixture.fake, 10);
        if (job == NULL && admin_state(&process->admin) != NULL) {
            job = job_start(&process->admin, &restore_job_type, &record);
        }
        uint64_t next_us = UINT64_MAX;
        cr_assert(job == NULL || !job_tick(job, &next_us));
        (void)system_record_tick(process->admin.users);
        (void)system_record_tick(process->admin.state);
    }
    cr_assert(is_opening_shard());
    bool waited = fixture.fake.now_us - started_us >= NK_USERS_PROPAGATION_US;
    job_free(&job);
    crash_process(process);
    for (size_t i = 0; i < fixture.message_count; i++) {
        nk_buf_deinit(&fixture.messages[i].request);
    }
    nk_buf_deinit(&fixture.values[0]);
    nk_buf_deinit(&fixture.values[1]);
    fake_env_close(&fixture.fake);
    return waited;
}

Test(admin_users, a_restore_waits_for_the_gateways_only_if_users_exist)
{
    cr_expect(restore_waits(1));
    cr_expect_not(restore_waits(0));
}

/* ---- A missing secret ---- */

/* A scheduled backup records these permissions, and its restore grants them. */
Test(admin_users, anonymous_has_no_access_while_the_secret_of_the_users_is_missing)
{
    struct admin *admin = load_users();
    cr_assert_null(admin->context->secret);
    cr_expect(users_effective_anonymous(admin).admin);
    cr_assert_eq(set_credential(users_add, "shop", 1, 0, 0), NK_OK);
    cr_expect_not(users_effective_anonymous(admin).admin);
    unload_users();
}

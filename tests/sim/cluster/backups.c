/* The client retries each write with its idempotency key until it succeeds, and only then starts
 * the next one. The writes are therefore totally ordered. The backup of a shard is correct if it
 * equals the state after some prefix of the writes that includes all writes before the backup was
 * requested and none after it finished. */

#include "tests/sim/cluster/backups.h"

#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "common/base/prng.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "tests/sim/env/fs.h"

#define KEYS                    24
#define WRITES_MAX              400
#define BACKUPS_MAX             8
#define BULK_WRITES             64
#define FAULT_PHASE_SECONDS_MAX 20

/* The maximum time for which the scenario may continue after the faults stop. This timeout only
 * detects a hang. */
#define HANG_TIMEOUT_US         (200 * NK_US_PER_SEC)
#define HOUR_MS                 (3600 * NK_MS_PER_SEC)

/* The time between the destruction of the first cluster and the start of the second cluster. */
#define RESTORE_DELAY_MS        (2 * HOUR_MS)

/* Keys with this TTL are live in every backup and have expired by the time of the restore. */
#define TTL_SHORT_MS            HOUR_MS
#define TTL_LONG_MS             (10 * HOUR_MS)
#define MISSING                 (-1)

typedef Norikv__V1__Operation operation;

struct write {
    unsigned key;
    bool is_delete;

    /* The size of the value, which starts with the number of the write. */
    size_t size;
    uint64_t ttl_ms;

    /* The version that was assigned to the write. */
    uint64_t term;
    uint64_t index;
};

struct backup {
    char id[ARCHIVE_NAME_SIZE];
    size_t writes_min;
    size_t writes_max;
};

struct backup_scenario {
    const struct backups_tier *tier;
    struct sim_world *world;
    struct sim_options options;
    struct nk_prng prng;
    struct backups_target target;
    struct backups_settings settings;

    /* The shard count of the first cluster. */
    uint32_t source_shard_count;

    /* The time at which the faults stop. */
    uint64_t faults_end_us;
    bool faults_stopped;
    struct sim_result result;

    /* Set when a check of the scenario or of the tier has failed. */
    bool failed;

    struct write writes[WRITES_MAX];
    size_t write_count;
    struct backup backups[BACKUPS_MAX];
    size_t backup_count;
    unsigned call_count;

    /* The state of the request in progress. */
    struct gateway_request request;
    bool completed;
    struct nk_buf message;
    struct nk_buf response;
    struct nk_arena arena;
};

void backups_configure(const struct backups_settings *settings, struct nk_config *config)
{
    struct nk_config defaults;
    nk_config_defaults(&defaults);
    config->cluster.total_shards = settings->total_shards;
    config->limits.idempotency_ttl_ms = defaults.limits.idempotency_ttl_ms;
    config->backup.target = "/target";

    /* The rate limit makes backups last long enough to overlap with faults. */
    config->backup.rate_limit_bytes_per_s = 8 * NK_MIB;
    config->backup.await_restore = settings->await_restore;
}

void backups_target_init(struct backups_target *target, uint64_t seed)
{
    *target = (struct backups_target){.fs = sim_fs_new(seed)};
    target->directory.fs = sim_fs_handle(target->fs);
    target->directory.path = "target";
    target->directory.display_name = "/target";
    target->directory.create_if_missing = true;
    target->handle = archive_directory_target(&target->directory);
    if (seed % 3 == 0) {
        target->keys = (struct nk_secret){.count = 1, .lines = {{1}}};
        target->handle.keys = &target->keys;
    }
}

void backups_target_deinit(struct backups_target *target)
{
    sim_fs_free(&target->fs);
}

__attribute__((format(printf, 3, 4))) static void
fail_scenario(struct backup_scenario *scenario, const char *check, const char *format, ...)
{
    if (!scenario->failed) {
        va_list arguments;
        va_start(arguments, format);
        (void)vsnprintf(scenario->result.failure, sizeof scenario->result.failure, format,
                        arguments);
        va_end(arguments);
        scenario->result.check = check;
    }
    scenario->failed = true;
}

/* ---- Time and calls ---- */

static void stop_faults(struct backup_scenario *scenario)
{
    if (!scenario->faults_stopped) {
        scenario->faults_stopped = true;
        scenario->faults_end_us = scenario->world->now_us;
        sim_fs_limit_space(scenario->target.fs, UINT64_MAX);
        sim_fs_fail_at(scenario->target.fs, 0, NK_IO);
        scenario->tier->stop_faults(scenario->world);
    }
}

static void advance_time(struct backup_scenario *scenario, uint64_t duration_us)
{
    scenario->tier->advance(scenario->world, duration_us);
    scenario->failed |= scenario->world->failed;
    uint64_t now_us = scenario->world->now_us;
    if (now_us >= scenario->faults_end_us + HANG_TIMEOUT_US) {
        fail_scenario(scenario, "availability",
                      "timed out after the faults stopped; last error: %s", scenario->request.text);
    } else if (now_us >= scenario->faults_end_us) {
        stop_faults(scenario);
    }
}

static void on_request_done(struct gateway_request *request)
{
    struct backup_scenario *scenario = NK_CONTAINER_OF(request, struct backup_scenario, request);
    nk_buf_clear(&scenario->response);
    if (request->err == NK_OK) {
        nk_buf_append(&scenario->response, request->response);
    }
    scenario->completed = true;
}

/* Makes one attempt and returns the response, which is valid until the next attempt. Returns NULL
 * on failure, with the error in scenario->request.err. */
static void *try_call(struct backup_scenario *scenario, enum gateway_op op,
                      const ProtobufCMessage *request, const ProtobufCMessageDescriptor *type)
{
    if (scenario->failed) {
        /* The previous request may still be pending. */
        return NULL;
    }
    nk_buf_clear(&scenario->message);
    nk_pack(request, &scenario->message);
    scenario->request = (struct gateway_request){
        .op = op, .message = nk_buf_bytes(&scenario->message), .done = on_request_done};
    scenario->request.err = NK_UNAVAILABLE;
    struct sim_process *gateway = scenario->tier->choose_gateway(scenario->world);
    scenario->request.deadline_us = sim_mono_us(gateway->node) + 2 * NK_US_PER_SEC;
    scenario->completed = gateway->role == NULL;
    if (gateway->role != NULL) {
        gateway_submit(gateway->role, &scenario->request);
    }
    do {
        advance_time(scenario, scenario->completed ? 20 * NK_US_PER_MS : 2 * NK_US_PER_MS);
    } while (!scenario->completed && !scenario->failed);
    if (scenario->options.trace) {
        (void)printf("backups: %s: %s %s\n", request->descriptor->short_name,
                     nk_err_name(scenario->request.err), scenario->request.text);
    }
    nk_arena_reset(&scenario->arena);
    return scenario->request.err == NK_OK && !scenario->failed
               ? nk_unpack(type, nk_buf_bytes(&scenario->response), &scenario->arena)
               : NULL;
}

/* Retries a request until it succeeds. Returns NULL if the scenario has failed. */
static void *call_with_retries(struct backup_scenario *scenario, enum gateway_op op,
                               const ProtobufCMessage *request,
                               const ProtobufCMessageDescriptor *type)
{
    void *response;
    while ((response = try_call(scenario, op, request, type)) == NULL && !scenario->failed) {
        enum nk_err err = scenario->request.err;
        if (err == NK_INVALID || err == NK_NOT_FOUND ||
            (err == NK_CONFLICT && scenario->faults_stopped)) {
            fail_scenario(scenario, "response", "%s: %s", request->descriptor->short_name,
                          scenario->request.text);
        }
        advance_time(scenario, 20 * NK_US_PER_MS);
    }
    return response;
}

/* ---- Keys ---- */

static ProtobufCBinaryData key_of(unsigned key, char out[16])
{
    return (ProtobufCBinaryData){(size_t)snprintf(out, 16, "key%02u", key), (uint8_t *)out};
}

static uint32_t source_shard_of(const struct backup_scenario *scenario, unsigned key)
{
    char buffer[16];
    ProtobufCBinaryData name = key_of(key, buffer);
    return nk_shard_of_key(nk_bytes_of(name.data, name.len), scenario->source_shard_count);
}

static ProtobufCBinaryData value_of(const struct backup_scenario *scenario, size_t number,
                                    uint8_t out[2048])
{
    struct nk_prng prng;
    nk_prng_init(&prng, number);
    for (size_t i = 0; i < scenario->writes[number].size; i++) {
        out[i] = (uint8_t)nk_prng_next(&prng);
    }
    memcpy(out, &number, sizeof number);
    return (ProtobufCBinaryData){scenario->writes[number].size, out};
}

/* Sends a write and returns its version, or NULL if the scenario has failed. */
static const Norikv__V1__Version *send_write(struct backup_scenario *scenario, size_t number)
{
    const struct write *write = &scenario->writes[number];
    char key[16];
    char idempotency_key[24];
    uint8_t value[2048];
    (void)snprintf(idempotency_key, sizeof idempotency_key, "write %zu", number);
    if (write->is_delete) {
        Norikv__V1__DeleteRequest request = NORIKV__V1__DELETE_REQUEST__INIT;
        request.key = key_of(write->key, key);
        request.idempotency_key = idempotency_key;
        const Norikv__V1__DeleteResponse *response = call_with_retries(
            scenario, GATEWAY_OP_DELETE, &request.base, &norikv__v1__delete_response__descriptor);
        return response != NULL ? response->version : NULL;
    }
    Norikv__V1__PutRequest request = NORIKV__V1__PUT_REQUEST__INIT;
    request.key = key_of(write->key, key);
    request.value = value_of(scenario, number, value);
    request.ttl_ms = write->ttl_ms;
    request.idempotency_key = idempotency_key;
    const Norikv__V1__PutResponse *response = call_with_retries(
        scenario, GATEWAY_OP_PUT, &request.base, &norikv__v1__put_response__descriptor);
    return response != NULL ? response->version : NULL;
}

static const struct write *write_key(struct backup_scenario *scenario, unsigned key, bool is_delete)
{
    static const uint64_t ttls_ms[] = {0, 0, 0, TTL_SHORT_MS, TTL_LONG_MS};
    struct write *write = &scenario->writes[scenario->write_count];
    *write = (struct write){
        .key = key,
        .is_delete = is_delete,
        .size = (size_t)nk_prng_between(&scenario->prng, sizeof(size_t), 2000),
        .ttl_ms = ttls_ms[nk_prng_below(&scenario->prng, NK_COUNT_OF(ttls_ms))],
    };
    const Norikv__V1__Version *version = send_write(scenario, scenario->write_count++);
    write->term = version != NULL ? version->term : 0;
    write->index = version != NULL ? version->index : 0;
    return write;
}

static void write_random_key(struct backup_scenario *scenario)
{
    if (scenario->write_count < WRITES_MAX - 2 * KEYS) {
        bool is_delete = nk_prng_chance(&scenario->prng, 200000);
        (void)write_key(scenario, (unsigned)nk_prng_below(&scenario->prng, KEYS), is_delete);
    }
}

/* Returns the number of the write that produced the value, or MISSING. */
static long identify_write(struct backup_scenario *scenario, unsigned key,
                           const Norikv__V1__GetResponse *found)
{
    size_t number = SIZE_MAX;
    uint8_t value[2048];
    if (found == NULL || found->version == NULL) {
        return MISSING;
    }
    memcpy(&number, found->value.data, nk_min_size(found->value.len, sizeof number));
    if (number >= scenario->write_count || scenario->writes[number].key != key ||
        found->value.len != value_of(scenario, number, value).len ||
        memcmp(found->value.data, value, found->value.len) != 0) {
        fail_scenario(scenario, "restore", "key %u has a value that was never written", key);
        return MISSING;
    }
    return (long)number;
}

static long read_key(struct backup_scenario *scenario, unsigned key)
{
    char name[16];
    Norikv__V1__GetRequest request = NORIKV__V1__GET_REQUEST__INIT;
    request.key = key_of(key, name);
    return identify_write(scenario, key,
                          call_with_retries(scenario, GATEWAY_OP_GET, &request.base,
                                            &norikv__v1__get_response__descriptor));
}

/* ---- Operations ---- */

/* Starts an admin operation and calls `while_running` repeatedly until the operation ends. Returns
 * NULL if the scenario has failed. */
static const operation *
run_operation(struct backup_scenario *scenario, enum gateway_op op, const ProtobufCMessage *request,
              void (*while_running)(struct backup_scenario *scenario, void *ctx), void *ctx)
{
    const char *method = gateway_operation_of(op)->name;
    const ProtobufCMessageDescriptor *type = &norikv__v1__operation__descriptor;
    bool fault_free = scenario->faults_stopped && scenario->world->now_us > scenario->faults_end_us;
    const operation *current = call_with_retries(scenario, op, request, type);
    Norikv__V1__OperationRequest query = NORIKV__V1__OPERATION_REQUEST__INIT;
    query.id = current != NULL ? current->id : 0;
    bool should_cancel = !scenario->faults_stopped && nk_prng_chance(&scenario->prng, 150000);
    while (current != NULL && current->state < NORIKV__V1__OPERATION__STATE__DONE) {
        if (while_running != NULL) {
            while_running(scenario, ctx);
        }
        advance_time(scenario, nk_prng_below(&scenario->prng, 60 * NK_US_PER_MS));
        bool cancel_now = should_cancel && nk_prng_chance(&scenario->prng, 300000);
        current = call_with_retries(
            scenario, cancel_now ? GATEWAY_OP_CANCEL_OPERATION : GATEWAY_OP_GET_OPERATION,
            &query.base, type);
    }
    if (current != NULL && scenario->options.trace) {
        (void)printf("backups: %s finished: %s\n", method, current->message);
    }
    if (current != NULL && fault_free && current->state != NORIKV__V1__OPERATION__STATE__DONE) {
        fail_scenario(scenario,
                      current->kind == NORIKV__V1__OPERATION__KIND__RESTORE ? "restore" : "backup",
                      "%s failed although no fault was injected: %s", method, current->message);
    }
    return scenario->failed ? NULL : current;
}

static bool has_succeeded(const operation *result)
{
    return result != NULL && result->state == NORIKV__V1__OPERATION__STATE__DONE;
}

static char *next_idempotency_key(struct backup_scenario *scenario, char out[24])
{
    (void)snprintf(out, 24, "call %u", ++scenario->call_count);
    return out;
}

static void write_during_backup(struct backup_scenario *scenario, void *)
{
    write_random_key(scenario);
}

static void inject_target_fault(struct backup_scenario *scenario)
{
    uint64_t draw = nk_prng_below(&scenario->prng, 10);
    sim_fs_limit_space(scenario->target.fs, draw == 0
                                                ? sim_fs_used_bytes(scenario->target.fs) +
                                                      nk_prng_below(&scenario->prng, 32 * NK_KIB)
                                                : UINT64_MAX);
    sim_fs_fail_at(scenario->target.fs, draw == 1 ? nk_prng_between(&scenario->prng, 1, 200) : 0,
                   NK_IO);
}

static void create_backup(struct backup_scenario *scenario)
{
    char key[24];
    Norikv__V1__CreateBackupRequest request = NORIKV__V1__CREATE_BACKUP_REQUEST__INIT;
    request.idempotency_key = next_idempotency_key(scenario, key);
    struct backup *backup = &scenario->backups[scenario->backup_count];
    backup->writes_min = scenario->write_count;
    if (!scenario->faults_stopped) {
        inject_target_fault(scenario);
    } else {
        /* Transient errors must not cause a backup to fail. */
        sim_fs_fail_at(scenario->target.fs, nk_prng_between(&scenario->prng, 1, 40), NK_IO);
    }
    const operation *result =
        run_operation(scenario, GATEWAY_OP_CREATE_BACKUP, &request.base, write_during_backup, NULL);
    if (has_succeeded(result)) {
        (void)snprintf(backup->id, sizeof backup->id, "%s", result->backup_id);
        backup->writes_max = scenario->write_count;
        scenario->backup_count++;
    }
}

static void delete_backup(struct backup_scenario *scenario)
{
    char key[24];
    size_t index = (size_t)nk_prng_below(&scenario->prng, scenario->backup_count);
    Norikv__V1__BackupRequest request = NORIKV__V1__BACKUP_REQUEST__INIT;
    request.idempotency_key = next_idempotency_key(scenario, key);
    request.backup_id = scenario->backups[index].id;
    sim_fs_fail_at(scenario->target.fs, 0, NK_IO);
    if (has_succeeded(
            run_operation(scenario, GATEWAY_OP_DELETE_BACKUP, &request.base, NULL, NULL))) {
        scenario->backups[index] = scenario->backups[--scenario->backup_count];
    }
}

/* ---- The first cluster ---- */

static void count_name(void *visitor, const struct nk_target_entry *)
{
    ++*(size_t *)visitor;
}

/* Checks that the target contains exactly the backups that were created and not deleted, and no
 * unreferenced objects. */
static void check_target(struct backup_scenario *scenario)
{
    char buffer[256];
    struct nk_text reason;
    nk_text_init(&reason, buffer, sizeof buffer);
    const struct nk_target *target = &scenario->options.target;
    struct archive archive;
    struct archive_catalog catalog = {0};
    char directory[64];
    size_t objects = 0;
    enum nk_err err = archive_find(target, scenario->backups[0].id, &archive, &reason);
    err = err == NK_OK ? archive_catalog_read(&archive, &catalog, &reason) : err;
    if (err == NK_OK) {
        (void)snprintf(directory, sizeof directory, "%s/objects", archive.cluster_id);
        err = target->ops->list(target->ctx, directory, count_name, &objects, &reason);
    }
    if (err != NK_OK || catalog.count != scenario->backup_count ||
        objects != catalog.objects.count) {
        fail_scenario(scenario, "backup",
                      "the target has %zu backups (expected %zu) and %zu objects (expected %zu) %s",
                      catalog.count, scenario->backup_count, objects, catalog.objects.count,
                      buffer);
    }
    archive_catalog_deinit(&catalog);
}

static void run_backup_phase(struct backup_scenario *scenario)
{
    for (uint64_t rounds = nk_prng_between(&scenario->prng, 1, 4); rounds > 0; rounds--) {
        for (uint64_t count = nk_prng_below(&scenario->prng, 40); count > 0; count--) {
            write_random_key(scenario);
        }
        create_backup(scenario);
        if (scenario->backup_count > 1 && nk_prng_chance(&scenario->prng, 500000)) {
            delete_backup(scenario);
        }
    }
    stop_faults(scenario);

    /* Give a superseded admin process time to detect that another process has taken over. */
    advance_time(scenario, 10 * NK_US_PER_SEC);
    create_backup(scenario);
    char key[24];
    Norikv__V1__BackupRequest verify = NORIKV__V1__BACKUP_REQUEST__INIT;
    verify.idempotency_key = next_idempotency_key(scenario, key);
    (void)run_operation(scenario, GATEWAY_OP_VERIFY_BACKUP, &verify.base, NULL, NULL);
}

/* ---- The second cluster ---- */

/* Returns the expected state of a key after the first `count` writes. */
static long state_after(const struct backup_scenario *scenario, unsigned key, size_t count)
{
    while (count-- > 0) {
        const struct write *write = &scenario->writes[count];
        if (write->key == key) {
            return write->is_delete || write->ttl_ms == TTL_SHORT_MS ? MISSING : (long)count;
        }
    }
    return MISSING;
}

/* The results of the reads that succeeded during the restore. */
struct early_reads {
    bool succeeded[KEYS];
    long found[KEYS];
};

static void read_during_restore(struct backup_scenario *scenario, void *ctx)
{
    struct early_reads *early = ctx;
    char name[16];
    unsigned key = (unsigned)nk_prng_below(&scenario->prng, KEYS);
    Norikv__V1__GetRequest request = NORIKV__V1__GET_REQUEST__INIT;
    request.key = key_of(key, name);
    request.consistency = (char *)(nk_prng_chance(&scenario->prng, 500000) ? "stale_ok" : "");
    const Norikv__V1__GetResponse *response =
        try_call(scenario, GATEWAY_OP_GET, &request.base, &norikv__v1__get_response__descriptor);
    if (response != NULL && !early->succeeded[key]) {
        early->succeeded[key] = true;
        early->found[key] = identify_write(scenario, key, response);
    }
}

static void run_restore(struct backup_scenario *scenario, struct backup *backup,
                        Norikv__V1__RestoreRange *range, struct early_reads *early)
{
    char key[24];
    Norikv__V1__RestoreRequest request = NORIKV__V1__RESTORE_REQUEST__INIT;
    request.backup_id = backup->id;
    request.range = range;
    do {
        request.idempotency_key = next_idempotency_key(scenario, key);
    } while (!has_succeeded(run_operation(scenario, GATEWAY_OP_RESTORE, &request.base,
                                          early != NULL ? read_during_restore : NULL, early)) &&
             !scenario->failed);
}

static void check_restored_shard(struct backup_scenario *scenario, const struct backup *backup,
                                 uint32_t shard, const long *found)
{
    for (size_t count = backup->writes_min; count <= backup->writes_max; count++) {
        bool equal = true;
        for (unsigned key = 0; key < KEYS; key++) {
            equal &= source_shard_of(scenario, key) != shard ||
                     found[key] == state_after(scenario, key, count);
        }
        if (equal) {
            return;
        }
    }
    fail_scenario(scenario, "restore",
                  "shard %u of %s does not match the state after any of writes %zu to %zu", shard,
                  backup->id, backup->writes_min, backup->writes_max);
}

/* Checks that replaying a write from before a restore returns its original version. */
static void check_idempotent_replay(struct backup_scenario *scenario, size_t number)
{
    const struct write *write = &scenario->writes[number];
    const Norikv__V1__Version *version = send_write(scenario, number);
    if (version != NULL && (version->term != write->term || version->index != write->index)) {
        fail_scenario(scenario, "idempotency", "write %zu was executed again after the restore",
                      number);
    }
}

static void check_new_version(struct backup_scenario *scenario, unsigned key, size_t old_count)
{
    const struct write *write = write_key(scenario, key, true);
    for (size_t i = 0; i < old_count; i++) {
        if (scenario->writes[i].term >= write->term) {
            fail_scenario(scenario, "version",
                          "term %" PRIu64 " does not exceed the terms of the first cluster",
                          write->term);
        }
    }
}

/* Writes other keys to the shard of `key`, each with an idempotency key of its own. */
static void write_bulk_keys(struct backup_scenario *scenario, unsigned key)
{
    char tag[16];
    ProtobufCBinaryData routing_key = key_of(key, tag);
    for (size_t i = 0; i < BULK_WRITES && !scenario->failed; i++) {
        char name[48];
        (void)snprintf(name, sizeof name, "{%.*s}%zu", (int)routing_key.len, tag, i);
        Norikv__V1__PutRequest request = NORIKV__V1__PUT_REQUEST__INIT;
        request.key = (ProtobufCBinaryData){strlen(name), (uint8_t *)name};
        request.idempotency_key = name;
        (void)call_with_retries(scenario, GATEWAY_OP_PUT, &request.base,
                                &norikv__v1__put_response__descriptor);
    }
}

/* Checks that neither a restore that keeps the existing keys nor bulk traffic displaces the
 * idempotency records of the writes from number `first` onward. */
static void check_records_survive(struct backup_scenario *scenario, struct backup *backup,
                                  size_t first)
{
    char key[24];
    uint32_t shards[] = {0, 1, 2};
    Norikv__V1__RestoreRequest request = NORIKV__V1__RESTORE_REQUEST__INIT;
    request.backup_id = backup->id;
    request.shards = shards;
    request.n_shards = scenario->settings.total_shards;
    request.keep_existing = true;
    NK_ASSERT(request.n_shards <= NK_COUNT_OF(shards));
    do {
        request.idempotency_key = next_idempotency_key(scenario, key);
    } while (
        !has_succeeded(run_operation(scenario, GATEWAY_OP_RESTORE, &request.base, NULL, NULL)) &&
        !scenario->failed);
    write_bulk_keys(scenario, scenario->writes[first].key);
    for (size_t number = first; number < scenario->write_count; number++) {
        check_idempotent_replay(scenario, number);
    }
}

static void run_restore_phase(struct backup_scenario *scenario)
{
    struct backup *backup =
        &scenario->backups[nk_prng_below(&scenario->prng, scenario->backup_count)];
    struct early_reads early = {0};
    long found[KEYS];
    run_restore(scenario, backup, NULL, &early);
    for (unsigned key = 0; key < KEYS; key++) {
        found[key] = read_key(scenario, key);
        if (early.succeeded[key] && early.found[key] != found[key]) {
            fail_scenario(scenario, "restore", "key %u was served before it was restored", key);
        }
    }
    for (uint32_t shard = 0; shard < scenario->source_shard_count; shard++) {
        check_restored_shard(scenario, backup, shard, found);
    }
    for (size_t i = 0; i < 4 && backup->writes_min > 0; i++) {
        check_idempotent_replay(scenario,
                                (size_t)nk_prng_below(&scenario->prng, backup->writes_min));
    }

    /* Delete keys 3 and 13, and overwrite key 4. The restored range contains keys 3 and 4 but not
     * key 13. The restore must therefore recreate key 3 and leave the other two keys unchanged. */
    size_t old_count = scenario->write_count;
    check_new_version(scenario, 3, old_count);
    check_new_version(scenario, 13, old_count);
    (void)write_key(scenario, 4, false);
    found[13] = MISSING;
    found[4] = (long)scenario->write_count - 1;
    Norikv__V1__RestoreRange range = NORIKV__V1__RESTORE_RANGE__INIT;
    range.prefix = (ProtobufCBinaryData){4, (uint8_t *)"key0"};
    run_restore(scenario, backup, &range, NULL);
    for (unsigned key = 0; key < KEYS; key++) {
        if (read_key(scenario, key) != found[key]) {
            fail_scenario(scenario, "restore", "key %u has the wrong value after a range restore",
                          key);
        }
    }
    check_records_survive(scenario, backup, old_count);
}

/* ---- Scenario ---- */

static void run_cluster(struct backup_scenario *scenario,
                        void (*phase)(struct backup_scenario *scenario))
{
    scenario->world = scenario->tier->open(nk_prng_next(&scenario->prng), &scenario->options);
    scenario->faults_stopped = false;
    scenario->faults_end_us =
        scenario->world->now_us +
        nk_prng_between(&scenario->prng, 1, FAULT_PHASE_SECONDS_MAX) * NK_US_PER_SEC;
    phase(scenario);
    struct sim_result result;
    sim_world_close(&scenario->world, &result);
    result.trace_hash += scenario->result.trace_hash;
    result.events += scenario->result.events;
    if (result.check != NULL && scenario->result.check == NULL) {
        scenario->result = result;
        scenario->failed = true;
    }
    scenario->result.trace_hash = result.trace_hash;
    scenario->result.events = result.events;
}

void backups_run_seed(const struct backups_tier *tier, uint64_t seed, bool trace,
                      struct sim_result *out_result)
{
    struct backup_scenario *scenario = nk_alloc_zero(1, sizeof *scenario);
    scenario->tier = tier;
    scenario->options = (struct sim_options){.trace = trace, .backups = &scenario->settings};
    nk_prng_init(&scenario->prng, seed);
    nk_arena_init(&scenario->arena, 4 * NK_KIB, NK_MIB);
    backups_target_init(&scenario->target, seed);
    scenario->options.target = scenario->target.handle;
    scenario->source_shard_count = (uint32_t)nk_prng_between(&scenario->prng, 1, 3);
    scenario->settings.total_shards = scenario->source_shard_count;
    run_cluster(scenario, run_backup_phase);
    if (!scenario->failed) {
        sim_fs_fail_at(scenario->target.fs, 0, NK_IO);
        sim_fs_crash(scenario->target.fs, &scenario->prng);
        check_target(scenario);
    }
    if (!scenario->failed) {
        scenario->settings.total_shards = (uint32_t)nk_prng_between(&scenario->prng, 1, 3);
        scenario->settings.await_restore = true;

        /* If the backups are encrypted, the key has been rotated in the meantime. */
        scenario->target.keys = (struct nk_secret){.count = 2, .lines = {{2}, {1}}};

        /* The wall clocks do not jump in this scenario, so exactly this much time has passed. */
        scenario->options.wall_offset_ms = RESTORE_DELAY_MS;
        run_cluster(scenario, run_restore_phase);
    }
    *out_result = scenario->result;
    backups_target_deinit(&scenario->target);
    nk_buf_deinit(&scenario->message);
    nk_buf_deinit(&scenario->response);
    nk_arena_deinit(&scenario->arena);
    nk_free(scenario);
}

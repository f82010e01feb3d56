/* The client repeats each write with its idempotency key until it has an answer, and only then
 * begins the next one.  So the writes have one order, and a backup of a shard is right if it is the
 * state after some number of them: at least those before it was asked for, at most those before it
 * had ended. */

#include "tests/sim/cluster/backups.h"

#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/base/prng.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/admin/archive/archive.h"
#include "tests/sim/env/fs.h"

#define KEYS         24
#define WRITES_MAX   400
#define BACKUPS_MAX  8
#define FAULTS_S_MAX 20
#define PATIENCE_US  (200 * NK_US_PER_SEC) /* after the faults; bounds a hang */
#define HOUR_MS      (3600 * NK_MS_PER_SEC)
#define AWAY_MS      (2 * HOUR_MS) /* between the two clusters */
#define TTL_SHORT_MS HOUR_MS       /* live in each backup, expired in each restore */
#define TTL_LONG_MS  (10 * HOUR_MS)
#define MISSING      (-1)

typedef Norikv__V1__Operation operation;

struct write {
    unsigned key;
    bool deletes;
    size_t size; /* of the value, which begins with the number of the write */
    uint64_t ttl_ms;
    uint64_t term; /* of its version */
    uint64_t index;
};

struct backup {
    char id[ARCHIVE_NAME_SIZE];
    size_t writes_min;
    size_t writes_max;
};

struct story {
    const struct backups_tier *tier;
    void *cluster;
    bool trace;
    struct nk_prng prng;
    struct sim_fs *target;
    struct archive_directory directory;
    struct backups_setting setting;
    uint32_t first_shards; /* of the first cluster */
    uint64_t calm_us;      /* when the faults end */
    bool calm;
    struct sim_result result;
    bool failed; /* also a check of the tier */

    struct write writes[WRITES_MAX];
    size_t write_count;
    struct backup backups[BACKUPS_MAX];
    size_t backup_count;
    unsigned call_count;

    /* The call under way. */
    struct gateway_request request;
    bool answered;
    struct nk_buf message;
    struct nk_buf response;
    struct nk_arena arena;
};

void backups_configure(const struct backups_setting *setting, struct nk_config *config)
{
    struct nk_config defaults;
    nk_config_defaults(&defaults);
    config->cluster.total_shards = setting->total_shards;
    config->limits.idempotency_ttl_ms = defaults.limits.idempotency_ttl_ms;
    config->limits.idempotency_max_per_shard = defaults.limits.idempotency_max_per_shard;
    config->backup.target = "/target";
    config->backup.rate_limit_bytes_per_s = 8 * NK_MIB; /* faults come in between */
    config->backup.await_restore = setting->await_restore;
}

__attribute__((format(printf, 3, 4))) static void fail(struct story *story, const char *check,
                                                       const char *format, ...)
{
    if (!story->failed) {
        va_list arguments;
        va_start(arguments, format);
        (void)vsnprintf(story->result.failure, sizeof story->result.failure, format, arguments);
        va_end(arguments);
        story->result.check = check;
    }
    story->failed = true;
}

/* ---- Time and calls ---- */

static void calm_down(struct story *story)
{
    if (!story->calm) {
        story->calm = true;
        story->calm_us = story->tier->now_us(story->cluster);
        sim_fs_limit_space(story->target, UINT64_MAX);
        sim_fs_fail_at(story->target, 0, NK_IO);
        story->tier->calm(story->cluster);
    }
}

static void pass(struct story *story, uint64_t span_us)
{
    story->failed |= !story->tier->run(story->cluster, span_us);
    uint64_t now_us = story->tier->now_us(story->cluster);
    if (now_us >= story->calm_us + PATIENCE_US) {
        fail(story, "serve", "no end long after the faults; the last answer: %s",
             story->request.text);
    } else if (now_us >= story->calm_us) {
        calm_down(story);
    }
}

static void call_done(struct gateway_request *request)
{
    struct story *story = NK_CONTAINER_OF(request, struct story, request);
    nk_buf_clear(&story->response);
    if (request->err == NK_OK) {
        nk_buf_append(&story->response, request->response);
    }
    story->answered = true;
}

/* One attempt.  The response lives until the next one; NULL: story->request.err says why not. */
static void *attempt(struct story *story, enum gateway_op op, const char *method,
                     const ProtobufCMessage *request, const ProtobufCMessageDescriptor *type)
{
    if (story->failed) {
        return NULL; /* the last request may still be under way */
    }
    nk_buf_clear(&story->message);
    nk_pack(request, &story->message);
    story->request = (struct gateway_request){
        .op = op, .method = method, .message = nk_buf_bytes(&story->message), .done = call_done};
    story->request.err = NK_UNAVAILABLE;
    story->answered = false;
    story->answered |= !story->tier->submit(story->cluster, &story->request, 2 * NK_US_PER_SEC);
    do {
        pass(story, story->answered ? 20 * NK_US_PER_MS : 2 * NK_US_PER_MS);
    } while (!story->answered && !story->failed);
    if (story->trace) {
        (void)printf("story: %s: %s %s\n", request->descriptor->short_name,
                     nk_err_name(story->request.err), story->request.text);
    }
    nk_arena_reset(&story->arena);
    return story->request.err == NK_OK && !story->failed
               ? nk_unpack(type, nk_buf_bytes(&story->response), &story->arena)
               : NULL;
}

/* Until there is an answer.  NULL: the story has failed. */
static void *call(struct story *story, enum gateway_op op, const char *method,
                  const ProtobufCMessage *request, const ProtobufCMessageDescriptor *type)
{
    void *response;
    while ((response = attempt(story, op, method, request, type)) == NULL && !story->failed) {
        enum nk_err err = story->request.err;
        if (err == NK_INVALID || err == NK_NOT_FOUND || (err == NK_CONFLICT && story->calm)) {
            fail(story, "answer", "%s: %s", request->descriptor->short_name, story->request.text);
        }
        pass(story, 20 * NK_US_PER_MS);
    }
    return response;
}

/* ---- Keys ---- */

static ProtobufCBinaryData key_of(unsigned key, char out[16])
{
    return (ProtobufCBinaryData){(size_t)snprintf(out, 16, "key%02u", key), (uint8_t *)out};
}

static uint32_t first_shard_of(const struct story *story, unsigned key)
{
    char memory[16];
    ProtobufCBinaryData name = key_of(key, memory);
    return nk_shard_of_key(nk_bytes_of(name.data, name.len), story->first_shards);
}

static ProtobufCBinaryData value_of(const struct story *story, size_t number, uint8_t out[2048])
{
    struct nk_prng prng;
    nk_prng_init(&prng, number);
    for (size_t i = 0; i < story->writes[number].size; i++) {
        out[i] = (uint8_t)nk_prng_next(&prng);
    }
    memcpy(out, &number, sizeof number);
    return (ProtobufCBinaryData){story->writes[number].size, out};
}

/* NULL: the story has failed. */
static const Norikv__V1__Version *send_write(struct story *story, size_t number)
{
    const struct write *write = &story->writes[number];
    char key[16];
    char session[24];
    uint8_t value[2048];
    (void)snprintf(session, sizeof session, "write %zu", number);
    if (write->deletes) {
        Norikv__V1__DeleteRequest request = NORIKV__V1__DELETE_REQUEST__INIT;
        request.key = key_of(write->key, key);
        request.idempotency_key = session;
        const Norikv__V1__DeleteResponse *response =
            call(story, GATEWAY_OP_DELETE, NULL, &request.base,
                 &norikv__v1__delete_response__descriptor);
        return response != NULL ? response->version : NULL;
    }
    Norikv__V1__PutRequest request = NORIKV__V1__PUT_REQUEST__INIT;
    request.key = key_of(write->key, key);
    request.value = value_of(story, number, value);
    request.ttl_ms = write->ttl_ms;
    request.idempotency_key = session;
    const Norikv__V1__PutResponse *response =
        call(story, GATEWAY_OP_PUT, NULL, &request.base, &norikv__v1__put_response__descriptor);
    return response != NULL ? response->version : NULL;
}

static const struct write *write_key(struct story *story, unsigned key, bool deletes)
{
    static const uint64_t ttls_ms[] = {0, 0, 0, TTL_SHORT_MS, TTL_LONG_MS};
    struct write *write = &story->writes[story->write_count];
    *write = (struct write){
        .key = key,
        .deletes = deletes,
        .size = (size_t)nk_prng_between(&story->prng, sizeof(size_t), 2000),
        .ttl_ms = ttls_ms[nk_prng_below(&story->prng, NK_COUNT_OF(ttls_ms))],
    };
    const Norikv__V1__Version *version = send_write(story, story->write_count++);
    write->term = version != NULL ? version->term : 0;
    write->index = version != NULL ? version->index : 0;
    return write;
}

static void write_any(struct story *story)
{
    if (story->write_count < WRITES_MAX - 2 * KEYS) {
        (void)write_key(story, (unsigned)nk_prng_below(&story->prng, KEYS),
                        nk_prng_chance(&story->prng, 200000));
    }
}

/* The number of the write whose value this is, or MISSING. */
static long number_of(struct story *story, unsigned key, const Norikv__V1__GetResponse *found)
{
    size_t number = SIZE_MAX;
    uint8_t value[2048];
    if (found == NULL || found->version == NULL) {
        return MISSING;
    }
    memcpy(&number, found->value.data, nk_min_size(found->value.len, sizeof number));
    if (number >= story->write_count || story->writes[number].key != key ||
        found->value.len != value_of(story, number, value).len ||
        memcmp(found->value.data, value, found->value.len) != 0) {
        fail(story, "restore", "key %u has a value that was never written", key);
        return MISSING;
    }
    return (long)number;
}

static long read_key(struct story *story, unsigned key)
{
    char name[16];
    Norikv__V1__GetRequest request = NORIKV__V1__GET_REQUEST__INIT;
    request.key = key_of(key, name);
    return number_of(
        story, key,
        call(story, GATEWAY_OP_GET, NULL, &request.base, &norikv__v1__get_response__descriptor));
}

/* ---- Operations ---- */

/* Begins one, and calls `meanwhile` until it has ended.  NULL: the story has failed. */
static const operation *operate(struct story *story, const char *method,
                                const ProtobufCMessage *request,
                                void (*meanwhile)(struct story *story, void *ctx), void *ctx)
{
    const ProtobufCMessageDescriptor *type = &norikv__v1__operation__descriptor;
    bool was_calm = story->calm && story->tier->now_us(story->cluster) > story->calm_us;
    const operation *current = call(story, GATEWAY_OP_ADMIN, method, request, type);
    Norikv__V1__OperationRequest which = NORIKV__V1__OPERATION_REQUEST__INIT;
    which.id = current != NULL ? current->id : 0;
    bool cancels = !story->calm && nk_prng_chance(&story->prng, 150000);
    while (current != NULL && current->state < NORIKV__V1__OPERATION__STATE__DONE) {
        if (meanwhile != NULL) {
            meanwhile(story, ctx);
        }
        pass(story, nk_prng_below(&story->prng, 60 * NK_US_PER_MS));
        bool now = cancels && nk_prng_chance(&story->prng, 300000);
        current = call(story, GATEWAY_OP_ADMIN, now ? "CancelOperation" : "GetOperation",
                       &which.base, type);
    }
    if (current != NULL && story->trace) {
        (void)printf("story: %s ended: %s\n", method, current->message);
    }
    if (current != NULL && was_calm && current->state != NORIKV__V1__OPERATION__STATE__DONE) {
        fail(story, current->kind == NORIKV__V1__OPERATION__KIND__RESTORE ? "restore" : "backup",
             "%s without faults: %s", method, current->message);
    }
    return story->failed ? NULL : current;
}

static bool is_done(const operation *ended)
{
    return ended != NULL && ended->state == NORIKV__V1__OPERATION__STATE__DONE;
}

static char *new_call_key(struct story *story, char out[24])
{
    (void)snprintf(out, 24, "call %u", ++story->call_count);
    return out;
}

static void write_meanwhile(struct story *story, void *ctx)
{
    (void)ctx;
    write_any(story);
}

static void strike_target(struct story *story)
{
    uint64_t draw = nk_prng_below(&story->prng, 10);
    sim_fs_limit_space(story->target, draw == 0 ? sim_fs_used(story->target) +
                                                      nk_prng_below(&story->prng, 32 * NK_KIB)
                                                : UINT64_MAX);
    sim_fs_fail_at(story->target, draw == 1 ? nk_prng_between(&story->prng, 1, 200) : 0, NK_IO);
}

static void back_up(struct story *story)
{
    char key[24];
    Norikv__V1__CreateBackupRequest request = NORIKV__V1__CREATE_BACKUP_REQUEST__INIT;
    request.idempotency_key = new_call_key(story, key);
    struct backup *backup = &story->backups[story->backup_count];
    backup->writes_min = story->write_count;
    if (!story->calm) {
        strike_target(story);
    } else {
        /* A transient error alone must not fail a backup. */
        sim_fs_fail_at(story->target, nk_prng_between(&story->prng, 1, 40), NK_IO);
    }
    const operation *ended = operate(story, "CreateBackup", &request.base, write_meanwhile, NULL);
    if (is_done(ended)) {
        (void)snprintf(backup->id, sizeof backup->id, "%s", ended->backup_id);
        backup->writes_max = story->write_count;
        story->backup_count++;
    }
}

static void delete_backup(struct story *story)
{
    char key[24];
    size_t at = (size_t)nk_prng_below(&story->prng, story->backup_count);
    Norikv__V1__BackupRequest request = NORIKV__V1__BACKUP_REQUEST__INIT;
    request.idempotency_key = new_call_key(story, key);
    request.backup_id = story->backups[at].id;
    sim_fs_fail_at(story->target, 0, NK_IO);
    if (is_done(operate(story, "DeleteBackup", &request.base, NULL, NULL))) {
        story->backups[at] = story->backups[--story->backup_count];
    }
}

/* ---- The first cluster ---- */

static void count_name(void *visitor, const char *name)
{
    (void)name;
    ++*(size_t *)visitor;
}

/* The target has the backups that were made and not deleted, and no object besides theirs. */
static void check_target(struct story *story)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    const struct nk_target *target = &story->setting.target;
    struct archive archive;
    struct archive_catalogue catalogue = {0};
    char directory[64];
    size_t objects = 0;
    enum nk_err err = archive_find(target, story->backups[0].id, &archive, &reason);
    err = err == NK_OK ? archive_catalogue_read(&archive, &catalogue, &reason) : err;
    if (err == NK_OK) {
        (void)snprintf(directory, sizeof directory, "%s/objects", archive.cluster_id);
        err = target->ops->list(target->ctx, directory, count_name, &objects, &reason);
    }
    if (err != NK_OK || catalogue.count != story->backup_count ||
        objects != catalogue.objects.count) {
        fail(story, "backup", "%zu backups of %zu, %zu objects of %zu %s", catalogue.count,
             story->backup_count, objects, catalogue.objects.count, memory);
    }
    archive_catalogue_deinit(&catalogue);
}

static void make_backups(struct story *story)
{
    for (uint64_t rounds = nk_prng_between(&story->prng, 1, 4); rounds > 0; rounds--) {
        for (uint64_t count = nk_prng_below(&story->prng, 40); count > 0; count--) {
            write_any(story);
        }
        back_up(story);
        if (story->backup_count > 1 && nk_prng_chance(&story->prng, 500000)) {
            delete_backup(story);
        }
    }
    calm_down(story);
    pass(story, 10 * NK_US_PER_SEC); /* an admin process that was replaced has noticed */
    back_up(story);
    char key[24];
    Norikv__V1__BackupRequest all = NORIKV__V1__BACKUP_REQUEST__INIT;
    all.idempotency_key = new_call_key(story, key);
    (void)operate(story, "VerifyBackup", &all.base, NULL, NULL);
}

/* ---- The second cluster ---- */

/* What a key is to have after so many writes. */
static long state_after(const struct story *story, unsigned key, size_t count)
{
    while (count-- > 0) {
        const struct write *write = &story->writes[count];
        if (write->key == key) {
            return write->deletes || write->ttl_ms == TTL_SHORT_MS ? MISSING : (long)count;
        }
    }
    return MISSING;
}

/* The answers that came while the restore ran. */
struct early {
    bool came[KEYS];
    long found[KEYS];
};

static void read_meanwhile(struct story *story, void *ctx)
{
    struct early *early = ctx;
    char name[16];
    unsigned key = (unsigned)nk_prng_below(&story->prng, KEYS);
    Norikv__V1__GetRequest request = NORIKV__V1__GET_REQUEST__INIT;
    request.key = key_of(key, name);
    request.consistency = (char *)(nk_prng_chance(&story->prng, 500000) ? "stale_ok" : "");
    const Norikv__V1__GetResponse *response =
        attempt(story, GATEWAY_OP_GET, NULL, &request.base, &norikv__v1__get_response__descriptor);
    if (response != NULL && !early->came[key]) {
        early->came[key] = true;
        early->found[key] = number_of(story, key, response);
    }
}

static void restore(struct story *story, struct backup *backup, Norikv__V1__RestoreRange *range,
                    struct early *early)
{
    char key[24];
    Norikv__V1__RestoreRequest request = NORIKV__V1__RESTORE_REQUEST__INIT;
    request.backup_id = backup->id;
    request.range = range;
    do {
        request.idempotency_key = new_call_key(story, key);
    } while (!is_done(operate(story, "Restore", &request.base,
                              early != NULL ? read_meanwhile : NULL, early)) &&
             !story->failed);
}

static void check_cut(struct story *story, const struct backup *backup, uint32_t shard,
                      const long *found)
{
    for (size_t count = backup->writes_min; count <= backup->writes_max; count++) {
        bool equal = true;
        for (unsigned key = 0; key < KEYS; key++) {
            equal &=
                first_shard_of(story, key) != shard || found[key] == state_after(story, key, count);
        }
        if (equal) {
            return;
        }
    }
    fail(story, "restore", "shard %u of %s is not as after any of the writes %zu to %zu", shard,
         backup->id, backup->writes_min, backup->writes_max);
}

/* A write that the backup has is not done again, and gets its first answer. */
static void check_session(struct story *story, size_t number)
{
    const struct write *write = &story->writes[number];
    const Norikv__V1__Version *version = send_write(story, number);
    if (version != NULL && (version->term != write->term || version->index != write->index)) {
        fail(story, "session", "write %zu was done again after the restore", number);
    }
}

static void check_new_version(struct story *story, unsigned key, size_t old_count)
{
    const struct write *write = write_key(story, key, true);
    for (size_t i = 0; i < old_count; i++) {
        if (story->writes[i].term >= write->term) {
            fail(story, "version", "term %" PRIu64 " is not above those of the first cluster",
                 write->term);
        }
    }
}

static void restore_backup(struct story *story)
{
    struct backup *backup = &story->backups[nk_prng_below(&story->prng, story->backup_count)];
    struct early early = {0};
    long found[KEYS];
    restore(story, backup, NULL, &early);
    for (unsigned key = 0; key < KEYS; key++) {
        found[key] = read_key(story, key);
        if (early.came[key] && early.found[key] != found[key]) {
            fail(story, "restore", "key %u was served before it was restored", key);
        }
    }
    for (uint32_t shard = 0; shard < story->first_shards; shard++) {
        check_cut(story, backup, shard, found);
    }
    for (size_t i = 0; i < 4 && backup->writes_min > 0; i++) {
        check_session(story, (size_t)nk_prng_below(&story->prng, backup->writes_min));
    }

    /* Two keys are deleted and one is replaced; a range has the first and the last of them. */
    size_t old_count = story->write_count;
    check_new_version(story, 3, old_count);
    check_new_version(story, 13, old_count);
    (void)write_key(story, 4, false);
    found[13] = MISSING;
    found[4] = (long)story->write_count - 1;
    Norikv__V1__RestoreRange range = NORIKV__V1__RESTORE_RANGE__INIT;
    range.prefix = (ProtobufCBinaryData){4, (uint8_t *)"key0"};
    restore(story, backup, &range, NULL);
    for (unsigned key = 0; key < KEYS; key++) {
        if (read_key(story, key) != found[key]) {
            fail(story, "restore", "key %u is wrong after the restore of a range", key);
        }
    }
}

/* ---- The whole ---- */

static void run_cluster(struct story *story, void (*part)(struct story *story))
{
    story->cluster = story->tier->open(nk_prng_next(&story->prng), story->trace, &story->setting);
    story->calm = false;
    story->calm_us = story->tier->now_us(story->cluster) +
                     nk_prng_between(&story->prng, 1, FAULTS_S_MAX) * NK_US_PER_SEC;
    part(story);
    struct sim_result result;
    story->tier->close(story->cluster, &result);
    result.trace_hash += story->result.trace_hash;
    result.events += story->result.events;
    if (result.check != NULL && story->result.check == NULL) {
        story->result = result;
        story->failed = true;
    }
    story->result.trace_hash = result.trace_hash;
    story->result.events = result.events;
}

void backups_run_seed(const struct backups_tier *tier, uint64_t seed, bool trace,
                      struct sim_result *out_result)
{
    struct story *story = nk_alloc_zero(1, sizeof *story);
    story->tier = tier;
    story->trace = trace;
    nk_prng_init(&story->prng, seed);
    nk_arena_init(&story->arena, 4 * NK_KIB, NK_MIB);
    story->target = sim_fs_new(seed);
    story->directory.fs = sim_fs_handle(story->target);
    story->directory.path = "target";
    story->directory.shown = "/target";
    story->directory.creates = true;
    story->setting.target = archive_directory_target(&story->directory);
    story->first_shards = (uint32_t)nk_prng_between(&story->prng, 1, 3);
    story->setting.total_shards = story->first_shards;
    run_cluster(story, make_backups);
    if (!story->failed) {
        sim_fs_fail_at(story->target, 0, NK_IO);
        sim_fs_crash(story->target, &story->prng);
        check_target(story);
    }
    if (!story->failed) {
        story->setting.total_shards = (uint32_t)nk_prng_between(&story->prng, 1, 3);
        story->setting.await_restore = true;
        story->setting.wall_ahead_ms = AWAY_MS;
        run_cluster(story, restore_backup);
    }
    *out_result = story->result;
    sim_fs_free(&story->target);
    nk_buf_deinit(&story->message);
    nk_buf_deinit(&story->response);
    nk_arena_deinit(&story->arena);
    nk_free(story);
}

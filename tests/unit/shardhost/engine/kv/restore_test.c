/* Tests restore commands and the export of records from a tree. */

#include <criterion/criterion.h>

#include "common/base/hash.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"

#include "store.h"

TestSuite(kv_restore, .timeout = 30);

#define STEP(name) NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__##name
#define BACKUP     77

typedef Norikv__Internal__V1__RestoreCommand restore_command;

static restore_command command_of(int step, uint64_t operation)
{
    restore_command command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.step = step;
    command.operation = operation;
    command.backup = BACKUP;
    return command;
}

static struct kv_result apply_restore(struct store *store, const restore_command *command)
{
    struct nk_buf request = {0};
    struct nk_buf payload = {0};
    nk_pack(&command->base, &request);
    kv_command_encode(KV_OP_RESTORE, &store->stamp, nk_buf_bytes(&request), &payload);
    struct kv_result result = store_apply_payload(store, nk_buf_bytes(&payload));
    nk_buf_deinit(&request);
    nk_buf_deinit(&payload);
    return result;
}

static enum nk_err step(struct store *store, int which, uint64_t operation)
{
    restore_command command = command_of(which, operation);
    return apply_restore(store, &command).err;
}

static struct kv_result import_record(struct store *store, uint64_t operation,
                                      const struct kv_exported *exported)
{
    Norikv__Internal__V1__RestoredRecord record = NORIKV__INTERNAL__V1__RESTORED_RECORD__INIT;
    record.key = (ProtobufCBinaryData){exported->key.size, (uint8_t *)exported->key.data};
    record.value = (ProtobufCBinaryData){exported->value.size, (uint8_t *)exported->value.data};
    record.ttl_ms = exported->ttl_ms;
    record.session = exported->session;
    Norikv__Internal__V1__RestoredRecord *records[] = {&record};
    restore_command command = command_of(STEP(IMPORT), operation);
    command.records = records;
    command.n_records = 1;
    return apply_restore(store, &command);
}

static struct kv_result import_key(struct store *store, uint64_t operation, const char *key)
{
    struct kv_exported record = {.key = nk_bytes_of_string(key),
                                 .value = nk_bytes_of_string("old")};
    return import_record(store, operation, &record);
}

Test(kv_restore, closed_shard_rejects_writes_after_restart)
{
    struct store store;
    store_start(&store);
    cr_expect_eq(step(&store, STEP(CLOSE), 1), NK_OK);
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    cr_expect_eq(store_put(&store, "a", "1").err, NK_RESTORING);
    cr_expect_eq(import_key(&store, 0, "a").err, NK_RESTORING);
    cr_expect_eq(import_key(&store, 1, "b").written, 1);
    cr_expect_eq(step(&store, STEP(OPEN), 1), NK_OK);
    cr_expect(kv_restore(store.kv).restored);
    cr_expect_str_eq(store_get(&store, "a"), "");
    cr_expect_str_eq(store_get(&store, "b"), "old");
    cr_expect_eq(store_put(&store, "a", "1").err, NK_OK);
    store_stop(&store);
}

Test(kv_restore, fence_rejects_the_late_imports_of_a_range_restore)
{
    struct store store;
    store_start(&store);
    Norikv__Internal__V1__RestoredRecord record = NORIKV__INTERNAL__V1__RESTORED_RECORD__INIT;
    record.key = (ProtobufCBinaryData){1, (uint8_t *)"a"};
    record.value = (ProtobufCBinaryData){3, (uint8_t *)"old"};
    restore_command command = command_of(STEP(IMPORT), 0);
    command.fence = 1;
    command.records = (Norikv__Internal__V1__RestoredRecord *[]){&record};
    command.n_records = 1;
    cr_expect_eq(apply_restore(&store, &command).written, 1);
    cr_expect_eq(step(&store, STEP(FENCE), 1), NK_OK);
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    record.key.data = (uint8_t *)"b";
    cr_expect_eq(apply_restore(&store, &command).err, NK_CONFLICT);
    cr_expect_str_eq(store_get(&store, "b"), "");

    /* A late fence affects neither the next range restore nor a restore of the whole shard. */
    command.fence = 2;
    cr_expect_eq(step(&store, STEP(FENCE), 1), NK_OK);
    cr_expect_eq(apply_restore(&store, &command).written, 1);
    cr_expect_eq(step(&store, STEP(CLOSE), 2), NK_OK);
    cr_expect_eq(step(&store, STEP(FENCE), 3), NK_OK);
    cr_expect_eq(import_key(&store, 2, "c").written, 1);
    store_stop(&store);
}

Test(kv_restore, import_with_a_survivor_prepends_to_a_long_value_on_disk)
{
    static char value[16 * 1024] = "new";
    memset(value + 3, 'x', sizeof value - 4);
    struct store store;
    store_start(&store);
    cr_assert_eq(store_put(&store, "a", value + 3).err, NK_OK);
    store_flush(&store);
    store_close(&store);
    store_recover(&store);

    Norikv__Internal__V1__RestoredRecord record = NORIKV__INTERNAL__V1__RESTORED_RECORD__INIT;
    record.key = (ProtobufCBinaryData){1, (uint8_t *)"a"};
    record.value = (ProtobufCBinaryData){3, (uint8_t *)value};
    Norikv__Internal__V1__SurvivorPosition survivor = NORIKV__INTERNAL__V1__SURVIVOR_POSITION__INIT;
    restore_command command = command_of(STEP(IMPORT), 0);
    command.survivor = &survivor;
    command.records = (Norikv__Internal__V1__RestoredRecord *[]){&record};
    command.n_records = 1;
    cr_expect_eq(apply_restore(&store, &command).err, NK_OK);
    cr_expect(strcmp(store_get(&store, "a"), value) == 0);

    record.key.data = (uint8_t *)"b";
    Norikv__Internal__V1__RestoredRecord second = record;
    second.key.data = (uint8_t *)"c";
    command.records = (Norikv__Internal__V1__RestoredRecord *[]){&record, &second};
    command.n_records = 2;
    cr_expect_eq(apply_restore(&store, &command).err, NK_OK);
    cr_expect_str_eq(store_get(&store, "b"), "new");
    cr_expect_str_eq(store_get(&store, "c"), "new");
    store_stop(&store);
}

Test(kv_restore, ignores_stale_commands)
{
    struct store store;
    store_start(&store);
    cr_expect_eq(step(&store, STEP(ABANDON), 1), NK_OK);
    cr_expect_eq(step(&store, STEP(CLOSE), 1), NK_OK);
    cr_expect_eq(kv_restore(store.kv).phase, KV_PHASE_OPEN);
    cr_expect_eq(step(&store, STEP(CLOSE), 2), NK_OK);
    cr_expect_eq(step(&store, STEP(ABANDON), 1), NK_CONFLICT);
    cr_expect_eq(step(&store, STEP(OPEN), 1), NK_CONFLICT);
    cr_expect_eq(import_key(&store, 1, "a").err, NK_CONFLICT);
    cr_expect_eq(step(&store, STEP(OPEN), 2), NK_OK);
    cr_expect_eq(step(&store, STEP(CLOSE), 2), NK_OK);
    cr_expect_eq(import_key(&store, 2, "a").err, NK_CONFLICT);
    cr_expect_eq(kv_restore(store.kv).phase, KV_PHASE_OPEN);
    cr_expect_str_eq(store_get(&store, "a"), "");
    store_stop(&store);
}

Test(kv_restore, partially_restored_shard_rejects_other_backup_and_stays_closed)
{
    struct store store;
    store_start(&store);
    cr_expect_eq(step(&store, STEP(CLOSE), 1), NK_OK);
    cr_expect_eq(import_key(&store, 1, "a").written, 1);
    restore_command other = command_of(STEP(CLOSE), 2);
    other.backup = BACKUP + 1;
    cr_expect_eq(apply_restore(&store, &other).err, NK_CONFLICT);
    cr_expect_eq(step(&store, STEP(ABANDON), 2), NK_OK);
    cr_expect_eq(kv_restore(store.kv).phase, KV_PHASE_FILLING);
    cr_expect_eq(step(&store, STEP(CLOSE), 3), NK_OK);
    cr_expect_eq(import_key(&store, 3, "a").written, 0);
    cr_expect_eq(step(&store, STEP(OPEN), 3), NK_OK);
    cr_expect_eq(kv_restore(store.kv).phase, KV_PHASE_OPEN);
    store_stop(&store);
}

static void close_for_recovery(struct store *store, uint64_t index)
{
    Norikv__Internal__V1__SurvivorPosition survivor = NORIKV__INTERNAL__V1__SURVIVOR_POSITION__INIT;
    survivor.index = index;
    restore_command command = command_of(STEP(AWAIT), 0);
    command.survivor = &survivor;
    cr_assert_eq(apply_restore(store, &command).err, NK_OK);
}

Test(kv_restore, awaiting_shard_stays_closed_until_a_restore_completes)
{
    struct store store;
    store_start(&store);
    close_for_recovery(&store, 5);
    cr_expect_eq(step(&store, STEP(CLOSE), 1), NK_OK);
    cr_expect_eq(step(&store, STEP(ABANDON), 1), NK_OK);
    close_for_recovery(&store, 9);
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    cr_expect_eq(store_put(&store, "a", "1").err, NK_AWAITING_RESTORE);
    cr_expect_eq(import_key(&store, 0, "a").err, NK_AWAITING_RESTORE);
    cr_expect_eq(kv_restore(store.kv).survivor.index, 5);
    cr_expect_eq(step(&store, STEP(CLOSE), 2), NK_OK);
    cr_expect_eq(step(&store, STEP(OPEN), 2), NK_OK);
    cr_expect_eq(store_put(&store, "a", "1").err, NK_OK);
    store_stop(&store);
}

Test(kv_restore, accept_opens_the_shard_and_rejects_the_rest_of_the_restore)
{
    struct store store;
    store_start(&store);
    cr_expect_eq(step(&store, STEP(CLOSE), 1), NK_OK);
    cr_expect_eq(import_key(&store, 1, "a").written, 1);
    cr_expect_eq(step(&store, STEP(ACCEPT), 0), NK_OK);
    cr_expect_eq(import_key(&store, 1, "b").err, NK_CONFLICT);
    cr_expect_eq(step(&store, STEP(CLEAR), 2), NK_CONFLICT);
    cr_expect_eq(step(&store, STEP(CLEAR), 3), NK_CONFLICT);
    cr_expect_str_eq(store_get(&store, "a"), "old");
    cr_expect_eq(store_put(&store, "b", "1").err, NK_OK);
    store_stop(&store);
}

Test(kv_restore, accept_after_the_last_import_does_not_fail_the_restore)
{
    struct store store;
    store_start(&store);
    cr_expect_eq(step(&store, STEP(CLOSE), 1), NK_OK);
    cr_expect_eq(import_key(&store, 1, "a").written, 1);
    cr_expect_eq(step(&store, STEP(ACCEPT), 0), NK_OK);
    cr_expect_eq(step(&store, STEP(OPEN), 1), NK_OK);

    /* A late duplicate must not open a shard that has been closed again. */
    cr_expect_eq(step(&store, STEP(CLOSE), 3), NK_OK);
    cr_expect_eq(step(&store, STEP(OPEN), 1), NK_CONFLICT);
    cr_expect_eq(store_put(&store, "b", "1").err, NK_RESTORING);
    store_stop(&store);
}

Test(kv_restore, clear_deletes_keys_and_sessions_exactly_once)
{
    struct store store;
    store_start(&store);
    struct request keyed = {KV_OP_PUT, "a", "new", .idempotency_key = "x", .ttl_ms = 900};
    (void)store_apply(&store, &keyed);
    store_flush(&store);

    /* An unfinished restore of another backup does not prevent the replacement. */
    cr_expect_eq(step(&store, STEP(CLOSE), 1), NK_OK);
    cr_expect_eq(import_key(&store, 1, "b").written, 1);
    restore_command close = command_of(STEP(CLOSE), 2);
    close.backup = 0;
    cr_expect_eq(apply_restore(&store, &close).err, NK_OK);
    cr_expect_eq(step(&store, STEP(CLEAR), 3), NK_OK);
    cr_expect_eq(import_key(&store, 3, "a").written, 1);
    cr_expect_eq(step(&store, STEP(CLEAR), 3), NK_OK);
    cr_expect_eq(step(&store, STEP(OPEN), 3), NK_OK);

    /* The tables still have the old records, so the restart must repeat the deletion. */
    store_close(&store);
    store_recover(&store);
    cr_expect_str_eq(store_get(&store, "a"), "old");
    cr_expect_eq(store_count(&store, 'k'), 1);
    cr_expect_eq(store_count(&store, 'x'), 0);
    cr_expect_eq(kv_index_record_count(store.kv), 0);
    cr_expect_not(store_apply(&store, &keyed).replayed);
    store_stop(&store);
}

Test(kv_restore, import_keeps_existing_keys_and_starts_the_ttl)
{
    struct store store;
    store_start(&store);
    (void)store_put(&store, "a", "new");
    cr_expect_eq(import_key(&store, 0, "a").written, 0);
    cr_expect_str_eq(store_get(&store, "a"), "new");
    struct kv_exported record = {
        .key = nk_bytes_of_string("b"), .value = nk_bytes_of_string("x"), .ttl_ms = 100};
    cr_expect_eq(import_record(&store, 0, &record).written, 1);
    store_clock(&store, 1099);
    cr_expect_str_eq(store_get(&store, "b"), "x");
    store_clock(&store, 1100);
    cr_expect_str_eq(store_get(&store, "b"), "");
    store_stop(&store);
}

Test(kv_restore, exports_and_imports_live_keys_and_sessions)
{
    struct store old;
    struct store new;
    store_start(&old);
    store_start(&new);
    struct request keyed = {.op = KV_OP_PUT, .key = "a", .value = "1", .idempotency_key = "x"};
    struct kv_result first = store_apply(&old, &keyed);
    (void)store_apply(&old, &(struct request){KV_OP_PUT, "expires", "2", .ttl_ms = 50});
    (void)store_put(&old, "deleted", "3");
    (void)store_delete(&old, "deleted");
    for (int round = 0; round < 2; round++) {
        struct kv_export *export;
        struct kv_exported record;
        size_t count = 0;
        kv_export_open(old.db, (struct nk_bytes){0}, (struct nk_bytes){0}, true, &export);
        for (; kv_export_next(export, 1050, &record) == NK_OK; count++) {
            cr_expect_eq(import_record(&new, 0, &record).err, NK_OK);
        }
        kv_export_close(&export);
        cr_expect_eq(count, 2);
    }
    cr_expect_eq(store_count(&new, 'k'), 1);
    cr_expect_eq(store_count(&new, 's'), 1);
    struct kv_result again = store_apply(&new, &keyed);
    cr_expect(again.replayed);
    cr_expect(version_equal(again.version, first.version));

    /* The session had used 50 ms of its 500 ms TTL when it was exported. */
    store_clock(&new, 1000 + 450);
    cr_expect_not(store_apply(&new, &keyed).replayed);
    store_stop(&old);
    store_stop(&new);
}

static void append_change_type(void *ctx, const struct kv_change *change)
{
    char *types = ctx;
    types[strlen(types)] = "PDER"[change->type];
}

Test(kv_restore, range_restore_reports_puts_and_full_restore_reports_resets)
{
    struct store store;
    char types[16] = "";
    store_start(&store);
    kv_set_observer(store.kv, (struct kv_observer){.changed = append_change_type, .ctx = types});
    cr_expect_eq(import_key(&store, 0, "a").written, 1);
    cr_expect_eq(import_key(&store, 0, "a").written, 0);
    cr_expect_str_eq(types, "P");
    struct kv_exported expiring = {.key = nk_bytes_of_string("b"), .ttl_ms = 100};
    cr_expect_eq(step(&store, STEP(CLOSE), 1), NK_OK);
    cr_expect_eq(import_record(&store, 1, &expiring).written, 1);
    cr_expect_eq(step(&store, STEP(OPEN), 1), NK_OK);
    cr_expect_eq(step(&store, STEP(OPEN), 1), NK_OK);
    cr_expect_str_eq(types, "PRRR");
    cr_expect_eq(store_count(&store, 'x'), 1);
    store_stop(&store);
}

Test(kv_restore, restores_the_outcome_of_a_transaction_with_its_routing_key)
{
    static const struct request ops[] = {{.op = KV_OP_INCREMENT, .key = "a{tag}", .delta = 4},
                                         {.op = KV_OP_PUT, .key = "b{tag}", .value = "1"}};
    struct request txn = {.op = KV_OP_TXN, .ops = ops, .op_count = 2, .idempotency_key = "x"};
    struct store source;
    struct store target;
    store_start(&source);
    store_start(&target);
    struct kv_result original = store_apply(&source, &txn);
    struct kv_export *export;
    struct kv_exported record;
    kv_export_open(source.db, (struct nk_bytes){0}, (struct nk_bytes){0}, true, &export);
    uint64_t key_hash = 0;
    while (kv_export_next(export, 0, &record) == NK_OK) {
        cr_expect_eq(import_record(&target, 0, &record).err, NK_OK);
        key_hash = record.key_hash;
    }
    kv_export_close(&export);
    cr_expect_eq(key_hash, nk_xxh64(nk_bytes_of_string("tag"), 0));
    struct kv_result retry = store_apply(&target, &txn);
    original.replayed = true;
    cr_expect(result_equal(&retry, &original));
    cr_expect_str_eq(store_get(&target, "a{tag}"), "4");
    store_stop(&source);
    store_stop(&target);
}

Test(kv_restore, restores_a_touch_but_its_outcome_only_in_the_format_of_0_11)
{
    static const struct request touch = {.op = KV_OP_TOUCH, .key = "a", .ttl_ms = 70};
    struct request txn = {.op = KV_OP_TXN, .ops = &touch, .op_count = 1, .idempotency_key = "x"};
    for (size_t upgraded = 0; upgraded < 2; upgraded++) {
        struct store source;
        struct store target;
        store_start(&source);
        store_start(&target);
        target.stamp.uses_0_10_format = !upgraded;
        (void)store_put(&source, "a", "1");
        (void)store_apply(&source, &txn);
        struct kv_export *export;
        struct kv_exported record;
        kv_export_open(source.db, (struct nk_bytes){0}, (struct nk_bytes){0}, true, &export);
        while (kv_export_next(export, 0, &record) == NK_OK) {
            cr_expect(record.session || record.ttl_ms == 70);
            cr_expect_eq(import_record(&target, 0, &record).err, NK_OK);
        }
        kv_export_close(&export);
        cr_expect_str_eq(store_get(&target, "a"), "1");
        cr_expect_eq(store_count(&target, 's'), upgraded);
        store_stop(&source);
        store_stop(&target);
    }
}

Test(kv_restore, export_does_not_read_expired_large_values)
{
    static char value[5001];
    memset(value, 'v', sizeof value - 1);
    struct store store;
    store_start(&store);
    for (char key[] = "a"; key[0] <= 'z'; key[0]++) {
        struct request put = {KV_OP_PUT, key, value, .ttl_ms = key[0] == 'z' ? 0 : 100};
        (void)store_apply(&store, &put);
    }
    store_flush(&store);
    lsm_request_compaction(store.db);
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    struct nk_counter *read_blocks = &lsm_engine_stats(store.engine)->read_blocks;
    uint64_t before = nk_counter_get(read_blocks);
    struct kv_export *export;
    struct kv_exported record;
    kv_export_open(store.db, (struct nk_bytes){0}, (struct nk_bytes){0}, false, &export);
    cr_assert_eq(kv_export_next(export, 2000, &record), NK_OK);
    cr_expect(nk_bytes_equal(record.key, nk_bytes_of_string("z")));
    cr_expect(nk_bytes_equal(record.value, nk_bytes_of_string(value)));
    kv_export_close(&export);
    cr_expect_lt(nk_counter_get(read_blocks) - before, 25, "fewer blocks than expired values");
    store_stop(&store);
}

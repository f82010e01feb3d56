/* After a crash, the shardhost replays its log from the tree's durable position. Every entry must
 * produce the same result as before, and a client's retry must get the original result. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"

#include "store.h"

TestSuite(kv_replay, .timeout = 240);

#define COMMANDS 48

/* Applies the command with the given number from a fixed sequence of puts, creates, deletes,
 * retries and clock commands. */
static void apply_numbered_command(struct store *store, size_t number)
{
    char key[32];
    char session[32];
    (void)snprintf(key, sizeof key, "k%zu", number % 5);

    /* Each idempotency key is used twice. */
    (void)snprintf(session, sizeof session, "s%zu", number / 2);
    struct request request = {.op = KV_OP_PUT, .key = key, .value = "v"};
    store->stamp.time.log_ms = 1000 + 10 * number;
    store->stamp.session_ttl_ms = 300;
    switch (number % 6) {
    case 0:
        request.has_if_match = true;
        break;
    case 1:
        request.ttl_ms = 35;
        break;
    case 2:
    case 3:
        request.key = "counter";
        request.idempotency_key = session;
        break;
    case 4:
        request =
            (struct request){.op = KV_OP_DELETE, .key = "counter", .idempotency_key = session};
        break;
    default:
        request = (struct request){.op = KV_OP_CLOCK};
        break;
    }
    (void)store_apply(store, &request);
}

Test(kv_replay, results_are_independent_of_flushes_and_crashes)
{
    for (size_t flush_at = 0; flush_at <= COMMANDS; flush_at += 3) {
        for (size_t crash_at = flush_at; crash_at <= COMMANDS; crash_at += 5) {
            struct nk_prng prng;
            nk_prng_init(&prng, flush_at * 1000 + crash_at);
            struct store store;
            store_start(&store);
            for (size_t number = 0; number < COMMANDS; number++) {
                if (number == flush_at) {
                    store_flush(&store);
                }
                if (number == crash_at) {
                    store_crash(&store, &prng);
                }
                apply_numbered_command(&store, number);
            }
            /* Applying the whole log to an empty store must produce the same results. */
            struct store other;
            store_start(&other);
            for (size_t i = 0; i < store.entry_count; i++) {
                other.term = store.entries[i].version.term;
                struct kv_result again =
                    store_apply_payload(&other, nk_buf_bytes(&store.entries[i].payload));
                cr_assert(result_equal(&again, &store.entries[i].result),
                          "flush %zu crash %zu: %zu", flush_at, crash_at, i);
            }
            cr_assert_eq(kv_digest(other.kv).hash, kv_digest(store.kv).hash);
            store_stop(&other);
            store_stop(&store);
        }
    }
}

Test(kv_replay, retry_after_crash_is_applied_once)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct store store;
    store_start(&store);
    struct request create = {
        .op = KV_OP_PUT, .key = "a", .value = "1", .idempotency_key = "x", .has_if_match = true};
    struct kv_result first = store_apply(&store, &create);
    store_flush(&store);
    (void)store_put(&store, "b", "1");
    store_crash(&store, &prng);
    store.term++;
    struct kv_result again = store_apply(&store, &create);
    cr_expect_eq(again.err, NK_OK, "a retried create must succeed");
    cr_expect(again.replayed);
    cr_expect(version_equal(again.version, first.version));
    store_stop(&store);
}

/* ---- Failing each file system operation in turn ---- */

struct failing {
    /* The log and results of a run without faults. */
    struct store reference;
    struct nk_buf dump;
};

/* Opens a store on `fs` and replays the reference log from the durable position, flushing
 * periodically and stopping at the first error. If `check` is set, no error is allowed and the
 * final records must match the reference. */
static void replay_log(struct failing *failing, struct sim_fs *fs, bool check)
{
    struct store *reference = &failing->reference;
    struct store store = *reference;
    store.fs = fs;
    store.handle = sim_fs_handle(fs);
    lsm_engine_open(&store.handle, &store.options, &store.engine);
    store.db = NULL;
    store.kv = NULL;
    enum nk_err err = lsm_open(store.engine, STORE_DIRECTORY, &store.db, NULL);
    if (err == NK_OK) {
        struct kv_options options = {.shard = STORE_SHARD, .arena = &reference->arena};
        err = kv_open(store.db, &options, &store.kv);
        cr_assert_eq(err, NK_OK);
    }
    struct lsm_sequence applied = {0, 0};
    struct nk_bytes image;
    if (err == NK_OK) {
        lsm_applied(store.db, &applied, &image);
    }
    for (uint64_t i = applied.index; err == NK_OK && i < reference->entry_count; i++) {
        const struct store_entry *entry = &reference->entries[i];
        struct kv_result result;
        err = kv_apply(store.kv, entry->version, nk_buf_bytes(&entry->payload), NULL, &result);
        if (err == NK_OK) {
            cr_assert(result_equal(&result, &entry->result), "entry %llu",
                      (unsigned long long)i + 1);
        }
        if (err == NK_OK && i % 16 == 15) {
            err = store_flush_some(&store);
        }
    }
    if (check) {
        cr_assert_eq(err, NK_OK, "%s", nk_err_name(err));
        struct nk_buf dump = {0};
        store_dump(&store, &dump);
        cr_assert(nk_bytes_equal(nk_buf_bytes(&dump), nk_buf_bytes(&failing->dump)));
        nk_buf_deinit(&dump);
    }
    store_close(&store);
}

static void run_replay(void *ctx, struct sim_fs *fs)
{
    replay_log(ctx, fs, false);
}

static void check_replay(void *ctx, struct sim_fs *fs)
{
    replay_log(ctx, fs, true);
}

Test(kv_replay, replay_recovers_from_every_disk_failure)
{
    struct failing failing = {0};
    store_start(&failing.reference);
    for (size_t number = 0; number < COMMANDS; number++) {
        apply_numbered_command(&failing.reference, number);
    }
    store_dump(&failing.reference, &failing.dump);
    const struct sim_fs_scenario scenario = {
        .run = run_replay, .check = check_replay, .ctx = &failing};
    cr_expect_gt(sim_fs_every_nth_failure(&scenario, SIM_FS_FAULT_IO, 1), 10);
    cr_expect_gt(sim_fs_every_nth_failure(&scenario, SIM_FS_FAULT_NO_SPACE, 2), 10);
    cr_expect_gt(sim_fs_every_nth_failure(&scenario, SIM_FS_FAULT_POWER_CUT, 3), 10);
    nk_buf_deinit(&failing.dump);
    store_stop(&failing.reference);
}

Test(kv_replay, read_error_fails_apply)
{
    struct store store;
    store_start(&store);
    (void)store_put(&store, "a", "1");
    store_flush(&store);
    store_close(&store);
    store_recover(&store);
    struct request request = {.op = KV_OP_DELETE, .key = "a"};
    struct nk_buf packed = {0};
    struct nk_buf payload = {0};
    request_pack(&request, &packed);
    kv_command_encode(KV_OP_DELETE, &store.stamp, nk_buf_bytes(&packed), &payload);
    sim_fs_fail_at(store.fs, 1, NK_IO);
    cr_expect_eq(store_try(&store, nk_buf_bytes(&payload)), NK_IO);
    nk_buf_deinit(&packed);
    nk_buf_deinit(&payload);
    store_stop(&store);
}

/* ---- File descriptor exhaustion ---- */

static struct nk_fs_ops limited_ops;
static const struct nk_fs_ops *unlimited_ops;
static size_t opens_left;

static enum nk_err open_limited(void *ctx, const char *name, enum nk_fs_open mode,
                                struct nk_file **out_file)
{
    if (opens_left == 0) {
        return NK_BUSY;
    }
    opens_left--;
    return unlimited_ops->open(ctx, name, mode, out_file);
}

/* Starts a store with a cold cache that has a key in one table and its sessions in another. */
static void start_cold(struct store *store)
{
    store_start(store);
    unlimited_ops = store->handle.ops;
    limited_ops = *unlimited_ops;
    limited_ops.open = open_limited;
    store->handle.ops = &limited_ops;
    store->options.open_files_max = 1;
    opens_left = SIZE_MAX;
    static const char *const sessions[] = {"s0", "s1", "s2", "s3"};
    for (size_t i = 0; i < NK_COUNT_OF(sessions); i++) {
        struct request put = {
            .op = KV_OP_PUT, .key = "b", .value = "1", .idempotency_key = sessions[i]};
        (void)store_apply(store, &put);
    }
    store_flush(store);
    (void)store_put(store, "a", "1");
    store_flush(store);
    store_close(store);
    store_recover(store);
}

/* Deletes "a" in a new session. File descriptors are exhausted after `opens` files have been
 * opened, and the command is then retried. Returns the number of retries. */
static size_t delete_with(struct store *store, size_t opens, struct nk_buf *out_dump)
{
    struct request request = {.op = KV_OP_DELETE, .key = "a", .idempotency_key = "s1x"};
    struct nk_buf packed = {0};
    struct nk_buf payload = {0};
    request_pack(&request, &packed);
    store->stamp.time.log_ms += 10;
    kv_command_encode(KV_OP_DELETE, &store->stamp, nk_buf_bytes(&packed), &payload);
    size_t retries = 0;
    enum nk_err err;
    for (opens_left = opens; (err = store_try(store, nk_buf_bytes(&payload))) == NK_BUSY;
         opens_left = SIZE_MAX) {
        retries++;
    }
    cr_assert_eq(err, NK_OK);
    opens_left = SIZE_MAX;
    store_dump(store, out_dump);
    nk_buf_deinit(&packed);
    nk_buf_deinit(&payload);
    return retries;
}

Test(kv_replay, apply_can_be_retried_after_descriptor_exhaustion)
{
    struct store store;
    struct nk_buf expected = {0};
    start_cold(&store);
    cr_assert_eq(delete_with(&store, SIZE_MAX, &expected), 0);
    store_stop(&store);
    size_t opens = 0;
    for (size_t retries = 1; retries > 0; opens++) {
        struct nk_buf dump = {0};
        start_cold(&store);
        retries = delete_with(&store, opens, &dump);
        cr_expect(nk_bytes_equal(nk_buf_bytes(&dump), nk_buf_bytes(&expected)), "after %zu files",
                  opens);
        nk_buf_deinit(&dump);
        store_stop(&store);
    }
    cr_expect_geq(opens, 3, "both tables are read");
    nk_buf_deinit(&expected);
}

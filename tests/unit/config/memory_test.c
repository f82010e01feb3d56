/* Tests how the memory limit is divided. */

#include <criterion/criterion.h>

#include "common/base/limits.h"

#include "loading.h"

TestSuite(config_memory, .timeout = 5);

static struct loading load(const char *role, uint64_t memory_mib, const char *yaml)
{
    static const char *const flags[] = {"--node-id=n1", "--data-dir=/d", NULL};
    struct loading loading = {
        .yaml = yaml, .flags = flags, .role = role, .memory_bytes = memory_mib * NK_MIB};
    loading_run(&loading);
    return loading;
}

static uint64_t cache_bytes(const struct nk_config *config)
{
    return config->lsm.block_cache_bytes + config->lsm.write_buffer_total_bytes +
           config->raft.entry_cache_bytes + config->watch.history_bytes;
}

Test(config_memory, the_defaults_apply_where_they_fit)
{
    struct nk_config defaults;
    nk_config_defaults(&defaults);
    struct loading loading = load("server", 2560, NULL);
    cr_expect_eq(cache_bytes(loading.config), cache_bytes(&defaults));
    cr_expect_eq(loading.config->lsm.memtable_bytes, defaults.lsm.memtable_bytes);
    loading_end(&loading);

    loading = load("server", 2048, "lsm: {max_background_jobs: 4}");
    cr_expect_eq(cache_bytes(loading.config), cache_bytes(&defaults));
    loading_end(&loading);

    loading = load("server", 8192, NULL);
    cr_expect_eq(cache_bytes(loading.config), cache_bytes(&defaults));
    cr_expect_eq(loading.config->lsm.max_background_jobs, 0);
    cr_expect_eq(loading.config->memory.client_bytes, NK_GATEWAY_CLIENT_BYTES_MAX);
    cr_expect_eq(loading.config->memory.scan_bytes, NK_SHARDHOST_SCAN_BYTES_MAX);
    loading_end(&loading);
}

Test(config_memory, every_accepted_limit_is_respected)
{
    uint64_t previous_bytes = 0;
    for (uint64_t mib = 384; mib <= 4096; mib += 64) {
        struct loading loading = load("server", mib, NULL);
        cr_assert_eq(loading.err, NK_OK, "%s", loading.error.text);
        const struct nk_config *config = loading.config;
        cr_expect_eq(config->memory.limit_bytes, mib * NK_MIB);
        cr_expect_leq(config->memory.needed_bytes, config->memory.limit_bytes);
        cr_expect_lt(cache_bytes(config), config->memory.limit_bytes / 2);
        cr_expect_geq(cache_bytes(config), previous_bytes);
        cr_expect_leq(config->lsm.memtable_bytes, config->lsm.write_buffer_total_bytes / 4);
        previous_bytes = cache_bytes(config);
        loading_end(&loading);
    }
}

Test(config_memory, a_standalone_process_has_the_limit_to_itself)
{
    struct loading node = load("server", 512, NULL);
    struct loading shardhost = load("shardhost", 512, NULL);
    struct loading gateway = load("gateway", 512, NULL);
    cr_expect_gt(cache_bytes(shardhost.config), cache_bytes(node.config));
    cr_expect_gt(gateway.config->memory.client_bytes, node.config->memory.client_bytes);

    static const char *const flags[] = {"--node-id=n1", "--data-dir=/d", "--as-child",
                                        "127.0.0.1:0", NULL};
    struct loading child = {.flags = flags, .role = "shardhost", .memory_bytes = 512 * NK_MIB};
    loading_run(&child);
    cr_expect_eq(cache_bytes(child.config), cache_bytes(node.config));
    cr_expect_gt(child.config->memory.process_bytes, cache_bytes(child.config));
    cr_expect_lt(child.config->memory.process_bytes, node.config->memory.process_bytes);
    loading_end(&child);
    loading_end(&gateway);
    loading_end(&shardhost);
    loading_end(&node);
}

Test(config_memory, explicit_settings_are_kept_and_the_others_make_up_for_them)
{
    struct loading plain = load("server", 1024, NULL);
    struct loading loading = load("server", 1024, "lsm: {block_cache_bytes: 500MiB}");
    cr_expect_eq(loading.config->lsm.block_cache_bytes, 500 * NK_MIB);
    cr_expect_lt(loading.config->lsm.write_buffer_total_bytes,
                 plain.config->lsm.write_buffer_total_bytes);
    cr_expect_leq(loading.config->memory.needed_bytes, 1024 * NK_MIB);
    loading_end(&loading);
    loading_end(&plain);

    loading = load("server", 512, "lsm: {block_cache_bytes: 1GiB, memtable_bytes: 128MiB}");
    cr_expect_eq(loading.config->lsm.block_cache_bytes, NK_GIB);
    cr_expect_eq(loading.config->lsm.memtable_bytes, 128 * NK_MIB);
    cr_expect_eq(loading.config->lsm.write_buffer_total_bytes, 128 * NK_MIB);
    cr_expect_gt(loading.config->memory.needed_bytes, NK_GIB);
    loading_end(&loading);
}

Test(config_memory, the_setting_overrides_the_detected_limit)
{
    struct loading detected = load("server", 512, NULL);
    struct loading loading = load("server", 65536, "memory: {limit_bytes: 512MiB}");
    cr_expect_eq(cache_bytes(loading.config), cache_bytes(detected.config));
    loading_end(&loading);
    loading_end(&detected);
}

static void expect_sizes(struct loading loading, uint64_t cache_mib, uint64_t write_buffer_mib)
{
    cr_assert_eq(loading.err, NK_OK, "%s", loading.error.text);
    cr_expect_eq(loading.config->lsm.block_cache_bytes, cache_mib * NK_MIB);
    cr_expect_eq(loading.config->lsm.write_buffer_total_bytes, write_buffer_mib * NK_MIB);
    cr_expect_eq(loading.config->lsm.memtable_bytes, 64 * NK_MIB);
    cr_expect_leq(loading.config->memory.needed_bytes, loading.config->memory.limit_bytes);
    loading_end(&loading);
}

Test(config_memory, the_cache_and_the_write_buffer_grow_with_an_explicit_or_cgroup_limit)
{
    expect_sizes(load("server", 65536, NULL), 256, 256);
    expect_sizes(load("server", 65536, "memory: {limit_bytes: 2560MiB}"), 320, 320);
    expect_sizes(load("server", 65536, "memory: {limit_bytes: 32GiB}"), 4096, 1024);
    expect_sizes(
        load("server", 65536, "{memory: {limit_bytes: 32GiB}, lsm: {block_cache_bytes: 8MiB}}"), 8,
        1024);
    struct loading cgroup = {.memory_bytes = 4 * NK_GIB, .has_cgroup_limit = true};
    loading_yaml(&cgroup, "");
    expect_sizes(cgroup, 512, 512);
}

Test(config_memory, the_defaults_do_not_grow_with_memory_that_is_not_available)
{
    expect_sizes(load("server", 4096, "memory: {limit_bytes: 64GiB}"), 512, 512);
    expect_sizes(load("server", 0, "memory: {limit_bytes: 64GiB}"), 8192, 1024);
}

Test(config_memory, a_raised_default_shrinks_for_an_explicit_setting)
{
    struct loading loading =
        load("server", 65536, "{memory: {limit_bytes: 8GiB}, lsm: {block_cache_bytes: 5GiB}}");
    cr_expect_lt(loading.config->lsm.write_buffer_total_bytes, NK_GIB);
    cr_expect_eq(loading.config->lsm.memtable_bytes, 64 * NK_MIB);
    cr_expect_leq(loading.config->memory.needed_bytes, 8 * NK_GIB);
    loading_end(&loading);
}

Test(config_memory, a_small_limit_reduces_the_background_jobs_of_a_large_machine)
{
    struct loading loading = load("server", 512, NULL);
    cr_expect_geq(loading.config->lsm.max_background_jobs, 2);
    cr_expect_lt(loading.config->lsm.max_background_jobs, LOADING_CPU_COUNT);
    loading_end(&loading);
}

Test(config_memory, a_limit_that_is_too_small_is_rejected)
{
    struct loading loading = load("server", 128, NULL);
    cr_expect_eq(loading.err, NK_INVALID);
    cr_expect_not_null(strstr(loading.error.text, "128 MiB are available, but a node with 1024 "
                                                  "shards needs at least"));
    loading = load("gateway", 65536, "memory: {limit_bytes: 32MiB}");
    cr_expect_not_null(strstr(loading.error.text, "n.yaml:1: memory.limit_bytes is too small"));
    loading = load("server", 384, "cluster: {total_shards: 8192}");
    cr_expect_eq(loading.err, NK_INVALID);
    loading = load("gossip", 32, NULL);
    cr_expect_eq(loading.err, NK_OK);
    loading_end(&loading);
}

Test(config_memory, the_default_log_segment_grows_with_the_write_buffer)
{
    static const struct {
        const char *file;
        uint64_t segment_mib;
    } cases[] = {
        {"lsm: {write_buffer_total_bytes: 64MiB}", 128},
        {"lsm: {write_buffer_total_bytes: 1GiB}", 512},
        {"lsm: {write_buffer_total_bytes: 16GiB}", 4096},
        {"lsm: {write_buffer_total_bytes: 1GiB}\nraft: {segment_bytes: 128MiB}", 128},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct loading loading = load("server", 65536, cases[i].file);
        cr_expect_eq(loading.config->raft.segment_bytes, cases[i].segment_mib * NK_MIB, "case %zu",
                     i);
        loading_end(&loading);
    }
}

/* Tests each value type through a key of that type. */

#include <stdio.h>

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "common/config/config.h"

#include "loading.h"

TestSuite(config_value, .timeout = 10);

/* Returns whether `--set key=text` is accepted. */
static bool accepts(const char *key, const char *text)
{
    struct nk_buf flag;
    nk_buf_init(&flag);
    nk_buf_append_string(&flag, "--set=");
    nk_buf_append_string(&flag, key);
    nk_buf_append_u8(&flag, '=');
    nk_buf_append_string(&flag, text);
    nk_buf_append_u8(&flag, 0);
    const char *const flags[] = {(const char *)flag.data, NULL};
    bool names_node = strcmp(key, "node_id") == 0;
    bool names_data = strcmp(key, "data_dir") == 0;
    struct loading loading = {.flags = flags,
                              .yaml = names_node   ? "data_dir: /d"
                                      : names_data ? "node_id: n"
                                                   : "node_id: n\ndata_dir: /d"};
    loading_run(&loading);
    bool accepted = loading.err == NK_OK;
    loading_end(&loading);
    nk_buf_deinit(&flag);
    return accepted;
}

struct value_case {
    const char *key;
    const char *text;
    bool valid;
};

static void check(const struct value_case *cases, size_t count)
{
    for (size_t i = 0; i < count; i++) {
        cr_expect_eq(accepts(cases[i].key, cases[i].text), cases[i].valid, "case %zu: %s=%s", i,
                     cases[i].key, cases[i].text);
    }
}

Test(config_value, numbers_must_be_decimal_and_in_range)
{
    static const struct value_case cases[] = {
        {"cluster.total_shards", "1", true},
        {"cluster.total_shards", "8192", true},
        {"cluster.total_shards", "0", false},
        {"cluster.total_shards", "8193", false},
        {"cluster.total_shards", "-1", false},
        {"cluster.total_shards", "1.0", false},
        {"cluster.total_shards", "0x10", false},
        {"cluster.total_shards", " 1", false},
        {"cluster.total_shards", "1k", false},
        {"cluster.total_shards", "", false},
        {"raft.entry_cache_entries_per_shard", "4294967295", true},
        {"raft.entry_cache_entries_per_shard", "18446744073709551616", false},
        {"server.http_port_step", "0", true},
    };
    check(cases, NK_COUNT_OF(cases));
}

struct size_case {
    const char *text;
    uint64_t size;
};

Test(config_value, sizes_accept_binary_units)
{
    static const struct size_case cases[] = {
        {"67108864", 64 * NK_MIB}, {"64MiB", 64 * NK_MIB}, {"64 MiB", 64 * NK_MIB},
        {"65536KiB", 64 * NK_MIB}, {"2GiB", 2 * NK_GIB},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        char yaml[128];
        (void)snprintf(yaml, sizeof yaml, "disk: {reserve_bytes: %s}", cases[i].text);
        struct loading loading = {0};
        loading_yaml(&loading, yaml);
        cr_expect_eq(loading.config->disk.reserve_bytes, cases[i].size, "case %zu", i);
        loading_end(&loading);
    }
    static const struct value_case wrong[] = {
        {"disk.reserve_bytes", "1TiB", true},         {"disk.reserve_bytes", "64MB", false},
        {"disk.reserve_bytes", "64mib", false},       {"disk.reserve_bytes", "64M", false},
        {"disk.reserve_bytes", "MiB", false},         {"disk.reserve_bytes", "64  MiB", false},
        {"disk.reserve_bytes", "64 ", false},         {"disk.reserve_bytes", "1.5MiB", false},
        {"disk.reserve_bytes", "2TiB", false},        {"disk.reserve_bytes", "16777216TiB", false},
        {"disk.reserve_bytes", "16777217TiB", false},
    };
    check(wrong, NK_COUNT_OF(wrong));
}

Test(config_value, bools_have_the_spellings_of_yaml)
{
    static const char *const spellings[][2] = {
        {"false", "true"}, {"False", "True"}, {"FALSE", "TRUE"}, {"no", "yes"},
        {"No", "Yes"},     {"off", "on"},     {"OFF", "ON"},     {"n", "Y"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(spellings); i++) {
        for (size_t value = 0; value < 2; value++) {
            char yaml[128];
            (void)snprintf(yaml, sizeof yaml, "backup.await_restore: %s", spellings[i][value]);
            struct loading loading = {0};
            loading_yaml(&loading, yaml);
            cr_expect_eq(loading.config->backup.await_restore, value, "%s", yaml);
            loading_end(&loading);
        }
    }
    static const struct value_case cases[] = {
        {"telemetry.prometheus.enabled", "tru", false},
        {"telemetry.prometheus.enabled", "none", false},
        {"telemetry.prometheus.enabled", "1", false},
        {"telemetry.prometheus.enabled", "", false},
    };
    check(cases, NK_COUNT_OF(cases));
}

Test(config_value, validates_node_ids)
{
    static const struct value_case cases[] = {
        {"node_id", "a", true},
        {"node_id", "Node-0_x.y", true},
        {"node_id", "", false},
        {"node_id", "a b", false},
        {"node_id", "a/b", false},
        {"node_id", "n\xc3\xb6", false},
        {"node_id", "0123456789012345678901234567890123456789012345678901234567890123", true},
        {"node_id", "01234567890123456789012345678901234567890123456789012345678901234", false},
    };
    check(cases, NK_COUNT_OF(cases));
}

Test(config_value, paths_must_be_printable_utf8)
{
    static const struct value_case cases[] = {
        {"data_dir", "/var/lib/nori kv", true},
        {"data_dir", "relative", true},
        {"data_dir", "/sch\xc3\xb6n", true},
        {"data_dir", "", false},
        {"data_dir", "/a\nb", false},
        {"data_dir", "/a\x7f", false},
        {"data_dir", "/\xf0\x9f\x8c\x8a", true},
        /* A C1 control character and a line separator are rejected. */
        {"data_dir", "/\xc2\x88", false},
        {"data_dir", "/\xe2\x80\xa8", false},

        /* The remaining values are not valid UTF-8. */
        {"data_dir", "/\xff", false},
        {"data_dir", "/\xc3", false},
        {"data_dir", "/\xc3(", false},
        {"data_dir", "/\xc0\xaf", false},
        {"data_dir", "/\xed\xa0\x80", false},
        {"data_dir", "/\xf4\x90\x80\x80", false},
    };
    check(cases, NK_COUNT_OF(cases));
}

Test(config_value, allows_port_0_only_for_listening)
{
    static const struct value_case cases[] = {
        {"rpc_addr", "host:0", true},
        {"http_addr", "[::]:0", true},
        {"http_addr", "", false},
        {"advertise_rpc_addr", "", true},
        {"advertise_rpc_addr", "host:1", true},
        {"advertise_rpc_addr", "host:0", false},
        {"cluster.seed_nodes", "", true},
        {"cluster.seed_nodes", "a:1", true},
        {"cluster.seed_nodes", "a:0", false},
        {"cluster.seed_nodes", "tcp://a:1", false},
        {"cluster.seed_nodes", "a:1,", false},
        {"cluster.seed_nodes", ",", false},
        {"cluster.seed_nodes", "  ", true},
    };
    check(cases, NK_COUNT_OF(cases));
}

Test(config_value, host_rejects_port_and_brackets)
{
    static const struct value_case cases[] = {
        {"advertise_host", "", true},
        {"advertise_host", "node-0.example", true},
        {"advertise_host", "10.0.0.1", true},
        {"advertise_host", "fd00::1", true},
        {"advertise_host", "fe80::1%eth0", true},
        {"advertise_host", "host:1", false},
        {"advertise_host", "[fd00::1]", false},
        {"advertise_host", "a b", false},
        {"advertise_host", "1.2.3", false},
        {"advertise_host", "%", false},
    };
    check(cases, NK_COUNT_OF(cases));
    char host[256];
    memset(host, 'a', sizeof host);

    /* With this length, "tcp://[host]:65535" has exactly 255 bytes. */
    host[241] = '\0';
    cr_expect(accepts("advertise_host", host));
    host[241] = 'a';
    host[242] = '\0';
    cr_expect_not(accepts("advertise_host", host));
}

Test(config_value, lists_are_limited_to_64_items)
{
    char text[1024];
    size_t size = 0;
    for (size_t i = 0; i < 64; i++) {
        memcpy(text + size, "a:1,", 4);
        size += 4;
    }
    text[size - 1] = '\0';
    cr_expect(accepts("cluster.seed_nodes", text));
    text[size - 1] = ',';
    memcpy(text + size, "a:1", 4);
    cr_expect_not(accepts("cluster.seed_nodes", text));
}

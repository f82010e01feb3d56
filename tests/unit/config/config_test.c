/* Tests flags, environment variables and the precedence of the sources. */

#include "common/config/config.h"

#include <criterion/criterion.h>

#include "common/base/units.h"

#include "loading.h"

TestSuite(config, .timeout = 5);

Test(config, has_documented_defaults)
{
    struct nk_config config;
    nk_config_defaults(&config);
    cr_expect_str_eq(config.node_id, "");
    cr_expect_str_eq(config.rpc_addr, "0.0.0.0:7447");
    cr_expect_str_eq(config.http_addr, "0.0.0.0:8080");
    cr_expect_str_eq(config.advertise_rpc_addr, "");
    cr_expect_str_eq(config.data_dir, "");
    cr_expect_eq(config.cluster.seed_nodes.count, 0);
    cr_expect_eq(config.cluster.seed_nodes.count, 0);
    cr_expect_eq(config.cluster.total_shards, 1024);
    cr_expect_eq(config.cluster.replication_factor, 3);
    cr_expect_eq(config.server.http_port_step, 100);
    cr_expect(config.telemetry.prometheus.enabled);
    cr_expect_eq(config.raft.heartbeat_ms, 100);
    cr_expect_eq(config.raft.election_timeout_min_ms, 400);
    cr_expect_eq(config.raft.election_timeout_max_ms, 600);
    cr_expect_eq(config.raft.lease_ms, 360);
    cr_expect_eq(config.raft.max_entries_per_append, 1000);
    cr_expect_eq(config.raft.entry_cache_bytes, 256 * NK_MIB);
    cr_expect_eq(config.raft.entry_cache_entries_per_shard, 1000000);
    cr_expect_eq(config.raft.snapshot_chunk_bytes, NK_MIB);
    cr_expect_eq(config.raft.max_pending_read_index, 0);
    cr_expect_not(config.raft.lease_reads);
    cr_expect_eq(config.raft.apply_batch_size, 100);
    cr_expect_eq(config.raft.segment_bytes, 128 * NK_MIB);
    cr_expect_eq(config.lsm.fanout, 10);
    cr_expect_eq(config.lsm.max_levels, 7);
    cr_expect_eq(config.lsm.l0_slowdown_files, 6);
    cr_expect_eq(config.lsm.l0_stop_files, 12);
    cr_expect_eq(config.lsm.table_bytes, 16 * NK_MIB);
    cr_expect_eq(config.lsm.memtable_bytes, 64 * NK_MIB);
    cr_expect_eq(config.lsm.write_buffer_total_bytes, 256 * NK_MIB);
    cr_expect_eq(config.lsm.block_cache_bytes, 256 * NK_MIB);
    cr_expect_eq(config.lsm.filter_bits_per_key, 10);
    cr_expect_eq(config.lsm.compression, NK_CONFIG_COMPRESSION_LZ4);
    cr_expect_eq(config.lsm.max_background_jobs, 0);
    cr_expect_eq(config.lsm.rate_limit_bytes_per_s, 0);
    cr_expect_eq(config.limits.max_key_bytes, 1024);
    cr_expect_eq(config.limits.max_value_bytes, NK_MIB);
    cr_expect_eq(config.limits.request_max_bytes, 2 * NK_MIB);
    cr_expect_eq(config.limits.max_staleness_ms, 1000);
    cr_expect_eq(config.limits.idempotency_ttl_ms, 86400000);
    cr_expect_eq(config.limits.request_timeout_ms, 5000);
    cr_expect_eq(config.limits.http_idle_timeout_ms, 75000);
    cr_expect_eq(config.disk.reserve_bytes, 256 * NK_MIB);
    cr_expect_eq(config.log.level, NK_CONFIG_LOG_INFO);
    cr_expect_eq(config.log.format, NK_CONFIG_LOG_JSON);
}

Test(config, later_sources_take_precedence)
{
    static const char *const environment[] = {"PATH=/bin", "NORIKV_CLUSTER_TOTAL_SHARDS=64",
                                              "NORIKV_LOG_LEVEL=warn", NULL};
    static const char *const flags[] = {"--log-level", "error", NULL};
    struct loading loading = {.yaml = "node_id: n1\ndata_dir: /d\nlog: {level: debug}\n"
                                      "cluster: {total_shards: 16}\nraft: {heartbeat_ms: 50}\n",
                              .environment = environment,
                              .flags = flags};
    loading_run(&loading);
    cr_assert_eq(loading.err, NK_OK, "%s", loading.error.text);
    cr_expect_eq(loading.config->raft.heartbeat_ms, 50, "file over default");
    cr_expect_eq(loading.config->cluster.total_shards, 64, "environment over file");
    cr_expect_eq(loading.config->log.level, NK_CONFIG_LOG_ERROR, "flag over environment");
    loading_end(&loading);
}

Test(config, dedicated_flags_set_their_keys)
{
    static const char *const flags[] = {"--node-id",
                                        "node0",
                                        "--rpc-addr=127.0.0.1:6000",
                                        "--http-addr",
                                        "127.0.0.1:8081",
                                        "--data-dir",
                                        "/var/lib/norikv",
                                        "--seed-nodes",
                                        "",
                                        "--total-shards",
                                        "7",
                                        "--replication-factor=5",
                                        "--log-level",
                                        "debug",
                                        "--config",
                                        "other.yaml",
                                        "--print-config",
                                        NULL};
    struct loading loading = {.flags = flags};
    loading_run(&loading);
    cr_assert_eq(loading.err, NK_OK, "%s", loading.error.text);
    cr_expect_str_eq(loading.config->node_id, "node0");
    cr_expect_str_eq(loading.config->rpc_addr, "127.0.0.1:6000");
    cr_expect_str_eq(loading.config->http_addr, "127.0.0.1:8081");
    cr_expect_str_eq(loading.config->data_dir, "/var/lib/norikv");
    cr_expect_eq(loading.config->cluster.seed_nodes.count, 0);
    cr_expect_eq(loading.config->cluster.total_shards, 7);
    cr_expect_eq(loading.config->cluster.replication_factor, 5);
    cr_expect_eq(loading.config->log.level, NK_CONFIG_LOG_DEBUG);
    loading_end(&loading);
}

Test(config, grpc_addr_is_an_alias)
{
    static const char *const flags[] = {"--node-id=a", "--data-dir=/d", "--grpc-addr=[::1]:1",
                                        NULL};
    struct loading loading = {.flags = flags};
    loading_run(&loading);
    cr_assert_eq(loading.err, NK_OK, "%s", loading.error.text);
    cr_expect_str_eq(loading.config->rpc_addr, "[::1]:1");
    loading_end(&loading);
    static const char *const both[] = {"--grpc-addr=a:1", "--rpc-addr=a:1", NULL};
    expect_flags_rejected(
        both, "flag --rpc-addr: rpc_addr is set twice; it is also set at flag --rpc-addr");
}

Test(config, set_flag_sets_any_key)
{
    static const char *const flags[] = {"--set", "raft.lease_ms=300",
                                        "--set=cluster.seed_nodes=a:1, b:2", NULL};
    struct loading loading = {.flags = flags};
    loading_yaml(&loading, "");
    cr_expect_eq(loading.config->raft.lease_ms, 300);
    cr_assert_eq(loading.config->cluster.seed_nodes.count, 2);
    cr_expect_str_eq(loading.config->cluster.seed_nodes.items[0], "a:1");
    cr_expect_str_eq(loading.config->cluster.seed_nodes.items[1], "b:2");
    loading_end(&loading);
}

/* A container's configuration file may contain a placeholder that the environment overrides. */
Test(config, overridden_values_are_not_validated)
{
    static const char yaml[] =
        "node_id: \"$(POD_NAME)\"\ndata_dir: {}\nlog: {level: [a, b]}\n"
        "rpc_addr:\ncluster:\n  total_shards: many\n  seed_nodes: [x, [y]]\n";
    static const char *const environment[] = {"NORIKV_NODE_ID=n1", "NORIKV_TOTAL_SHARDS=none",
                                              "NORIKV_SEED_NODES=", "NORIKV_LOG_LEVEL=warn", NULL};
    static const char *const flags[] = {"--data-dir=/d", "--rpc-addr=a:1", "--total-shards=8",
                                        NULL};
    struct loading loading = {.yaml = yaml, .environment = environment, .flags = flags};
    loading_run(&loading);
    cr_assert_eq(loading.err, NK_OK, "%s", loading.error.text);
    cr_expect_str_eq(loading.config->node_id, "n1");
    cr_expect_eq(loading.config->cluster.total_shards, 8);
    loading_end(&loading);

    /* Without its flag, the invalid data_dir takes effect. */
    loading.flags = flags + 1;
    loading_run(&loading);
    cr_expect_eq(loading.err, NK_INVALID);
    cr_expect_not_null(strstr(loading.error.text, "n.yaml:2: data_dir: \"{...}\" is invalid"), "%s",
                       loading.error.text);
}

Test(config, accepts_variable_aliases)
{
    static const char *const environment[] = {"NORIKV_SEED_NODES=a:1,b:2", "NORIKV_TOTAL_SHARDS=16",
                                              "NORIKV_REPLICATION_FACTOR=1", NULL};
    struct loading loading = {.environment = environment};
    loading_yaml(&loading, "telemetry: {prometheus: {enabled: true, port: 9090},\n"
                           "            otlp: {enabled: true, endpoint: \"http://otel:4317\"}}\n");
    cr_expect_eq(loading.config->cluster.seed_nodes.count, 2);
    cr_expect_eq(loading.config->cluster.total_shards, 16);
    cr_expect_eq(loading.config->cluster.replication_factor, 1);
    cr_expect(loading.config->telemetry.otlp.enabled);
    loading_end(&loading);
    expect_variable_rejected("NORIKV_TOTAL_SHARDS=0",
                             "environment NORIKV_TOTAL_SHARDS: cluster.total_shards: \"0\" is "
                             "invalid; it must be an integer from 1 to 8192");
}

Test(config, a_name_alias_sets_the_same_key_in_every_source)
{
    static const char *const environment[] = {"NORIKV_RAFT_SNAPSHOT_LOG_BYTES=3MiB",
                                              "NORIKV_RAFT_SNAPSHOT_ENTRY_COUNT=3", NULL};
    static const char *const flags[] = {"--set", "raft.snapshot_log_bytes=4MiB", NULL};
    struct loading loading = {0};
    loading_yaml(&loading, "raft: {snapshot_log_bytes: 2MiB, snapshot_entry_count: 2}\n");
    cr_expect_eq(loading.config->raft.entry_cache_bytes, 2 * NK_MIB);
    cr_expect_eq(loading.config->raft.entry_cache_entries_per_shard, 2);
    loading_end(&loading);

    loading = (struct loading){.environment = environment};
    loading_yaml(&loading, "raft: {entry_cache_bytes: 2MiB, entry_cache_entries_per_shard: 2}\n");
    cr_expect_eq(loading.config->raft.entry_cache_bytes, 3 * NK_MIB);
    cr_expect_eq(loading.config->raft.entry_cache_entries_per_shard, 3);
    loading_end(&loading);

    loading = (struct loading){.environment = environment, .flags = flags};
    loading_yaml(&loading, "");
    cr_expect_eq(loading.config->raft.entry_cache_bytes, 4 * NK_MIB);
    loading_end(&loading);
}

Test(config, rejects_a_name_and_its_alias_in_one_source)
{
    expect_rejected("raft.entry_cache_bytes: 2MiB\nraft.snapshot_log_bytes: 2MiB\n",
                    "n.yaml:4: raft.entry_cache_bytes is set twice; it is also set at n.yaml:3");
}

/* norikv-server passes its own arguments to each role and appends the role's HTTP address. */
Test(config, as_child_overrides_http_addr)
{
    static const char *const flags[] = {"n.yaml", "--as-child", "127.0.0.1:8180",
                                        "--http-addr=127.0.0.1:8080", NULL};
    struct loading loading = {.flags = flags};
    loading_yaml(&loading, "");
    cr_expect_str_eq(loading.config->http_addr, "127.0.0.1:8180");
    cr_expect(loading.config->server.supervised);
    loading_end(&loading);
    struct nk_config_command command = {0};
    struct nk_config_error error;
    cr_assert_eq(nk_config_read_command(flags, 4, &command, &error), NK_OK);
    cr_expect_str_eq(command.config_file, "n.yaml");
}

Test(config, allows_http_port_fallback_only_on_loopback)
{
    static const char *const as_child[] = {"--as-child", "0.0.0.0:8180", NULL};
    static const char *const with_address[] = {"--http-addr", "0.0.0.0:8080", NULL};
    static const struct {
        const char *yaml;
        const char *const *flags;
        bool any;
    } cases[] = {
        {"rpc_addr: 127.0.0.1:7447\n", NULL, true},
        {"rpc_addr: localhost:7447\n", as_child, true},
        {"rpc_addr: '[::1]:7447'\n", NULL, true},
        {"rpc_addr: 127.0.0.1:7447\n", with_address, false},
        {"rpc_addr: 127.0.0.1:7447\nhttp_addr: 0.0.0.0:8080\n", as_child, false},
        {"rpc_addr: 10.0.0.1:7447\n", NULL, false},
        {"", NULL, false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct loading loading = {.flags = cases[i].flags};
        loading_yaml(&loading, cases[i].yaml);
        cr_expect_eq(loading.config->server.any_http_port, cases[i].any, "case %zu", i);
        loading_end(&loading);
    }
}

Test(config, loopback_rpc_address_makes_http_default_to_loopback)
{
    static const struct {
        const char *yaml;
        const char *http_addr;
    } cases[] = {
        {"rpc_addr: 127.0.0.2:9000\n", "127.0.0.2:8080"},
        {"rpc_addr: localhost:7447\n", "localhost:8080"},
        {"rpc_addr: '[::1]:7447'\n", "[::1]:8080"},
        {"rpc_addr: 127.0.0.1:7447\nhttp_addr: 0.0.0.0:8080\n", "0.0.0.0:8080"},
        {"rpc_addr: 10.0.0.1:7447\n", "127.0.0.1:8080"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct loading loading = {0};
        loading_yaml(&loading, cases[i].yaml);
        cr_expect_str_eq(loading.config->http_addr, cases[i].http_addr);
        loading_end(&loading);
    }
}

Test(config, suggests_a_setting_for_a_misspelled_variable)
{
    static const struct {
        const char *entry;
        const char *suggestion;
    } cases[] = {
        {"NORIKV_DATADIR=/d", "NORIKV_DATADIR is not a setting; did you mean NORIKV_DATA_DIR?"},
        {"NORIKV_GRPC_ADDR=a:1", "did you mean NORIKV_RPC_ADDR?"},
        {"NORIKV_SEED_NODE=a:1", "did you mean NORIKV_CLUSTER_SEED_NODES?"},
        {"NORIKV_LEASE_MS=300", "did you mean NORIKV_RAFT_LEASE_MS?"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        char memory[256];
        struct nk_text text;
        nk_text_init(&text, memory, sizeof memory);
        cr_expect_eq(nk_config_classify_variable(cases[i].entry, &text),
                     NK_CONFIG_VARIABLE_MISSPELLED, "%s", cases[i].entry);
        cr_expect_not_null(strstr(memory, cases[i].suggestion), "%s", memory);
    }
}

Test(config, does_not_warn_about_variables_of_kubernetes_or_norikvctl)
{
    static const char *const unrelated[] = {
        "NORIKV_ADDR=a:1",       "NORIKV_PORT=tcp://a:1",
        "NORIKV_SERVICE_HOST=a", "NORIKV_SERVICE_PORT=1",
        "NORIKV_ADMIN_PORT=1",   "NORIKV_PORT_7447_TCP_ADDR=a",
        "NORIKVCTL_KEY_FILE=f",  "NORIKV_=",
        "DATA_DIR=/d",
    };
    char memory[256];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    for (size_t i = 0; i < NK_COUNT_OF(unrelated); i++) {
        cr_expect_eq(nk_config_classify_variable(unrelated[i], &text), NK_CONFIG_VARIABLE_UNRELATED,
                     "%s", unrelated[i]);
    }
    cr_expect_eq(nk_config_classify_variable("NORIKV_SEED_NODES=", &text),
                 NK_CONFIG_VARIABLE_SETTING);
    cr_expect_eq(text.size, 0);
}

Test(config, rejects_multiple_files)
{
    static const char *const flags[] = {"a.yaml", "--config", "b.yaml"};
    struct nk_config_command command;
    struct nk_config_error error;
    cr_expect_eq(nk_config_read_command(flags, 3, &command, &error), NK_INVALID);
    cr_expect_str_eq(
        error.text,
        "multiple configuration files given: \"a.yaml\" and \"b.yaml\"; specify only one");
}

struct flags_case {
    const char *flags[3];
    const char *line;
};

Test(config, reports_invalid_flags)
{
    static const struct flags_case cases[] = {
        {{"--bogus", "1"}, "flag --bogus: unknown flag; see --help"},
        {{""}, "flag : unknown flag; see --help"},
        {{"--node-id"}, "flag --node-id: requires a value"},
        {{"--help=1"}, "flag --help: takes no value"},
        {{"--total-shards", "0"},
         "flag --total-shards: cluster.total_shards: \"0\" is invalid; it must be an integer from "
         "1 to 8192"},
        {{"--set", "log.level"}, "flag --set: \"log.level\" is invalid; it must be key=value"},
        {{"--set", "log.levle=info"},
         "flag --set: \"log.levle\" (value \"info\") is not a known key; did you mean log.level?"},
        {{"--set", "zzzzzz=1"},
         "flag --set: \"zzzzzz\" (value \"1\") is not a known key; see --help"},
        {{"--log-level=loud"},
         "flag --log-level: log.level: \"loud\" is invalid; it must be one of debug, info, warn, "
         "error"},
        {{"--log-level=info", "--log-level=info"},
         "flag --log-level: log.level is set twice; it is also set at flag --log-level"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        expect_flags_rejected(cases[i].flags, cases[i].line);
    }
}

Test(config, reports_invalid_variables)
{
    expect_variable_rejected(
        "NORIKV_RAFT_HEARTBEAT_MS=1s",
        "environment NORIKV_RAFT_HEARTBEAT_MS: raft.heartbeat_ms: \"1s\" is invalid; it must be an "
        "integer number of milliseconds from 1 to 600000");
    expect_variable_rejected(
        "NORIKV_TELEMETRY_PROMETHEUS_ENABLED=yep",
        "environment NORIKV_TELEMETRY_PROMETHEUS_ENABLED: telemetry.prometheus.enabled: \"yep\" is "
        "invalid; it must be true or false");
}

Test(config, ignores_unknown_variables)
{
    static const char *const environment[] = {"NORIKV_SERVICE_HOST=10.0.0.1",
                                              "NORIKV_PORT=tcp://10.0.0.1:7447",
                                              "NORIKV_",
                                              "NORIKV_X",
                                              "NORIKV_NODE_ID",
                                              "norikv_log_level=x",
                                              NULL};
    struct loading loading = {.environment = environment};
    loading_yaml(&loading, "");
    cr_expect_str_eq(loading.config->node_id, "n1");
    loading_end(&loading);
}

Test(config, reports_missing_required_keys)
{
    struct loading loading = {.yaml = "data_dir: /d\n"};
    loading_run(&loading);
    cr_expect_eq(loading.err, NK_INVALID);
    cr_expect_str_eq(loading.error.text, "node_id is required; set it in the configuration file, "
                                         "in NORIKV_NODE_ID or with --node-id");
    struct loading other = {.yaml = "node_id: a\n"};
    loading_run(&other);
    cr_expect_eq(other.err, NK_INVALID);
    cr_expect_str_eq(other.error.text, "data_dir is required; set it in the configuration file, in "
                                       "NORIKV_DATA_DIR or with --data-dir");
}

Test(config, copies_its_input)
{
    char yaml[] = "node_id: n1\ndata_dir: /d\n";
    char variable[] = "NORIKV_RPC_ADDR=host:1";
    char flag[] = "--http-addr=host:2";
    const char *const environment[] = {variable, NULL};
    const char *const flags[] = {flag, NULL};
    struct loading loading = {.yaml = yaml, .environment = environment, .flags = flags};
    loading_run(&loading);
    cr_assert_eq(loading.err, NK_OK, "%s", loading.error.text);
    memset(yaml, 'x', sizeof yaml);
    memset(variable, 'x', sizeof variable);
    memset(flag, 'x', sizeof flag);
    cr_expect_str_eq(loading.config->node_id, "n1");
    cr_expect_str_eq(loading.config->rpc_addr, "host:1");
    cr_expect_str_eq(loading.config->http_addr, "host:2");
    loading_end(&loading);
}

Test(config, free_accepts_null)
{
    struct nk_settings *settings = NULL;
    nk_settings_free(NULL);
    nk_settings_free(&settings);
    cr_expect_null(settings);
}

/* ---- Flags that are not settings ---- */

Test(config, reads_command_before_file)
{
    static const char *const arguments[] = {"--node-id", "--help", "--config=a=b.yaml",
                                            "--print-config"};
    struct nk_config_command command;
    struct nk_config_error error;
    cr_assert_eq(nk_config_read_command(arguments, 4, &command, &error), NK_OK);
    cr_expect_str_eq(command.config_file, "a=b.yaml");
    cr_expect(command.print_config);
    cr_expect_not(command.help, "--help is the value of --node-id here");
    cr_expect_not(command.version);
}

Test(config, accepts_empty_command_line)
{
    struct nk_config_command command;
    struct nk_config_error error;
    cr_assert_eq(nk_config_read_command(NULL, 0, &command, &error), NK_OK);
    cr_expect_null(command.config_file);
    cr_expect_not(command.print_config || command.help || command.version);
}

Test(config, read_command_rejects_invalid_arguments)
{
    static const char *const unknown[] = {"--version", "--nodeid=1"};
    static const char *const twice[] = {"--config", "a", "--config=b"};
    static const char *const cut[] = {"--help", "--config"};
    struct nk_config_command command;
    struct nk_config_error error;
    cr_assert_eq(nk_config_read_command(unknown, 2, &command, &error), NK_INVALID);
    cr_expect_str_eq(error.text, "flag --nodeid: unknown flag; see --help");
    cr_assert_eq(nk_config_read_command(twice, 3, &command, &error), NK_INVALID);
    cr_expect_str_eq(error.text,
                     "multiple configuration files given: \"a\" and \"b\"; specify only one");
    cr_assert_eq(nk_config_read_command(cut, 2, &command, &error), NK_INVALID);
    cr_expect_str_eq(error.text, "flag --config: requires a value");
}

Test(config, redacts_urls_that_may_contain_credentials)
{
    static const struct {
        const char *yaml;
        bool redacted;
    } cases[] = {
        {"telemetry.otlp.endpoint: https://user:marker@host\n", true},
        {"telemetry.otlp.endpoint: https://host?token=marker\n", true},
        {"telemetry.otlp.endpoint: https://host/marker\n", true},
        {"telemetry.otlp.endpoint: HTTPS://host/marker\n", true},
        {"telemetry.otlp.endpoint: host:4317/marker\n", true},
        {"telemetry.otlp.endpoint: https://marker:4317/\n", false},
        {"backup.target: /mnt/marker\n", false},
        {"cluster.secret_file: /run/user@0/marker\n", false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct loading loading = {0};
        loading_yaml(&loading, cases[i].yaml);
        struct nk_buf out = {0};
        nk_settings_print_redacted(loading.settings, &out);
        nk_buf_append_u8(&out, 0);
        cr_expect_eq(strstr((const char *)out.data, "marker") == NULL, cases[i].redacted, "%s",
                     cases[i].yaml);
        nk_buf_deinit(&out);
        loading_end(&loading);
    }
}

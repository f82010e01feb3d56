
#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "common/config/config.h"

#include "loading.h"

TestSuite(config_parse, .timeout = 10);

Test(config_parse, accepts_nested_and_dotted_keys)
{
    struct loading loading = {0};
    loading_yaml(&loading, "# a comment\nraft:\n  heartbeat_ms: 45\n  lease_ms: \"135\"\n"
                           "  election_timeout_min_ms: 150\n"
                           "telemetry:\n  prometheus:\n    enabled: false\n"
                           "raft.election_timeout_max_ms: 300\nlsm: {compression: zstd}\n...\n");
    cr_expect_eq(loading.config->raft.heartbeat_ms, 45);
    cr_expect_eq(loading.config->raft.lease_ms, 135);
    cr_expect_eq(loading.config->raft.election_timeout_max_ms, 300);
    cr_expect_not(loading.config->telemetry.prometheus.enabled);
    cr_expect_eq(loading.config->lsm.compression, NK_CONFIG_COMPRESSION_ZSTD);
    loading_end(&loading);
}

Test(config_parse, accepts_empty_file)
{
    static const char *const cases[] = {"", "\n", "# only a comment\n", "---\n", "--- ~\n", "{}"};
    static const char *const flags[] = {"--node-id=a", "--data-dir=/d", NULL};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct loading loading = {.yaml = cases[i], .flags = flags};
        loading_run(&loading);
        cr_expect_eq(loading.err, NK_OK, "case %zu: %s", i, loading.error.text);
        loading_end(&loading);
    }
}

Test(config_parse, accepts_empty_section)
{
    struct loading loading = {0};
    loading_yaml(&loading, "raft:\n# lease_ms: 1\nlsm: {}\nlog:\n  level: WARN\n");
    cr_expect_eq(loading.config->raft.lease_ms, 360);
    cr_expect_eq(loading.config->log.level, NK_CONFIG_LOG_WARN);
    loading_end(&loading);
}

Test(config_parse, accepts_blank_lines_with_tabs_and_concatenated_files)
{
    struct loading loading = {0};
    loading_yaml(&loading, "log:\t\r\n  level: warn\r\n\t\r\n\xEF\xBB\xBFlsm: {compression: none}");
    cr_expect_eq(loading.config->log.level, NK_CONFIG_LOG_WARN);
    cr_expect_eq(loading.config->lsm.compression, NK_CONFIG_COMPRESSION_NONE);
    loading_end(&loading);
}

Test(config_parse, lists_are_sequences_or_comma_separated)
{
    static const char *const cases[] = {
        "cluster:\n  seed_nodes:\n    - a:1\n    - \"[::1]:2\"\n",
        "cluster:\n  seed_nodes: [a:1, '[::1]:2']\n",
        "cluster:\n  seed_nodes: a:1 , [::1]:2\n",
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct loading loading = {0};
        loading_yaml(&loading, cases[i]);
        cr_assert_eq(loading.config->cluster.seed_nodes.count, 2, "case %zu", i);
        cr_expect_str_eq(loading.config->cluster.seed_nodes.items[0], "a:1");
        cr_expect_str_eq(loading.config->cluster.seed_nodes.items[1], "[::1]:2");
        loading_end(&loading);
    }
}

struct invalid_case {
    const char *yaml;
    const char *line;
};

Test(config_parse, reports_unknown_keys_with_suggestion)
{
    static const struct invalid_case cases[] = {
        {"raft:\n  hartbeat_ms: 5\n", "n.yaml:4: \"raft.hartbeat_ms\" (value \"5\") is not a known "
                                      "key; did you mean raft.heartbeat_ms?"},
        {"rpc_adr: x\n",
         "n.yaml:3: \"rpc_adr\" (value \"x\") is not a known key; did you mean rpc_addr?"},
        {"qqqqqqqq:\n  a: 1\n", "n.yaml:3: \"qqqqqqqq\" is not a known key; see --help"},
        {"log:\n  raft:\n    lease_ms: 1\n",
         "n.yaml:4: \"log.raft\" is not a known key; see --help"},
        {"log:\n  level:\n    x: 1\n",
         "n.yaml:4: log.level: \"{...}\" is invalid; it must be one of debug, info, warn, error"},
        {"? [a]\n: 1\n", "n.yaml:3: a key must be a string"},
        {"\"\": 1\n", "n.yaml:3: \"\" is not a known key; see --help"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        expect_rejected(cases[i].yaml, cases[i].line);
    }
}

Test(config_parse, rejects_duplicate_keys_and_sections)
{
    static const struct invalid_case cases[] = {
        {"node_id: n2\n", "n.yaml:3: node_id is set twice; it is also set at n.yaml:1"},
        {"log: {level: info}\nlog: {format: json}\n",
         "n.yaml:4: log is set twice; it is also set at n.yaml:3"},
        {"log:\n  level: info\nlog.level: info\n",
         "n.yaml:5: log.level is set twice; it is also set at n.yaml:4"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        expect_rejected(cases[i].yaml, cases[i].line);
    }
}

Test(config_parse, rejects_values_of_wrong_type)
{
    static const struct invalid_case cases[] = {
        {"cluster:\n  total_shards: 0\n",
         "n.yaml:4: cluster.total_shards: \"0\" is invalid; it must be an integer from 1 to 8192"},
        {"cluster:\n  total_shards:\n",
         "n.yaml:4: cluster.total_shards: \"\" is invalid; it must be an integer from 1 to 8192"},
        {"cluster:\n  total_shards: [1]\n", "n.yaml:4: cluster.total_shards: \"[...]\" is invalid; "
                                            "it must be an integer from 1 to 8192"},
        {"advertise_host: {a: [1, {b: c}]}\n",
         "n.yaml:3: advertise_host: \"{...}\" is invalid; it must be a host name or an IP address, "
         "without a port"},
        {"http_addr: ~\n", "n.yaml:3: http_addr: \"~\" is invalid; it must be host:port or "
                           "[ipv6]:port, port from 0 to 65535"},
        {"log: info\n", "n.yaml:3: \"log\" is a section; it must contain indented keys"},
        {"log: [level]\n", "n.yaml:3: \"log\" is a section; it must contain indented keys"},
        {"cluster:\n  seed_nodes:\n    - a:1\n    - [b]\n",
         "n.yaml:6: cluster.seed_nodes: \"a nested value\" is invalid; it must be a list of up to "
         "64 host:port or [ipv6]:port, port from 1 to 65535"},
        {"cluster:\n  seed_nodes: [\"a:1,b:1\"]\n",
         "n.yaml:4: cluster.seed_nodes: \"a:1,b:1\" is invalid; it must be a list of up to 64 "
         "host:port or [ipv6]:port, port from 1 to 65535"},
        {"cluster:\n  seed_nodes: {a: b}\n",
         "n.yaml:4: cluster.seed_nodes: \"{...}\" is invalid; it must be a list of up to 64 "
         "host:port or [ipv6]:port, port from 1 to 65535"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        expect_rejected(cases[i].yaml, cases[i].line);
    }
}

Test(config_parse, rejects_unsupported_yaml)
{
    static const struct invalid_case cases[] = {
        {"log: &x {level: info}\n",
         "n.yaml:3: anchors and aliases (& and *) are not supported; specify the value directly"},
        {"http_addr: *x\n",
         "n.yaml:3: anchors and aliases (& and *) are not supported; specify the value directly"},
        {"http_addr: !!str a:1\n", "n.yaml:3: tags (!) are not supported; remove the tag"},
        {"---\nlog: {level: info}\n", "n.yaml:3: the file must contain only one YAML document"},
        {"log: {level: info\n", "n.yaml:4: invalid YAML: did not find expected ',' or '}'"},
        {"log:\n\tlevel: info\n", "n.yaml:4: invalid YAML: found character that cannot start any "
                                  "token; indent with spaces, not with tabs"},
        {"log:\n  level:\xC2\xA0info\n",
         "n.yaml:3: \"log\" is a section; it must contain indented keys; the file contains a "
         "no-break space (U+00A0), which YAML does not treat as a space"},
        {"log: @\n", "n.yaml:3: invalid YAML: found character that cannot start any token"},
        {"\nhttp_addr: \x01\n", "n.yaml:4: invalid YAML: control characters are not allowed"},
        {"http_addr: \xff\n",
         "n.yaml:3: invalid YAML: invalid leading UTF-8 octet; the text is not UTF-8; save it as "
         "UTF-8, not as UTF-16 (Unicode) or a code page (ANSI)"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        expect_rejected(cases[i].yaml, cases[i].line);
    }
}

Test(config_parse, root_must_be_a_mapping)
{
    static const char *const cases[] = {"word", "- a\n- b\n", "'quoted'"};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct loading loading = {.yaml = cases[i]};
        loading_run(&loading);
        cr_expect_eq(loading.err, NK_INVALID, "case %zu", i);
        cr_expect_str_eq(loading.error.text,
                         "n.yaml:1: the file must be a mapping of \"key: value\" pairs");
    }
}

/* Loads a file of `size` bytes that consists of a repeated pattern. */
static enum nk_err load_repeated(const char *pattern, size_t size,
                                 struct nk_config_error *out_error)
{
    size_t pattern_size = strlen(pattern);
    char *text = nk_alloc(size);
    for (size_t i = 0; i < size; i++) {
        text[i] = pattern[i % pattern_size];
    }
    struct nk_config_input input = {.file_name = "n.yaml", .file_text = nk_bytes_of(text, size)};
    struct nk_settings *settings = NULL;
    enum nk_err err = nk_settings_load(&input, &settings, out_error);
    nk_settings_free(&settings);
    nk_free(text);
    return err;
}

Test(config_parse, rejects_deep_nesting)
{
    static const char *const patterns[] = {"[", "{", "{a: ", "- ", "? ", "raft: {", "a:\n "};
    for (size_t i = 0; i < NK_COUNT_OF(patterns); i++) {
        struct nk_config_error error;
        cr_expect_eq(load_repeated(patterns[i], 1 << 20, &error), NK_INVALID, "case %zu", i);
        cr_expect_null(strchr(error.text, '\n'), "case %zu", i);
    }
}

Test(config_parse, rejects_file_over_1_mib)
{
    struct nk_config_error error;
    cr_expect_eq(load_repeated("# \n", (1 << 20) + 1, &error), NK_INVALID);
    cr_expect_str_eq(error.text, "n.yaml:1: the file is too large; it must be at most 1 MiB");
}

Test(config_parse, escapes_and_truncates_input_in_errors)
{
    struct nk_buf yaml;
    nk_buf_init(&yaml);
    nk_buf_append_string(&yaml, "node_id: \"");
    for (size_t i = 0; i < 1000; i++) {
        nk_buf_append_string(&yaml, "\\n\\0\\e");
    }
    nk_buf_append_string(&yaml, "\"\n");
    char name[2000];
    memset(name, '\n', sizeof name);
    name[sizeof name - 1] = '\0';
    struct nk_config_input input = {.file_name = name, .file_text = nk_buf_bytes(&yaml)};
    struct nk_settings *settings = NULL;
    struct nk_config_error error;
    cr_assert_eq(nk_settings_load(&input, &settings, &error), NK_INVALID);
    for (const char *c = error.text; *c != '\0'; c++) {
        cr_assert(*c >= 0x20 && *c < 0x7f);
    }
    cr_expect_not_null(strstr(error.text, "dot, _ and -"), "the message must not be truncated: %s",
                       error.text);
    nk_buf_deinit(&yaml);
}

Test(config_parse, unterminated_list_is_a_syntax_error)
{
    static const struct invalid_case cases[] = {
        {"http_addr: [x\n", "n.yaml:4: invalid YAML: did not find expected ',' or ']'"},
        {"http_addr: {a: [x}\n", "n.yaml:3: invalid YAML: did not find expected ',' or ']'"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        expect_rejected(cases[i].yaml, cases[i].line);
    }
}

Test(config_parse, url_settings_are_described_as_urls)
{
    static const struct invalid_case cases[] = {
        {"backup: {target: \"a\\x01\"}\n", "n.yaml:3: backup.target: \"a\\x01\" is invalid; it "
                                           "must be a path or a URL, from 1 to 768 "
                                           "bytes of UTF-8 without control characters"},
        {"backup: {s3: {endpoint: \"a\\x01\"}}\n",
         "n.yaml:3: backup.s3.endpoint: \"a\\x01\" is invalid; it must be a URL, from 1 to 255 "
         "bytes of UTF-8 without control characters"},
        {"telemetry: {otlp: {endpoint: \"a\\x01\"}}\n",
         "n.yaml:3: telemetry.otlp.endpoint: \"a\\x01\" is invalid; it must be a URL, from 0 to "
         "768 "
         "bytes of UTF-8 without control characters"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        expect_rejected(cases[i].yaml, cases[i].line);
    }
}

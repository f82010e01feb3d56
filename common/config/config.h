#pragma once

/* Parses and validates settings. This library does not read files or the environment. The caller
 * passes in their contents, so tests and the simulator use the same code as production.
 *
 * In increasing order of precedence, the sources are the defaults, the YAML file, NORIKV_<KEY>
 * environment variables and flags. Any error produces a one-line message that names the source, the
 * key, the value and the valid values.
 *
 * All functions are thread-safe, and loaded settings are immutable. */

#include "common/base/buf.h"
#include "common/base/endpoint.h"
#include "common/base/err.h"
#include "common/base/text.h"

/* ---- Values ---- */

enum nk_config_log_level {
    NK_CONFIG_LOG_DEBUG,
    NK_CONFIG_LOG_INFO,
    NK_CONFIG_LOG_WARN,
    NK_CONFIG_LOG_ERROR,
};

enum nk_config_log_format {
    NK_CONFIG_LOG_JSON,
    NK_CONFIG_LOG_TEXT,
};

/* The values match enum lsm_compression. */
enum nk_config_compression {
    NK_CONFIG_COMPRESSION_NONE,
    NK_CONFIG_COMPRESSION_LZ4,
    NK_CONFIG_COMPRESSION_ZSTD,
};

#define NK_CONFIG_LIST_MAX ((size_t)64)

struct nk_config_list {
    const char *const *items;
    size_t count;
};

/* The fields mirror the dotted keys. table.c documents each key and defines its default and range,
 * and check.c defines the constraints between keys. Strings are never NULL, and an unset string is
 * empty. */
struct nk_config {
    const char *node_id;
    const char *rpc_addr;
    const char *http_addr;
    const char *advertise_rpc_addr;
    const char *advertise_http_addr;
    const char *advertise_host;
    const char *data_dir;
    struct {
        const char *zone;
    } node;
    struct {
        uint32_t port;
    } bus;
    struct {
        /* After loading, 0 means that the limit is unknown. */
        uint64_t limit_bytes;

        /* The remaining fields are not configurable keys. memory.c derives them from the limit. */

        /* The memory that the cgroup or the machine provides, or 0 if it is unknown. */
        uint64_t available_bytes;

        /* The limit that the effective settings need. It exceeds `limit_bytes` only if explicit
         * settings do not fit. */
        uint64_t needed_bytes;

        /* This process's part of the budget, without the headroom, or 0 if there is no limit. */
        uint64_t process_bytes;

        /* The gateway's memory for its clients, which is its budget plus three margins. */
        uint64_t client_bytes;

        /* The shardhost's limits on unapplied requests, unsent responses and scan iterators. */
        uint64_t pending_bytes;
        uint64_t reply_bytes;
        uint64_t scan_bytes;

        /* The admin process's limit on the data that a backup or a restore is transferring. */
        uint64_t backup_bytes;
    } memory;
    struct {
        struct nk_config_list seed_nodes;
        uint32_t bootstrap_expect;
        uint32_t total_shards;
        uint32_t replication_factor;
        const char *secret_file;
        bool ignore_former_peers;
    } cluster;
    struct {
        const char *cert_file;
        const char *key_file;
        const char *client_ca_file;
    } tls;
    struct {
        bool required;
        bool shared_connections;
        const char *admin_token_file;
        const char *metrics_token_file;
        uint32_t users_max_age_ms;
    } auth;
    struct {
        uint32_t http_port_step;
        uint32_t stop_delay_ms;
        uint32_t gateway_workers;

        /* Set by --as-child when norikv-server starts this process. This is not a configurable
         * key. */
        bool supervised;

        /* Whether to fall back to a free port if the default HTTP port is in use. It is set if
         * http_addr is not configured and rpc_addr is configured as a loopback address. This is not
         * a configurable key. */
        bool any_http_port;

        /* Whether rpc_addr and http_addr have defaulted to loopback because the process does not
         * require authentication. These are not configurable keys. */
        bool rpc_confined;
        bool http_confined;
    } server;
    struct {
        struct {
            bool enabled;
            uint32_t port;
        } prometheus;
        struct {
            bool enabled;
            const char *endpoint;
        } otlp;
    } telemetry;
    struct {
        uint32_t heartbeat_ms;
        uint32_t election_timeout_min_ms;
        uint32_t election_timeout_max_ms;
        uint32_t lease_ms;
        bool lease_reads;
        uint32_t max_entries_per_append;
        uint64_t entry_cache_bytes;
        uint64_t entry_cache_entries_per_shard;
        uint64_t retained_log_bytes;
        uint64_t snapshot_chunk_bytes;
        uint64_t snapshot_rate_limit_bytes_per_s;
        uint32_t max_pending_read_index;
        uint32_t apply_batch_size;
        uint32_t verify_interval_ms;
        uint64_t segment_bytes;
    } raft;
    struct {
        uint32_t fanout;
        uint32_t max_levels;
        uint32_t l0_slowdown_files;
        uint32_t l0_stop_files;
        uint64_t table_bytes;
        uint64_t memtable_bytes;
        uint64_t write_buffer_total_bytes;
        uint64_t block_cache_bytes;
        uint32_t filter_bits_per_key;
        enum nk_config_compression compression;
        uint32_t max_background_jobs;
        uint64_t rate_limit_bytes_per_s;
    } lsm;
    struct {
        uint64_t max_key_bytes;
        uint64_t max_value_bytes;
        uint64_t request_max_bytes;
        uint32_t max_staleness_ms;
        uint64_t idempotency_ttl_ms;
        uint32_t request_timeout_ms;
        uint32_t http_idle_timeout_ms;
        uint32_t connection_age_ms;
        bool adaptive_window;
        uint32_t user_requests_per_s;

        /* How long a shardhost serves requests, or applies entries, before its event loop processes
         * frames and timers again. It has no configuration key, and only tests change it. */
        uint64_t time_slice_us;

        /* The number of keys that one command of a large deletion removes, which takes about one
         * time slice. The count of a smaller range is not worth remembering. It has no
         * configuration key, and only tests change it. */
        uint32_t step_keys;
    } limits;
    struct {
        uint64_t history_bytes;
    } watch;
    struct {
        uint64_t history_ms;
        uint32_t progress_interval_ms;
    } etcd;
    struct {
        uint64_t dead_after_ms;
        uint32_t max_concurrent_copies;
        uint32_t stop_guard_ms;
    } placement;
    struct {
        uint64_t reserve_bytes;
        uint32_t high_watermark_percent;
    } disk;
    struct {
        const char *target;
        const char *key_file;
        uint64_t rate_limit_bytes_per_s;
        bool await_restore;
        uint32_t retry_timeout_ms;
        struct {
            const char *endpoint;
            const char *region;
            const char *ca_file;
            const char *credentials_file;
            const char *web_identity_token_file;
            const char *role_arn;
            const char *sts_endpoint;
            const char *container_credentials_url;
            const char *container_token_file;
        } s3;
    } backup;
    struct {
        enum nk_config_log_level level;
        enum nk_config_log_format format;
    } log;
};

/* Fills in the defaults without allocating or validating, for the simulator and for tests. Required
 * keys are empty. */
void nk_config_defaults(struct nk_config *out_config);

/* ---- Loading ---- */

#define NK_CONFIG_ERROR_BYTES ((size_t)1024)

/* A one-line error message in printable ASCII, without a newline. */
struct nk_config_error {
    char text[NK_CONFIG_ERROR_BYTES];
};

/* The command-line arguments that are not settings. The strings point into the arguments. */
struct nk_config_command {
    /* The file named by --config or a positional argument, or NULL. */
    const char *config_file;

    /* The directory named by --ready, or NULL. */
    const char *ready_dir;
    bool print_config;
    bool salvage;
    bool help;
    bool version;
};

struct nk_config_input {
    /* The file name for error messages, or NULL if there is no file. */
    const char *file_name;
    struct nk_bytes file_text;

    /* A NULL-terminated array of "NAME=value" strings, or NULL. */
    const char *const *environment;

    /* The arguments without the program name. */
    const char *const *arguments;
    size_t argument_count;

    /* The role of the program, such as "gateway". The memory limit of a standalone role covers only
     * its process. For any other value, including NULL, the limit covers a whole node. */
    const char *role;

    /* The memory and the CPUs that the cgroup or the machine provides, or 0 if they are unknown. */
    uint64_t memory_bytes;
    uint32_t cpu_count;

    /* Set if a cgroup limits the memory, which is then not shared with other programs. */
    bool has_cgroup_limit;
};

#define NK_CONFIG_FILE_BYTES_MAX ((size_t)(1 << 20))

/* Extracts the arguments that are not settings, so that the program can handle --help and read the
 * file before it calls nk_settings_load. Returns NK_INVALID for an unknown flag or a missing
 * value. */
enum nk_err nk_config_read_command(const char *const *arguments, size_t argument_count,
                                   struct nk_config_command *out_command,
                                   struct nk_config_error *out_error);

enum nk_config_variable_kind {
    NK_CONFIG_VARIABLE_UNRELATED,
    NK_CONFIG_VARIABLE_SETTING,
    /* An unknown NORIKV_* variable that resembles a setting. */
    NK_CONFIG_VARIABLE_MISSPELLED,
};

/* Classifies a "NAME=value" entry of the environment. For a misspelled variable, appends a message
 * that suggests the correct name. The message does not contain the value. */
enum nk_config_variable_kind nk_config_classify_variable(const char *entry,
                                                         struct nk_text *out_suggestion);

/* The effective settings and the source of each value. */
struct nk_settings;

/* Loads and validates the settings, copying the input. Returns NK_INVALID and sets *out_error if
 * they are invalid, in which case the program should exit with status 78. */
enum nk_err nk_settings_load(const struct nk_config_input *input, struct nk_settings **out_settings,
                             struct nk_config_error *out_error);
void nk_settings_free(struct nk_settings **settings);

const struct nk_config *nk_settings_values(const struct nk_settings *settings);

/* Appends the effective settings as loadable YAML, with the source of each value in a comment. */
void nk_settings_print(const struct nk_settings *settings, struct nk_buf *out);

/* Appends the same document as nk_settings_print, but hides each value that could be a URL with
 * embedded credentials. No other value is secret, because secrets are always read from files. */
void nk_settings_print_redacted(const struct nk_settings *settings, struct nk_buf *out);

/* Appends the --help text for `program`. */
void nk_config_help(const char *program, struct nk_buf *out);

/* Returns the effective value of disk.reserve_bytes for a disk of the given size. */
uint64_t nk_config_reserve_bytes(const struct nk_config *config, uint64_t disk_bytes);

/* Returns the number of concurrent flushes and compactions if lsm.max_background_jobs is 0. A job
 * for a small table mostly waits for its syncs, so even one or two CPUs need several jobs. */
static inline uint32_t nk_config_default_background_jobs(uint32_t cpu_count)
{
    return cpu_count > 4 ? cpu_count : 4;
}

/* Parses a size such as "1024", "64KiB" or "64 KiB". Returns false if it is malformed. */
bool nk_config_size_parse(struct nk_bytes text, uint64_t *out_size);

/* Parses any of YAML's spellings of a boolean. */
bool nk_config_bool_parse(struct nk_bytes text, bool *out_value);

/* For a libyaml parser that has failed on `text`, the first function returns the line of the error,
 * counting from 1. The second appends a likely cause that an editor does not display, if any. */
struct yaml_parser_s;
size_t nk_config_yaml_error_line(const struct yaml_parser_s *parser, struct nk_bytes text);
void nk_config_yaml_explain(const struct yaml_parser_s *parser, struct nk_bytes text,
                            struct nk_text *reason);

/* Returns whether `path` starts with ~ or $, which only a shell expands. Such paths are rejected,
 * because they would be resolved against the working directory. */
bool nk_config_path_is_unexpanded(struct nk_bytes path);

/* The explanation that follows such a path in an error message. */
#define NK_CONFIG_UNEXPANDED_PATH_TEXT                                                             \
    "is not expanded; write the full path, or prefix it with ./ if the name is meant literally"

/* ---- Addresses ---- */

struct nk_config_address {
    /* The host without brackets. */
    char host[256];
    uint16_t port;

    /* Whether the host is an IPv6 literal, which needs brackets when it is followed by a port. */
    bool ipv6;
};

/* Parses "host:port" without resolving the name. Returns NK_INVALID if it is malformed. */
enum nk_err nk_config_address_parse(const char *text, struct nk_config_address *out_address);

/* Returns whether `host` is a wildcard address, that is, 0.0.0.0 or ::. */
bool nk_config_host_is_any(const char *host);

/* Converts an IPv4 or IPv6 address without brackets to an endpoint with port 0. Returns false if
 * `host` is a name or has an IPv6 zone. */
bool nk_config_host_ip(const char *host, struct nk_endpoint *out_ip);

/* Returns whether `host` is a syntactically valid name, IPv4 address or IPv6 address. */
bool nk_config_host_valid(const char *host);

/* Returns whether `address` (host:port) has the host 0.0.0.0 or [::]. */
bool nk_config_address_is_any(const char *address);

/* Returns whether `address` (host:port) has a loopback IP address or the host "localhost". Names
 * are not resolved. */
bool nk_config_address_is_loopback(const char *address);

/* Returns the host to advertise for the bound address `address`. This is `advertise_host` if it is
 * set, and otherwise `host_name` if the address is a wildcard and `host_name` is valid. Returns
 * NULL if the host in `address` should be advertised unchanged. */
const char *nk_config_advertised_host(const char *advertise_host, const char *address,
                                      const char *host_name);

/* Appends `address` with its host replaced by the result of nk_config_advertised_host. */
void nk_config_advertise(const char *advertise_host, const char *address, const char *host_name,
                         struct nk_text *out_address);

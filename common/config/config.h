#pragma once

/* Settings: text in, struct out.  This library opens no file and asks no environment; the program
 * hands it the texts, so a test or the simulator can do the same.
 *
 * Order, later ones win: defaults, the YAML file, environment NORIKV_<KEY> (upper case, dots as
 * '_'), flags.  Whatever is wrong stops the load with one line that says where (file and line,
 * variable, flag), which key, which value, and what would be right.
 *
 * Adding a key: one field below, one row in table.c; README.md lists them all.
 *
 * Any thread: nothing is shared, and loaded settings never change. */

#include "common/base/buf.h"
#include "common/base/endpoint.h"
#include "common/base/err.h"
#include "common/base/text.h"

/* ---- The values ---- */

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

enum nk_config_compression { /* numbers of enum lsm_compression */
                             NK_CONFIG_COMPRESSION_NONE,
                             NK_CONFIG_COMPRESSION_LZ4,
                             NK_CONFIG_COMPRESSION_ZSTD,
};

#define NK_CONFIG_LIST_MAX ((size_t)64)

struct nk_config_list {
    const char *const *items;
    size_t count; /* <= NK_CONFIG_LIST_MAX */
};

/* Fields mirror the dotted keys; units and bounds are in table.c.  Addresses are "host:port" or
 * "[ipv6]:port".  Texts are never NULL. */
struct nk_config {
    const char *node_id;
    const char *rpc_addr;
    const char *http_addr;
    const char *advertise_rpc_addr; /* "": rpc_addr as bound, its host as advertised */
    const char *advertise_host;     /* "": nk_config_advertised_host */
    const char *data_dir;
    struct {
        uint32_t port; /* first of the TCP ports between nodes; 0: any free ones */
    } bus;
    struct {
        struct nk_config_list seed_nodes; /* host:port of gRPC; gossip listens at the same number */
        uint32_t bootstrap_expect; /* stores that found a cluster together; 0: those at all seeds */
        uint32_t total_shards;
        uint32_t replication_factor;
        const char *secret_file; /* "": the bus and gossip are open, and there are no users */
    } cluster;
    struct {
        const char *cert_file; /* "": clients are served without TLS */
        const char *key_file;
        const char *client_ca_file; /* "": clients need no certificate */
    } tls;
    struct {
        bool required;
        const char *admin_token_file;
        const char *metrics_token_file; /* "": metrics are open */
        uint32_t users_max_age_ms;
    } auth;
    struct {
        uint32_t http_port_step; /* 0: any free port */
        uint32_t stop_delay_ms;  /* a gateway that stops is not ready for so long, and serves */
        bool supervised;         /* --as-child: norikv-server has started this process; no key */
        bool any_http_port; /* http_addr is not set, and only this machine reaches rpc_addr: where
                               the default port is taken, any other one will do; no key */
    } server;
    struct {
        struct {
            bool enabled;
            uint32_t port; /* no effect */
        } prometheus;
        struct {
            bool enabled;         /* no effect */
            const char *endpoint; /* no effect */
        } otlp;
    } telemetry;
    struct {
        uint32_t heartbeat_ms;            /* three fit into lease_ms */
        uint32_t election_timeout_min_ms; /* < election_timeout_max_ms */
        uint32_t election_timeout_max_ms;
        uint32_t lease_ms; /* <= 90 % of election_timeout_min_ms */
        uint32_t max_entries_per_append;
        uint64_t snapshot_log_bytes;
        uint64_t snapshot_entry_count;
        uint64_t retained_log_bytes; /* 0: none */
        uint64_t snapshot_chunk_bytes;
        uint64_t snapshot_rate_limit_bytes_per_s; /* 0: none */
        uint32_t max_pending_read_index;
        uint32_t apply_batch_size;
        uint64_t segment_bytes;
    } raft;
    struct {
        uint32_t fanout;
        uint32_t max_levels;
        uint32_t l0_slowdown_files; /* < l0_stop_files */
        uint32_t l0_stop_files;
        uint64_t table_bytes;
        uint64_t memtable_bytes; /* <= write_buffer_total_bytes */
        uint64_t write_buffer_total_bytes;
        uint64_t block_cache_bytes;
        uint32_t filter_bits_per_key;
        enum nk_config_compression compression;
        uint32_t max_background_jobs;    /* 0: one per core */
        uint64_t rate_limit_bytes_per_s; /* 0: none */
    } lsm;
    struct {
        uint64_t max_key_bytes;
        uint64_t max_value_bytes; /* with max_key_bytes <= request_max_bytes */
        uint64_t request_max_bytes;
        uint32_t max_staleness_ms;
        uint64_t idempotency_ttl_ms;
        uint32_t idempotency_max_per_shard;
        uint32_t request_timeout_ms;
        uint32_t http_idle_timeout_ms;
        uint32_t connection_age_ms; /* of gRPC; 0: no limit */
        uint32_t inflight_max;
    } limits;
    struct {
        uint64_t reserve_bytes;
    } disk;
    struct {
        const char *target; /* "/path", "s3://bucket/prefix", or "": backups/ below data_dir */
        uint64_t rate_limit_bytes_per_s; /* 0: none */
        bool await_restore;
        uint32_t retry_timeout_ms;
        struct {
            const char *endpoint; /* "": Amazon's, of the region */
            const char *region;
            const char *credentials_file;
        } s3;
    } backup;
    struct {
        enum nk_config_log_level level;
        enum nk_config_log_format format;
    } log;
};

/* The defaults; required keys are "".  For the simulator and for tests: nothing is allocated, and
 * nothing is checked. */
void nk_config_defaults(struct nk_config *out_config);

/* ---- Loading ---- */

#define NK_CONFIG_ERROR_BYTES ((size_t)1024)

/* One line without its newline, printable as it is. */
struct nk_config_error {
    char text[NK_CONFIG_ERROR_BYTES];
};

/* What the arguments ask for besides settings. */
struct nk_config_command {
    const char *config_file; /* --config FILE, or FILE alone; NULL: none.  Borrowed */
    const char *ready_dir;   /* --ready DIR; NULL: not given.  Borrowed */
    bool print_config;
    bool help;
    bool version;
};

struct nk_config_input {
    const char *file_name; /* in messages; NULL: no file */
    struct nk_bytes file_text;
    const char *const *environment; /* "NAME=value", ends with NULL; NULL: none */
    const char *const *arguments;   /* without the program's name */
    size_t argument_count;
};

#define NK_CONFIG_FILE_BYTES_MAX ((size_t)(1 << 20))

/* Reads the arguments that are no settings, so that the program can act on --help and read the file
 * before nk_settings_load.  NK_INVALID: an unknown flag, or one without its value. */
NK_MUST_CHECK
enum nk_err nk_config_read_command(const char *const *arguments, size_t argument_count,
                                   struct nk_config_command *out_command,
                                   struct nk_config_error *out_error);

/* Loaded values and where each came from. */
struct nk_settings;

/* NK_INVALID: *out_error has the line; the program ends with code 78.  The input is copied. */
NK_MUST_CHECK
enum nk_err nk_settings_load(const struct nk_config_input *input, struct nk_settings **out_settings,
                             struct nk_config_error *out_error);
void nk_settings_free(struct nk_settings **settings);

/* Borrowed from `settings`. */
const struct nk_config *nk_settings_values(const struct nk_settings *settings);

/* Appends every effective value and its origin: YAML that can be loaded again. */
void nk_settings_print(const struct nk_settings *settings, struct nk_buf *out);

/* Appends the text of --help for `program`, made from the table. */
void nk_config_help(const char *program, struct nk_buf *out);

/* What disk.reserve_bytes comes to on a disk of that size. */
uint64_t nk_config_reserve_bytes(const struct nk_config *config, uint64_t disk_bytes);

/* ---- Addresses ---- */

struct nk_config_address {
    char host[256]; /* without brackets */
    uint16_t port;
    bool ipv6; /* the host is an IPv6 literal: brackets around it when written with a port */
};

/* Takes "host:port" apart.  NK_INVALID: it is none.  Names are not resolved. */
NK_MUST_CHECK
enum nk_err nk_config_address_parse(const char *text, struct nk_config_address *out_address);

/* Whether `host` stands for all addresses of the machine: 0.0.0.0, ::. */
bool nk_config_host_is_any(const char *host);

/* Converts an IPv4 or IPv6 address without brackets to an endpoint with port 0. Returns false if
 * `host` is a name or has an IPv6 zone. */
bool nk_config_host_ip(const char *host, struct nk_endpoint *out_ip);

/* Returns whether `host` is a syntactically valid name, IPv4 address or IPv6 address. */
bool nk_config_host_valid(const char *host);

/* Returns whether `address` (host:port) has the host 0.0.0.0 or [::]. */
bool nk_config_address_is_any(const char *address);

/* The host that other processes and clients are told instead of the one in `address` (host:port as
 * bound): the setting `advertise_host`; if that is empty and the address is 0.0.0.0 or ::, to which
 * another machine cannot connect, `host_name`.  NULL: the one in `address`, also if `host_name` is
 * not a valid host. */
const char *nk_config_advertised_host(const char *advertise_host, const char *address,
                                      const char *host_name);

/* Adds `address` with that host. */
void nk_config_advertise(const char *advertise_host, const char *address, const char *host_name,
                         struct nk_text *out_address);

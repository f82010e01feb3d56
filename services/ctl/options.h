#pragma once

/* Parses the command line. Options may appear anywhere before "--". A negative number is not an
 * option. */

#include "services/ctl/client/client.h"

#define CTL_ADDRESS_DEFAULT         "127.0.0.1:7447"
#define CTL_ADDRESS_VARIABLE        "NORIKV_ADDR"
#define CTL_TIMEOUT_MS_DEFAULT      ((uint64_t)5000)

/* The default timeout of each request of a command that processes many keys. It is long enough for
 * a node to restart, so that a restart does not abort the command. */
#define CTL_BULK_TIMEOUT_MS_DEFAULT ((uint64_t)30000)

/* How long to retry a refused connection. The value is long enough for a gateway to restart, and
 * short enough to report a wrong address promptly. */
#define CTL_CONNECT_MS_DEFAULT      ((uint64_t)2000)

enum ctl_option_type {
    /* Sets a bool and takes no value. */
    CTL_OPTION_FLAG,
    /* Sets a const char pointer. */
    CTL_OPTION_TEXT,
    /* Appends to a struct ctl_texts, and may be repeated. */
    CTL_OPTION_TEXTS,
    /* Sets a uint32_t. */
    CTL_OPTION_COUNT,
    /* Sets a uint64_t to a positive number of milliseconds, given as "500ms", "30s", "5m", "2h" or
     * "7d". */
    CTL_OPTION_DURATION,
    /* Sets a uint64_t to a number of bytes, given as "1024", "64MiB" or "8GiB". */
    CTL_OPTION_SIZE,
    /* Sets a struct ctl_version, given as TERM.INDEX, as an HTTP entity tag (the same in double
     * quotes), or as "none" for 0.0. */
    CTL_OPTION_VERSION,
};

struct ctl_texts {
    size_t count;
    const char *items[64];
};

struct ctl_version {
    bool given;
    uint64_t term;
    uint64_t index;
};

struct ctl_option {
    /* The name includes the dashes, as in "--ttl". */
    const char *name;
    enum ctl_option_type type;
    void *value;
};

/* Stores the option values, moves the positional arguments to the front of `argv`, and sets
 * *out_count to their number. Returns false and appends to `reason` if an option is invalid. */
bool ctl_options_parse(const struct ctl_option *options, size_t count, int argc, char **argv,
                       int *out_count, struct nk_text *reason);

/* ---- Options of all commands that contact a node ---- */

struct ctl_common {
    /* The comma-separated value of --addr, which defaults to NORIKV_ADDR and then to
     * CTL_ADDRESS_DEFAULT. */
    const char *addresses;

    /* The value of --timeout, or 0 if it was not given. */
    uint64_t timeout_ms;
    bool json;
    bool help;
    struct credential_files files;
};

#define CTL_COMMON_OPTIONS(common)                                                                 \
    {"--addr", CTL_OPTION_TEXT, &(common)->addresses},                                             \
        {NK_CLUSTER_OPTION, CTL_OPTION_TEXT, &(common)->files.cluster},                            \
        {"--timeout", CTL_OPTION_DURATION, &(common)->timeout_ms},                                 \
        {"--ca-file", CTL_OPTION_TEXT, &(common)->files.ca},                                       \
        {"--cert-file", CTL_OPTION_TEXT, &(common)->files.cert},                                   \
        {"--key-file", CTL_OPTION_TEXT, &(common)->files.key},                                     \
        {"--server-name", CTL_OPTION_TEXT, &(common)->files.server_name},                          \
        {"--token-file", CTL_OPTION_TEXT, &(common)->files.token},                                 \
        {"--secret-file", CTL_OPTION_TEXT, &(common)->files.secret},                               \
        {"--tls", CTL_OPTION_FLAG, &(common)->files.tls},                                          \
        {"--json", CTL_OPTION_FLAG, &(common)->json},                                              \
    {                                                                                              \
        "--help", CTL_OPTION_FLAG, &(common)->help                                                 \
    }

#define CTL_ADDRESS_HELP                                                                           \
    "  --addr LIST       gRPC addresses of nodes; default: NORIKV_ADDR or " CTL_ADDRESS_DEFAULT "\n"

#define CTL_JSON_HELP        "  --json            print the result as one line of JSON\n"

#define CTL_CREDENTIALS_HELP "\nFor TLS and authentication options, see norikvctl --help.\n"

#define CTL_COMMON_HELP                                                                            \
    CTL_ADDRESS_HELP                                                                               \
    "  --timeout TIME    how long to retry; default 5s, or 2s if all connections are "             \
    "refused\n" CTL_JSON_HELP CTL_CREDENTIALS_HELP

#define CTL_BULK_HELP                                                                              \
    CTL_ADDRESS_HELP                                                                               \
    "  --timeout TIME    how long to retry each request; default 30s\n"                            \
    "  --json            print the result as JSON\n" CTL_CREDENTIALS_HELP

/* Initializes the options from the environment and from the options that preceded the command. */
void ctl_common_init(struct ctl_common *common);

/* Parses the common options at the start of `argv`, which then become the defaults of
 * ctl_common_init. Sets *out_count to the number of arguments consumed. Returns false and appends
 * to `reason` if an option is invalid. */
bool ctl_common_parse_leading(int argc, char **argv, int *out_count, struct nk_text *reason);

/* Returns a client for the addresses of `common`. All clients of the process share one list of
 * nodes, so that a command continues with the node that responded last. */
struct client ctl_client(const struct ctl_common *common, struct nk_arena *arena);

/* Returns the short ID of the cluster that responded last, or "" if it is unknown. */
const char *ctl_cluster_id(const struct ctl_common *common);

/* Appends a node to the shared list. `address` must remain valid while clients are in use. */
void ctl_client_add_node(const struct ctl_common *common, const char *address);

/* Returns a client whose default timeout is CTL_BULK_TIMEOUT_MS_DEFAULT. */
struct client ctl_bulk_client(const struct ctl_common *common, struct nk_arena *arena);

#define CTL_IDEMPOTENCY_KEY_SIZE ((size_t)33)

/* Generates a NUL-terminated idempotency key from the time and 80 random bits. As with UUID version
 * 7 (RFC 9562, section 5.7), the time comes first, because ascending keys are cheaper to store. */
void ctl_new_idempotency_key(char out_key[CTL_IDEMPOTENCY_KEY_SIZE]);

/* Finds the known word that is most similar to a mistyped one. */
struct ctl_suggestion {
    const char *input;

    /* The best candidate so far, or NULL if no candidate was similar enough. */
    const char *best;
    size_t distance;
};

void ctl_suggestion_consider(struct ctl_suggestion *suggestion, const char *candidate);

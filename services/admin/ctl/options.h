#pragma once

/* Parses the command line. Options may appear anywhere before "--". */

#include "services/admin/ctl/client.h"

#define CTL_ADDRESS_DEFAULT    "127.0.0.1:7447"
#define CTL_ADDRESS_VARIABLE   "NORIKV_ADDR"
#define CTL_TIMEOUT_MS_DEFAULT ((uint64_t)5000)

/* How long to retry a refused connection. The value is long enough for a gateway to restart, and
 * short enough to report a wrong address promptly. */
#define CTL_CONNECT_MS_DEFAULT ((uint64_t)2000)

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
    /* Sets a struct ctl_version, given as "TERM.INDEX" or as "none" for 0.0. */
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
    /* The value of --addr, which defaults to NORIKV_ADDR and then to CTL_ADDRESS_DEFAULT. */
    const char *address;

    /* The value of --timeout, or 0 if it was not given. */
    uint64_t timeout_ms;
    bool json;
    bool help;
    struct credential_files files;
};

#define CTL_COMMON_OPTIONS(common)                                                                 \
    {"--addr", CTL_OPTION_TEXT, &(common)->address},                                               \
        {"--timeout", CTL_OPTION_DURATION, &(common)->timeout_ms},                                 \
        {"--ca-file", CTL_OPTION_TEXT, &(common)->files.ca},                                       \
        {"--cert-file", CTL_OPTION_TEXT, &(common)->files.cert},                                   \
        {"--key-file", CTL_OPTION_TEXT, &(common)->files.key},                                     \
        {"--token-file", CTL_OPTION_TEXT, &(common)->files.token},                                 \
        {"--secret-file", CTL_OPTION_TEXT, &(common)->files.secret},                               \
        {"--tls", CTL_OPTION_FLAG, &(common)->files.tls},                                          \
        {"--json", CTL_OPTION_FLAG, &(common)->json},                                              \
    {                                                                                              \
        "--help", CTL_OPTION_FLAG, &(common)->help                                                 \
    }

#define CTL_COMMON_HELP                                                                            \
    "  --addr HOST:PORT  gRPC address of a node; default: NORIKV_ADDR or " CTL_ADDRESS_DEFAULT     \
    "\n"                                                                                           \
    "  --timeout TIME    how long to retry; default 5s, or 2s if the connection is refused\n"      \
    "  --json            print the result as one line of JSON\n" CTL_CREDENTIALS_HELP

#define CTL_CREDENTIALS_HELP "For TLS and authentication options, see norikvctl --help.\n"

void ctl_common_init(struct ctl_common *common);
struct client ctl_client(const struct ctl_common *common, struct nk_arena *arena);

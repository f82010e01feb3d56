#pragma once

/* The words of a command line: options, which may stand anywhere before "--", and the rest. */

#include "services/admin/ctl/client.h"

#define CTL_ADDRESS_DEFAULT    "127.0.0.1:7447"
#define CTL_ADDRESS_VARIABLE   "NORIKV_ADDR"
#define CTL_TIMEOUT_MS_DEFAULT ((uint64_t)5000)

/* A gateway that restarts is back by then; without a node, a user waits that long for the error. */
#define CTL_CONNECT_MS_DEFAULT ((uint64_t)2000)

enum ctl_option_type {
    CTL_OPTION_FLAG,     /* bool; takes no value */
    CTL_OPTION_TEXT,     /* const char * */
    CTL_OPTION_TEXTS,    /* struct ctl_texts: it may be given many times */
    CTL_OPTION_COUNT,    /* uint32_t */
    CTL_OPTION_DURATION, /* uint64_t, milliseconds: "500ms", "30s", "5m", "2h", "7d"; above 0 */
    CTL_OPTION_VERSION,  /* struct ctl_version: "TERM.INDEX", or "none" for 0.0 */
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
    const char *name; /* "--ttl" */
    enum ctl_option_type type;
    void *value;
};

/* Writes the options' values and moves the other words to the front of `argv`; their number is
 * *out_count.  False: an option is wrong, `reason` says which. */
bool ctl_options_parse(const struct ctl_option *options, size_t count, int argc, char **argv,
                       int *out_count, struct nk_text *reason);

/* ---- What every command that asks a node has ---- */

struct ctl_common {
    const char *address; /* --addr, else NORIKV_ADDR, else the default */
    uint64_t timeout_ms; /* --timeout; 0: not given */
    bool json;           /* --json */
    bool help;           /* --help */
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
    "  --addr HOST:PORT  gRPC address of a node; default: NORIKV_ADDR, else " CTL_ADDRESS_DEFAULT  \
    "\n"                                                                                           \
    "  --timeout TIME    how long to try; default 5s, 2s if nothing listens there\n"               \
    "  --json            the answer as JSON, on one line\n" CTL_CREDENTIALS_HELP

#define CTL_CREDENTIALS_HELP "TLS and credentials: see norikvctl --help.\n"

void ctl_common_init(struct ctl_common *common);
struct client ctl_client(const struct ctl_common *common, struct nk_arena *arena);

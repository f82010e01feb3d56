#pragma once

/* Shared code for the put, get and delete commands. */

#include "proto/norikv/v1/kv.pb-c.h"

#include "services/admin/ctl/ctl.h"
#include "services/admin/ctl/options.h"
#include "services/admin/ctl/output.h"

struct ctl_kv {
    const char *name;
    struct ctl_common common;
    bool key_base64;
    struct nk_buf key;

    /* The argument after the key, or NULL. */
    const char *value;

    /* The idempotency key, which makes it safe to retry a write. */
    char idempotency_key[CTL_IDEMPOTENCY_KEY_SIZE];
    struct nk_arena arena;
};

#define KV_OPTIONS(command)                                                                        \
    CTL_COMMON_OPTIONS(&(command)->common),                                                        \
    {                                                                                              \
        "--key-base64", CTL_OPTION_FLAG, &(command)->key_base64                                    \
    }

#define KV_HELP                                                                                    \
    "  --key-base64      interpret KEY as base64\n" CTL_COMMON_HELP "\n"                           \
    "Keys and values may contain arbitrary bytes. If a key or value starts with a dash, precede\n" \
    "it with -- so that it is not interpreted as an option.\n"

/* Parses the command line. Returns false if the command should exit with *out_exit. The caller must
 * call ctl_kv_end in either case. */
bool ctl_kv_begin(struct ctl_kv *command, const char *name, const char *help,
                  const struct ctl_option *options, size_t option_count, int argc, char **argv,
                  int value_count_max, enum ctl_exit *out_exit);
void ctl_kv_end(struct ctl_kv *command);

/* Calls a method of norikv.v1.Kv. On failure, prints the error, sets *out_exit and returns NULL. */
ProtobufCMessage *ctl_kv_call(struct ctl_kv *command, const struct client_method *method,
                              const ProtobufCMessage *request, enum ctl_exit *out_exit);

/* Writes the JSON field "version" in the form that --if-version accepts, unless `version` is
 * NULL. */
void ctl_kv_json_version(struct nk_json *json, const Norikv__V1__Version *version);

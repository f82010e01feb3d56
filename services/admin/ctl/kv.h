#pragma once

/* What put, get and delete have in common: a key, a node to ask, and how a failure is told. */

#include "proto/norikv/v1/kv.pb-c.h"

#include "services/admin/ctl/ctl.h"
#include "services/admin/ctl/options.h"
#include "services/admin/ctl/output.h"

struct ctl_kv {
    const char *name;
    struct ctl_common common;
    bool key_base64;
    struct nk_buf key;
    const char *value;  /* the word behind the key; NULL: none */
    char retry_key[33]; /* for idempotency_key: makes a retry of a write harmless */
    struct nk_arena arena;
};

#define KV_OPTIONS(command)                                                                        \
    CTL_COMMON_OPTIONS(&(command)->common),                                                        \
    {                                                                                              \
        "--key-base64", CTL_OPTION_FLAG, &(command)->key_base64                                    \
    }

#define KV_HELP                                                                                    \
    "  --key-base64      KEY is given as base64\n" CTL_COMMON_HELP "\n"                            \
    "Keys and values are any bytes.  A key or value that begins with - goes behind --.\n"

/* Takes the command line apart.  False: there is nothing more to do but to end with *out_exit.  The
 * caller calls ctl_kv_end in every case. */
bool ctl_kv_begin(struct ctl_kv *command, const char *name, const char *help,
                  const struct ctl_option *options, size_t option_count, int argc, char **argv,
                  int value_count_max, enum ctl_exit *out_exit);
void ctl_kv_end(struct ctl_kv *command);

/* Calls a method of norikv.v1.Kv.  NULL: it was told why not, and *out_exit is the exit code. */
ProtobufCMessage *ctl_kv_call(struct ctl_kv *command, const struct client_method *method,
                              const ProtobufCMessage *request, enum ctl_exit *out_exit);

/* Of --json: writes the field "version"; NULL: nothing. */
void ctl_kv_json_version(struct nk_json *json, const Norikv__V1__Version *version);

#pragma once

/* Shared code for the commands that read and write keys. */

#include "proto/norikv/v1/kv.pb-c.h"

#include "services/ctl/ctl.h"
#include "services/ctl/options.h"
#include "services/ctl/output.h"

struct ctl_kv {
    const char *name;
    struct ctl_common common;
    bool key_base64;

    /* The number of positional arguments, which are at the front of `argv` after parsing. */
    int argument_count;

    /* The first argument. Only ctl_kv_begin sets `key` and `value`. */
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

#define KV_CONSISTENCY_HELP                                                                        \
    "  --consistency LEVEL\n"                                                                      \
    "                    read consistency: lease (default), linearizable, bounded_staleness or\n"  \
    "                    stale_ok\n"

extern const struct client_method ctl_kv_touch_method;

/* Parses the command line. Returns false if the command should exit with *out_exit. The caller must
 * call ctl_kv_end in either case. */
bool ctl_kv_parse(struct ctl_kv *command, const char *name, const char *help,
                  const struct ctl_option *options, size_t option_count, int argc, char **argv,
                  int argument_count_max, enum ctl_exit *out_exit);

/* Calls ctl_kv_parse for a command whose first argument is a key. */
bool ctl_kv_begin(struct ctl_kv *command, const char *name, const char *help,
                  const struct ctl_option *options, size_t option_count, int argc, char **argv,
                  int value_count_max, enum ctl_exit *out_exit);
void ctl_kv_end(struct ctl_kv *command);

/* Converts a key argument, which is base64 if --key-base64 was given. NULL becomes an empty key.
 * The key is valid until ctl_kv_end. Prints an error and returns false if the argument
 * is malformed. */
bool ctl_kv_decode_key(struct ctl_kv *command, const char *argument, ProtobufCBinaryData *out_key);

/* Reads all of standard input. `what` names the input in the prompt and in errors. Prints an error
 * and returns false if the read fails or the input exceeds `bytes_max`, a multiple of 1 MiB. */
bool ctl_kv_read_input(const struct ctl_kv *command, const char *what, size_t bytes_max,
                       struct nk_buf *out_input);

/* Prints "norikvctl COMMAND: KEY: MESSAGE" to standard error. */
void ctl_kv_report_key(const char *command, struct nk_bytes key, const char *message);

/* Prints a message of kv.proto as one line of JSON. */
void ctl_kv_print_json(const ProtobufCMessage *message);

/* Appends a line that contains the key, a tab and the value, or a JSON object if --json was
 * given. */
void ctl_kv_format_item(const struct ctl_kv *command, const Norikv__V1__KeyValue *item,
                        bool keys_only, struct nk_buf *out);

/* Calls a method of norikv.v1.Kv. For a write with command->idempotency_key, `retry_until_ms`
 * points to that field of `request`, and otherwise it is NULL. On failure, prints the error, sets
 * *out_exit and returns NULL. */
ProtobufCMessage *ctl_kv_call(struct ctl_kv *command, const struct client_method *method,
                              const ProtobufCMessage *request, uint64_t *retry_until_ms,
                              enum ctl_exit *out_exit);

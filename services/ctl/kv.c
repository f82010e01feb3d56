#include "services/ctl/kv.h"

#include <stdio.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/data_json/data_json.h"
#include "common/secret/secret.h"
#include "services/ctl/client/retry_window.h"

/* The arena holds the keys of the command line and one response. */
#define ARENA_CHUNK_BYTES ((size_t)(64 * NK_KIB))
#define ARENA_BYTES_MAX   ((size_t)(16 * NK_MIB))

#define READ_BYTES        ((size_t)(64 * NK_KIB))
#define TEXT_BYTES_MAX    1024

const struct client_method ctl_kv_touch_method = {
    .path = "/norikv.v1.Kv/Touch",
    .response = &norikv__v1__touch_response__descriptor,
    .writes = true,
};

bool ctl_kv_parse(struct ctl_kv *command, const char *name, const char *help,
                  const struct ctl_option *options, size_t option_count, int argc, char **argv,
                  int argument_count_max, enum ctl_exit *out_exit)
{
    command->name = name;
    ctl_common_init(&command->common);
    nk_buf_init(&command->key);
    nk_arena_init(&command->arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    ctl_new_idempotency_key(command->idempotency_key);

    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    *out_exit = CTL_FAILURE;
    if (!ctl_options_parse(options, option_count, argc, argv, &command->argument_count, &reason)) {
        (void)ctl_fail(command->name, line);
    } else if (command->common.help) {
        (void)fputs(help, stdout);
        *out_exit = CTL_OK;
    } else if (command->argument_count > argument_count_max) {
        (void)ctl_fail(command->name, argument_count_max == 0
                                          ? "too many arguments; the command reads standard input"
                                          : "too many arguments; quote keys and values that "
                                            "contain spaces, and use < or > for files");
    } else {
        return true;
    }
    return false;
}

bool ctl_kv_begin(struct ctl_kv *command, const char *name, const char *help,
                  const struct ctl_option *options, size_t option_count, int argc, char **argv,
                  int value_count_max, enum ctl_exit *out_exit)
{
    if (!ctl_kv_parse(command, name, help, options, option_count, argc, argv, 1 + value_count_max,
                      out_exit)) {
        return false;
    }
    if (command->argument_count == 0) {
        (void)ctl_fail(command->name, "missing key; see --help");
        return false;
    }
    ProtobufCBinaryData key;
    if (!ctl_kv_decode_key(command, argv[0], &key)) {
        return false;
    }
    nk_buf_append(&command->key, nk_bytes_of_binary(key));
    command->value = command->argument_count > 1 ? argv[1] : NULL;
    return true;
}

void ctl_kv_end(struct ctl_kv *command)
{
    nk_arena_deinit(&command->arena);
    nk_buf_deinit(&command->key);
}

ProtobufCMessage *ctl_kv_call(struct ctl_kv *command, const struct client_method *method,
                              const ProtobufCMessage *request, uint64_t *retry_until_ms,
                              enum ctl_exit *out_exit)
{
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    struct client client = ctl_client(&command->common, &command->arena);
    ProtobufCMessage *response = NULL;
    struct ctl_retry_window window = {.duration_ms = client.timeout_ms};
    enum client_result result = retry_until_ms != NULL
                                    ? ctl_retry_window_call(&client, &window, method, request,
                                                            retry_until_ms, &response, &reason)
                                    : client_call(&client, method, request, &response, &reason);
    if (result == CLIENT_OK) {
        return response;
    }
    (void)ctl_fail(command->name, line);
    *out_exit = result == CLIENT_CONDITION ? CTL_BAD : CTL_FAILURE;
    return NULL;
}

bool ctl_kv_decode_key(struct ctl_kv *command, const char *argument, ProtobufCBinaryData *out_key)
{
    const char *text = argument != NULL ? argument : "";
    if (!command->key_base64) {
        *out_key = (ProtobufCBinaryData){strlen(text), (uint8_t *)(uintptr_t)text};
        return true;
    }
    struct nk_buf key = {0};
    bool valid = nk_base64_decode(text, &key);
    *out_key = (ProtobufCBinaryData){key.size, nk_arena_alloc(&command->arena, key.size)};
    if (key.size > 0) {
        memcpy(out_key->data, key.data, key.size);
    }
    nk_buf_deinit(&key);
    if (!valid) {
        (void)ctl_fail(command->name, "the key is not valid base64");
    }
    return valid;
}

bool ctl_kv_read_input(const struct ctl_kv *command, const char *what, size_t bytes_max,
                       struct nk_buf *input)
{
    if (isatty(STDIN_FILENO)) {
        (void)fprintf(stderr, "Enter %s, then press Ctrl-D:\n", what);
    }
    while (!feof(stdin) && !ferror(stdin) && input->size <= bytes_max) {
        nk_buf_reserve(input, READ_BYTES);
        input->size += fread(input->data + input->size, 1, READ_BYTES, stdin);
    }
    if (ferror(stdin)) {
        (void)ctl_fail(command->name, "failed to read standard input");
        return false;
    }
    if (input->size > bytes_max) {
        char message[TEXT_BYTES_MAX];
        (void)snprintf(message, sizeof message, "%s is longer than %zu MiB", what,
                       bytes_max / (size_t)NK_MIB);
        (void)ctl_fail(command->name, message);
        return false;
    }
    return true;
}

void ctl_kv_report_key(const char *command, struct nk_bytes key, const char *message)
{
    struct nk_buf line = {0};
    ctl_append_printable(&line, key);
    nk_buf_printf(&line, ": %s", message);
    nk_buf_append_u8(&line, 0);
    (void)ctl_fail(command, (const char *)line.data);
    nk_buf_deinit(&line);
}

void ctl_kv_print_json(const ProtobufCMessage *message)
{
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    nk_data_json_write_fields(&json, message, NK_DATA_JSON_VERSION_TEXT);
    ctl_json_end(&json);
}

void ctl_kv_format_item(const struct ctl_kv *command, const Norikv__V1__KeyValue *item,
                        bool keys_only, struct nk_buf *out)
{
    if (command->common.json) {
        struct nk_json json;
        nk_json_init(&json, out);
        nk_data_json_write(&json, &item->base,
                           NK_DATA_JSON_VERSION_TEXT | (keys_only ? NK_DATA_JSON_KEYS_ONLY : 0));
    } else {
        ctl_append_printable(out, nk_bytes_of_binary(item->key));
        if (!keys_only) {
            nk_buf_append_u8(out, '\t');
            ctl_append_printable(out, nk_bytes_of_binary(item->value));
        }
    }
    nk_buf_append_u8(out, '\n');
}

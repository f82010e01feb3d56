#include "services/admin/ctl/kv.h"

#include <stdio.h>

#include "common/base/units.h"
#include "common/secret/secret.h"

/* The arena holds one response, which is at most slightly larger than a 1 MiB value. */
#define ARENA_CHUNK_BYTES ((size_t)(64 * NK_KIB))
#define ARENA_BYTES_MAX   ((size_t)(8 * NK_MIB))

#define TEXT_BYTES_MAX    1024

bool ctl_kv_begin(struct ctl_kv *command, const char *name, const char *help,
                  const struct ctl_option *options, size_t option_count, int argc, char **argv,
                  int value_count_max, enum ctl_exit *out_exit)
{
    command->name = name;
    ctl_common_init(&command->common);
    nk_buf_init(&command->key);
    nk_arena_init(&command->arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    ctl_new_idempotency_key(command->idempotency_key);

    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    int count = 0;
    *out_exit = CTL_FAILURE;
    if (!ctl_options_parse(options, option_count, argc, argv, &count, &reason)) {
        (void)ctl_fail(command->name, line);
    } else if (command->common.help) {
        (void)fputs(help, stdout);
        *out_exit = CTL_OK;
    } else if (count == 0) {
        (void)ctl_fail(command->name, "missing key; see --help");
    } else if (count > 1 + value_count_max) {
        (void)ctl_fail(command->name,
                       "too many arguments; quote keys and values that contain spaces");
    } else if (command->key_base64 && !nk_base64_decode(argv[0], &command->key)) {
        (void)ctl_fail(command->name, "the key is not valid base64");
    } else {
        if (!command->key_base64) {
            nk_buf_append_string(&command->key, argv[0]);
        }
        command->value = count > 1 ? argv[1] : NULL;
        return true;
    }
    return false;
}

void ctl_kv_end(struct ctl_kv *command)
{
    nk_arena_deinit(&command->arena);
    nk_buf_deinit(&command->key);
}

ProtobufCMessage *ctl_kv_call(struct ctl_kv *command, const struct client_method *method,
                              const ProtobufCMessage *request, enum ctl_exit *out_exit)
{
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    struct client client = ctl_client(&command->common, &command->arena);
    ProtobufCMessage *response = NULL;
    enum client_result result = client_call(&client, method, request, &response, &reason);
    if (result == CLIENT_OK) {
        return response;
    }
    (void)ctl_fail(command->name, line);
    *out_exit = result == CLIENT_CONDITION ? CTL_BAD : CTL_FAILURE;
    return NULL;
}

void ctl_kv_json_version(struct nk_json *json, const Norikv__V1__Version *version)
{
    if (version != NULL) {
        char text[2 * CTL_CELL_SIZE];
        (void)snprintf(text, sizeof text, "%" PRIu64 ".%" PRIu64, version->term, version->index);
        ctl_json_text(json, "version", text);
    }
}

/* Implements "norikvctl get". */

#include <stdio.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/data_json/data_json.h"

#include "services/admin/ctl/kv.h"

static const char help[] =
    "Usage: norikvctl get [OPTION...] KEY\n"
    "\n"
    "Print the value of a key. A trailing newline is added only if standard output is a\n"
    "terminal.\n"
    "\n"
    "With --json, the output contains the key's value and version. If the key has a TTL, the\n"
    "field ttl_ms contains the remaining time. A value that is not valid UTF-8 is\n"
    "base64-encoded and printed in the field value_base64.\n"
    "\n"
    "  --consistency LEVEL\n"
    "                    read consistency: lease (default), linearizable, bounded_staleness or\n"
    "                    stale_ok\n" KV_HELP "\n"
    "Exit status: 0 on success; 1 if the key does not exist; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl get greeting\n"
    "  norikvctl get --consistency stale_ok --json greeting\n";

static void print_json(const Norikv__V1__GetResponse *response)
{
    struct nk_buf memory;
    struct nk_json json;
    struct nk_bytes value = nk_bytes_of(response->value.data, response->value.len);
    ctl_json_begin(&json, &memory);
    nk_data_json_write_bytes(&json, "value", value);
    ctl_kv_json_version(&json, response->version);
    for (size_t i = 0; i < response->n_meta; i++) {
        uint64_t ttl_ms = 0;
        if (strcmp(response->meta[i]->key, "ttl_ms") == 0 &&
            nk_text_parse_u64(nk_bytes_of_string(response->meta[i]->value), &ttl_ms)) {
            nk_json_name(&json, "ttl_ms");
            nk_json_number(&json, ttl_ms);
        }
    }
    ctl_json_end(&json);
}

static enum ctl_exit get_key(struct ctl_kv *command, const char *consistency)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Kv/Get",
        .response = &norikv__v1__get_response__descriptor,
    };
    Norikv__V1__GetRequest request = NORIKV__V1__GET_REQUEST__INIT;
    request.key = (ProtobufCBinaryData){command->key.size, command->key.data};
    request.consistency = (char *)(uintptr_t)consistency;

    enum ctl_exit code = CTL_OK;
    const Norikv__V1__GetResponse *response =
        (const Norikv__V1__GetResponse *)ctl_kv_call(command, &method, &request.base, &code);
    if (response == NULL) {
        return code;
    }
    if (response->version == NULL) {
        (void)ctl_fail(command->name, "no such key");
        return CTL_BAD;
    }
    struct nk_bytes value = nk_bytes_of(response->value.data, response->value.len);
    if (command->common.json) {
        print_json(response);
        return CTL_OK;
    }
    if (value.size > 0) {
        (void)fwrite(value.data, 1, value.size, stdout);
    }
    if (isatty(STDOUT_FILENO)) {
        (void)fputc('\n', stdout);
    }
    return CTL_OK;
}

enum ctl_exit ctl_get(int argc, char **argv)
{
    struct ctl_kv command = {0};
    const char *consistency = "";
    const struct ctl_option options[] = {
        {"--consistency", CTL_OPTION_TEXT, &consistency},
        KV_OPTIONS(&command),
    };
    enum ctl_exit code;
    if (ctl_kv_begin(&command, "get", help, options, NK_COUNT_OF(options), argc, argv, 0, &code)) {
        code = get_key(&command, consistency);
    }
    ctl_kv_end(&command);
    return code;
}

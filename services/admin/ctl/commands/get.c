/* norikvctl get */

#include <stdio.h>
#include <unistd.h>

#include "common/base/units.h"
#include "common/secret/encoding.h"
#include "services/admin/ctl/kv.h"

static const char help[] =
    "Usage: " CTL_PROGRAM " get [OPTION...] KEY\n"
    "\n"
    "Prints the value of a key, byte by byte; a terminal also gets a line end.  With --json:\n"
    "{\"value\": base64, \"version\": {\"term\", \"index\"}, \"ttl_ms\"}; ttl_ms is what is left "
    "of the\n"
    "key's life, and missing if it does not expire.\n"
    "\n"
    "  --consistency WORD  lease (default), linearizable, bounded_staleness, stale_ok\n" KV_HELP
    "\n"
    "Exit codes: 0 found; 1 there is no such key; 2 an error.\n";

static void print_json(const Norikv__V1__GetResponse *response)
{
    struct nk_buf memory;
    struct nk_buf value;
    struct nk_json json;
    nk_buf_init(&value);
    nk_base64_encode(nk_bytes_of(response->value.data, response->value.len), &value);
    nk_buf_append_u8(&value, 0);
    ctl_json_begin(&json, &memory);
    nk_json_name(&json, "value");
    nk_json_text(&json, (const char *)value.data);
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
    nk_buf_deinit(&value);
}

static enum ctl_exit get(struct ctl_kv *command, const char *consistency)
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
        (void)ctl_fail(command->name, "there is no such key");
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
        code = get(&command, consistency);
    }
    ctl_kv_end(&command);
    return code;
}

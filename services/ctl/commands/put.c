/* Implements "norikvctl put". */

#include <stdio.h>

#include "common/base/limits.h"
#include "common/base/units.h"

#include "services/ctl/kv.h"

static const char help[] =
    "Usage: norikvctl put [OPTION...] KEY [VALUE]\n"
    "\n"
    "Write a key. If VALUE is omitted, read the value from standard input. Empty input is an\n"
    "error, because it usually comes from a failed command; to write an empty value, pass \"\".\n"
    "\n"
    "  --ttl TIME        expire the key after TIME, such as 500ms, 30s, 5m, 2h or 7d\n"
    "  --keep-ttl        keep the expiration time of an existing key; a missing key is created\n"
    "                    only if --ttl or --if-version none is given\n"
    "  --if-version VERSION\n"
    "                    write only if the key has this version (see get --json);\n"
    "                    use none to write only if the key does not exist\n" KV_HELP "\n"
    "Exit status: 0 on success; 1 if the key's version does not match --if-version, or --keep-ttl\n"
    "does not find the key; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl put photo < photo.jpg\n"
    "  norikvctl put --if-version none --ttl 30s lock owner1\n"
    "  norikvctl put --if-version \"$(norikvctl get --json lock | jq -r .version)\" lock owner2\n";

static enum ctl_exit put_key(struct ctl_kv *command, uint64_t ttl_ms, bool keep_ttl,
                             const struct ctl_version *if_version, struct nk_bytes value)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Kv/Put",
        .response = &norikv__v1__put_response__descriptor,
        .writes = true,
    };
    Norikv__V1__Version version = NORIKV__V1__VERSION__INIT;
    version.term = if_version->term;
    version.index = if_version->index;
    Norikv__V1__PutRequest request = NORIKV__V1__PUT_REQUEST__INIT;
    request.key = (ProtobufCBinaryData){command->key.size, command->key.data};
    request.value = (ProtobufCBinaryData){value.size, (uint8_t *)(uintptr_t)value.data};
    request.ttl_ms = ttl_ms;
    request.keep_ttl = keep_ttl;
    request.idempotency_key = command->idempotency_key;
    request.if_match = if_version->given ? &version : NULL;

    enum ctl_exit code = CTL_OK;
    const Norikv__V1__PutResponse *response = (const Norikv__V1__PutResponse *)ctl_kv_call(
        command, &method, &request.base, &request.retry_until_ms, &code);
    if (response != NULL && command->common.json) {
        ctl_kv_print_json(&response->base);
    } else if (response != NULL) {
        (void)puts("OK");
    }
    return code;
}

enum ctl_exit ctl_put(int argc, char **argv)
{
    struct ctl_kv command = {0};
    uint64_t ttl_ms = 0;
    bool keep_ttl = false;
    struct ctl_version if_version = {0};
    const struct ctl_option options[] = {
        {"--ttl", CTL_OPTION_DURATION, &ttl_ms},
        {"--keep-ttl", CTL_OPTION_FLAG, &keep_ttl},
        {"--if-version", CTL_OPTION_VERSION, &if_version},
        KV_OPTIONS(&command),
    };
    struct nk_buf input;
    nk_buf_init(&input);
    enum ctl_exit code;
    if (ctl_kv_begin(&command, "put", help, options, NK_COUNT_OF(options), argc, argv, 1, &code)) {
        if (command.value != NULL) {
            code =
                put_key(&command, ttl_ms, keep_ttl, &if_version, nk_bytes_of_string(command.value));
        } else if (!ctl_kv_read_input(&command, "the value", NK_VALUE_BYTES_MAX, &input)) {
            code = CTL_FAILURE;
        } else if (input.size == 0) {
            code = ctl_fail(command.name, "nothing was written, because standard input is empty; "
                                          "to write an empty value, pass \"\" as VALUE");
        } else {
            code = put_key(&command, ttl_ms, keep_ttl, &if_version, nk_buf_bytes(&input));
        }
    }
    nk_buf_deinit(&input);
    ctl_kv_end(&command);
    return code;
}

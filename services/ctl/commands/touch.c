/* Implements "norikvctl touch". */

#include <stdio.h>

#include "common/base/units.h"

#include "services/ctl/kv.h"
#include "services/ctl/client/retry_window.h"

static const char help[] =
    "Usage: norikvctl touch [OPTION...] --ttl TIME KEY\n"
    "       norikvctl touch [OPTION...] --no-ttl KEY\n"
    "\n"
    "Give an existing key a new TTL, or remove its TTL. The key keeps its value and its version,\n"
    "and watches receive no event. To change only the value, use put --keep-ttl.\n"
    "\n"
    "  --ttl TIME        expire the key after TIME, such as 500ms, 30s, 5m, 2h or 7d\n"
    "  --no-ttl          keep the key until it is deleted\n"
    "  --if-version VERSION\n"
    "                    change the TTL only if the key has this version (see get --json)\n" KV_HELP
    "\n"
    "Exit status: 0 on success; 1 if the key does not exist or its version does not match\n"
    "--if-version; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl touch --ttl 30m sessions/7f3a\n"
    "  norikvctl touch --no-ttl sessions/7f3a\n";

static enum ctl_exit touch_key(struct ctl_kv *command, uint64_t ttl_ms,
                               const struct ctl_version *if_version)
{
    Norikv__V1__Version expected = NORIKV__V1__VERSION__INIT;
    expected.term = if_version->term;
    expected.index = if_version->index;
    Norikv__V1__TouchRequest request = NORIKV__V1__TOUCH_REQUEST__INIT;
    request.key = (ProtobufCBinaryData){command->key.size, command->key.data};
    request.ttl_ms = ttl_ms;
    request.idempotency_key = command->idempotency_key;
    request.if_match = if_version->given ? &expected : NULL;

    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, error, sizeof error);
    struct client client = ctl_client(&command->common, &command->arena);
    struct ctl_retry_window window = {.duration_ms = client.timeout_ms};
    ProtobufCMessage *message = NULL;
    enum client_result result =
        ctl_retry_window_call(&client, &window, &ctl_kv_touch_method, &request.base,
                              &request.retry_until_ms, &message, &reason);
    const Norikv__V1__TouchResponse *response = (const Norikv__V1__TouchResponse *)message;
    if (result != CLIENT_OK || response->version == NULL) {
        (void)ctl_fail(command->name, result == CLIENT_OK ? "no such key" : error);
        return result == CLIENT_OK || result == CLIENT_CONDITION ? CTL_BAD : CTL_FAILURE;
    }
    if (command->common.json) {
        ctl_kv_print_json(&response->base);
    } else {
        (void)puts("OK");
    }
    return CTL_OK;
}

enum ctl_exit ctl_touch(int argc, char **argv)
{
    struct ctl_kv command = {0};
    uint64_t ttl_ms = 0;
    bool no_ttl = false;
    struct ctl_version if_version = {0};
    const struct ctl_option options[] = {
        {"--ttl", CTL_OPTION_DURATION, &ttl_ms},
        {"--no-ttl", CTL_OPTION_FLAG, &no_ttl},
        {"--if-version", CTL_OPTION_VERSION, &if_version},
        KV_OPTIONS(&command),
    };
    enum ctl_exit code;
    if (ctl_kv_begin(&command, "touch", help, options, NK_COUNT_OF(options), argc, argv, 1,
                     &code)) {
        if (no_ttl != (ttl_ms == 0) || command.value != NULL) {
            code = ctl_fail(command.name, "expected one key and either --ttl TIME or --no-ttl");
        } else if (if_version.given && if_version.term == 0 && if_version.index == 0) {
            code = ctl_fail(command.name, "--if-version must be the version of an existing key");
        } else {
            code = touch_key(&command, ttl_ms, &if_version);
        }
    }
    ctl_kv_end(&command);
    return code;
}

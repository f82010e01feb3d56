/* Implements "norikvctl touch". */

#include <poll.h>
#include <stdio.h>

#include "common/base/units.h"

#include "services/ctl/client/clock.h"
#include "services/ctl/kv.h"
#include "services/ctl/client/retry_window.h"

static const char help[] =
    "Usage: norikvctl touch [OPTION...] --ttl TIME KEY\n"
    "       norikvctl touch [OPTION...] --no-ttl KEY\n"
    "\n"
    "Give an existing key a new TTL, or remove its TTL. The command reads the key and writes the\n"
    "same value with a new version, so the user needs read and write permission. It never creates\n"
    "a key or overwrites a concurrent write. To change only the value, use put --keep-ttl.\n"
    "\n"
    "  --ttl TIME        expire the key after TIME, such as 500ms, 30s, 5m, 2h or 7d\n"
    "  --no-ttl          keep the key until it is deleted\n" KV_HELP "\n"
    "Exit status: 0 on success; 1 if the key does not exist; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl touch --ttl 30m sessions/7f3a\n"
    "  norikvctl touch --no-ttl sessions/7f3a\n";

/* Reads the key and writes it with the new TTL. Returns CLIENT_CONDITION if the key changed in
 * between. If the key does not exist, returns CLIENT_OK and leaves *out_response unchanged. */
static enum client_result rewrite_key(struct ctl_kv *command, struct client client, uint64_t ttl_ms,
                                      ProtobufCMessage **out_response, struct nk_text *reason)
{
    static const struct client_method get_method = {
        .path = "/norikv.v1.Kv/Get",
        .response = &norikv__v1__get_response__descriptor,
    };
    static const struct client_method put_method = {
        .path = "/norikv.v1.Kv/Put",
        .response = &norikv__v1__put_response__descriptor,
        .writes = true,
    };
    uint64_t start_us = ctl_now_us();
    Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
    get.key = (ProtobufCBinaryData){command->key.size, command->key.data};
    ProtobufCMessage *message = NULL;
    enum client_result result = client_call(&client, &get_method, &get.base, &message, reason);
    const Norikv__V1__GetResponse *current = (const Norikv__V1__GetResponse *)message;
    if (result != CLIENT_OK || current->version == NULL) {
        return result;
    }
    ctl_new_idempotency_key(command->idempotency_key);
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = get.key;
    put.value = current->value;
    put.ttl_ms = ttl_ms;
    put.if_match = current->version;
    put.idempotency_key = command->idempotency_key;
    client.timeout_ms -=
        nk_min_u64((ctl_now_us() - start_us) / NK_US_PER_MS, client.timeout_ms - 1);
    struct ctl_retry_window window = {.duration_ms = client.timeout_ms};
    return ctl_retry_window_call(&client, &window, &put_method, &put.base, &put.retry_until_ms,
                                 out_response, reason);
}

static enum ctl_exit touch_key(struct ctl_kv *command, uint64_t ttl_ms)
{
    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, error, sizeof error);
    struct client client = ctl_client(&command->common, &command->arena);
    uint64_t timeout_ms = client.timeout_ms;
    uint64_t start_us = ctl_now_us();
    ProtobufCMessage *response = NULL;
    enum client_result result;
    for (uint64_t conflicts = 0;; conflicts++) {
        nk_arena_reset(&command->arena);
        result = rewrite_key(command, client, ttl_ms, &response, &reason);
        uint64_t pause_ms = client_backoff_ms(conflicts);
        uint64_t elapsed_ms = (ctl_now_us() - start_us) / NK_US_PER_MS + pause_ms;
        if (result != CLIENT_CONDITION || elapsed_ms >= timeout_ms) {
            break;
        }
        (void)poll(NULL, 0, (int)pause_ms);
        client.timeout_ms = timeout_ms - elapsed_ms;
    }
    if (result != CLIENT_OK) {
        return ctl_fail(command->name, result == CLIENT_CONDITION
                                           ? "other clients kept changing the key until the timeout"
                                           : error);
    }
    if (response == NULL) {
        (void)ctl_fail(command->name, "no such key");
        return CTL_BAD;
    }
    if (command->common.json) {
        ctl_kv_print_json(response);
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
    const struct ctl_option options[] = {
        {"--ttl", CTL_OPTION_DURATION, &ttl_ms},
        {"--no-ttl", CTL_OPTION_FLAG, &no_ttl},
        KV_OPTIONS(&command),
    };
    enum ctl_exit code;
    if (ctl_kv_begin(&command, "touch", help, options, NK_COUNT_OF(options), argc, argv, 1,
                     &code)) {
        code = no_ttl == (ttl_ms == 0) && command.value == NULL
                   ? touch_key(&command, ttl_ms)
                   : ctl_fail(command.name, "expected one key and either --ttl TIME or --no-ttl");
    }
    ctl_kv_end(&command);
    return code;
}

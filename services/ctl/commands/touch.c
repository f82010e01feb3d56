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
    "Give an existing key a new TTL, or remove its TTL. The key keeps its value and its version,\n"
    "and watches receive no event. To change only the value, use put --keep-ttl.\n"
    "\n"
    "Until the cluster version is 0.11.0, the command reads the key and writes the same value\n"
    "with a new version. It then also needs read permission.\n"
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

/* Reads the key and writes it with the new TTL. Returns CLIENT_CONDITION if the key changed in
 * between, or does not have the requested version. If the key does not exist, returns CLIENT_OK and
 * leaves *out_version unchanged. */
static enum client_result rewrite_key(struct ctl_kv *command, struct client client,
                                      const Norikv__V1__TouchRequest *touch,
                                      Norikv__V1__Version **out_version, struct nk_text *reason)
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
    get.key = touch->key;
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
    put.ttl_ms = touch->ttl_ms;
    put.if_match = touch->if_match != NULL ? touch->if_match : current->version;
    put.idempotency_key = command->idempotency_key;
    client.timeout_ms -=
        nk_min_u64((ctl_now_us() - start_us) / NK_US_PER_MS, client.timeout_ms - 1);
    struct ctl_retry_window window = {.duration_ms = client.timeout_ms};
    result = ctl_retry_window_call(&client, &window, &put_method, &put.base, &put.retry_until_ms,
                                   &message, reason);
    if (result == CLIENT_OK) {
        *out_version = ((Norikv__V1__PutResponse *)message)->version;
    }
    return result;
}

/* Emulates a touch on a cluster that does not support it. */
static enum client_result rewrite_until_unchanged(struct ctl_kv *command, struct client client,
                                                  const Norikv__V1__TouchRequest *touch,
                                                  Norikv__V1__Version **out_version,
                                                  struct nk_text *reason)
{
    uint64_t timeout_ms = client.timeout_ms;
    uint64_t start_us = ctl_now_us();
    for (uint64_t conflicts = 0;; conflicts++) {
        nk_arena_reset(&command->arena);
        enum client_result result = rewrite_key(command, client, touch, out_version, reason);
        if (result != CLIENT_CONDITION || touch->if_match != NULL) {
            return result;
        }
        uint64_t pause_ms = client_backoff_ms(conflicts);
        uint64_t elapsed_ms = (ctl_now_us() - start_us) / NK_US_PER_MS + pause_ms;
        if (elapsed_ms >= timeout_ms) {
            nk_text_init(reason, reason->data, reason->capacity);
            nk_text_add(reason, "other clients kept changing the key until the timeout");
            return CLIENT_UNAVAILABLE;
        }
        (void)poll(NULL, 0, (int)pause_ms);
        client.timeout_ms = timeout_ms - elapsed_ms;
    }
}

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
    Norikv__V1__TouchResponse response = NORIKV__V1__TOUCH_RESPONSE__INIT;
    if (result == CLIENT_OK) {
        response.version = ((Norikv__V1__TouchResponse *)message)->version;
    } else if (result == CLIENT_UNSUPPORTED) {
        result = rewrite_until_unchanged(command, client, &request, &response.version, &reason);
    }
    if (result != CLIENT_OK || response.version == NULL) {
        (void)ctl_fail(command->name, result == CLIENT_OK ? "no such key" : error);
        return result == CLIENT_OK || result == CLIENT_CONDITION ? CTL_BAD : CTL_FAILURE;
    }
    if (command->common.json) {
        ctl_kv_print_json(&response.base);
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

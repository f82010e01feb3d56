/* Implements "norikvctl incr". */

#include <stdio.h>

#include "common/base/units.h"
#include "common/data_json/data_json.h"

#include "services/ctl/kv.h"

static const char help[] =
    "Usage: norikvctl incr [OPTION...] KEY [N]\n"
    "\n"
    "Add N to the integer that is stored in KEY, and print the result. N defaults to 1 and may be\n"
    "negative. A missing key counts as 0.\n"
    "\n"
    "  --ttl TIME        if the key is created, expire it after TIME; an existing key keeps its\n"
    "                    expiration time\n" KV_HELP "\n"
    "Exit status: 0 on success; 1 if the value is not an integer or the result would overflow 64\n"
    "bits; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl incr visits\n"
    "  norikvctl incr stock -5\n"
    "  norikvctl incr --ttl 1m requests/alice\n";

static enum ctl_exit increment_key(struct ctl_kv *command, uint64_t ttl_ms)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Kv/Increment",
        .response = &norikv__v1__increment_response__descriptor,
        .writes = true,
    };
    Norikv__V1__IncrementRequest request = NORIKV__V1__INCREMENT_REQUEST__INIT;
    request.key = (ProtobufCBinaryData){command->key.size, command->key.data};
    request.delta = 1;
    request.ttl_ms = ttl_ms;
    request.idempotency_key = command->idempotency_key;
    if (command->value != NULL &&
        !nk_data_json_parse_signed(nk_bytes_of_string(command->value), &request.delta)) {
        return ctl_fail(command->name, "N must be a signed 64-bit integer, such as 10 or -1");
    }

    enum ctl_exit code = CTL_OK;
    const ProtobufCMessage *response =
        ctl_kv_call(command, &method, &request.base, &request.retry_until_ms, &code);
    if (response != NULL && command->common.json) {
        ctl_kv_print_json(response);
    } else if (response != NULL) {
        (void)printf("%" PRId64 "\n", ((const Norikv__V1__IncrementResponse *)response)->value);
    }
    return code;
}

enum ctl_exit ctl_incr(int argc, char **argv)
{
    struct ctl_kv command = {0};
    uint64_t ttl_ms = 0;
    const struct ctl_option options[] = {
        {"--ttl", CTL_OPTION_DURATION, &ttl_ms},
        KV_OPTIONS(&command),
    };
    enum ctl_exit code;
    if (ctl_kv_begin(&command, "incr", help, options, NK_COUNT_OF(options), argc, argv, 1, &code)) {
        code = increment_key(&command, ttl_ms);
    }
    ctl_kv_end(&command);
    return code;
}

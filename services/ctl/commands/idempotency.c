/* Implements "norikvctl idempotency". */

#include <stdio.h>

#include "common/base/units.h"
#include "proto/norikv/v1/kv.pb-c.h"

#include "services/ctl/admin_call.h"

static const char help[] =
    "Usage: norikvctl idempotency [OPTION...]\n"
    "\n"
    "Show or change the cluster's value of limits.idempotency_ttl_ms, which is the default and\n"
    "maximum time for which a write with an idempotency key can be retried. A change applies to\n"
    "new writes. Existing idempotency records keep their expiration times.\n"
    "\n"
    "  --set-ttl TIME    change the value, for example to 1h\n" CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 2 on any error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl idempotency\n"
    "  norikvctl idempotency --set-ttl 1h\n";

static void print_ttl(const struct ctl_admin *command, uint64_t ttl_ms)
{
    if (command->common.json) {
        struct nk_buf memory;
        struct nk_json json;
        ctl_json_begin(&json, &memory);
        ctl_json_number(&json, "idempotency_ttl_ms", ttl_ms);
        ctl_json_end(&json);
    } else {
        (void)printf("limits.idempotency_ttl_ms is %" PRIu64 "\n", ttl_ms);
    }
}

static void show_ttl(struct ctl_admin *command)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Kv/GetTime",
        .response = &norikv__v1__get_time_response__descriptor,
    };
    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, error, sizeof error);
    struct client client = ctl_client(&command->common, &command->arena);
    Norikv__V1__GetTimeRequest request = NORIKV__V1__GET_TIME_REQUEST__INIT;
    ProtobufCMessage *response = NULL;
    if (client_call(&client, &method, &request.base, &response, &reason) == CLIENT_OK) {
        print_ttl(command, ((const Norikv__V1__GetTimeResponse *)response)->idempotency_ttl_ms);
    } else {
        command->exit = ctl_fail(command->name, error);
    }
}

static void set_ttl(struct ctl_admin *command, uint64_t ttl_ms)
{
    Norikv__V1__SetIdempotencyTtlRequest request = NORIKV__V1__SET_IDEMPOTENCY_TTL_REQUEST__INIT;
    request.idempotency_ttl_ms = ttl_ms;
    if (ctl_admin_call(command, "SetIdempotencyTtl", &request.base,
                       &norikv__v1__set_idempotency_ttl_response__descriptor) != NULL) {
        print_ttl(command, ttl_ms);
        if (!command->common.json) {
            (void)puts("Update this setting in the configuration of each node too.");
        }
    }
}

enum ctl_exit ctl_idempotency(int argc, char **argv)
{
    struct ctl_admin command = {.name = "idempotency"};
    uint64_t ttl_ms = 0;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--set-ttl", CTL_OPTION_DURATION, &ttl_ms},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 0)) {
        return ctl_admin_end(&command);
    }
    if (ttl_ms != 0) {
        set_ttl(&command, ttl_ms);
    } else {
        show_ttl(&command);
    }
    return ctl_admin_end(&command);
}

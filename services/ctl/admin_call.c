#include "services/ctl/admin_call.h"

#include <inttypes.h>
#include <poll.h>
#include <stdio.h>
#include <unistd.h>

#include "common/base/backoff.h"
#include "common/base/units.h"
#include "common/registry/users.h"

#define TEXT_BYTES_MAX       2048

/* The default timeout is long enough for an admin failover. */
#define TIMEOUT_MS           ((uint64_t)30000)
#define POLL_INTERVAL_MIN_MS 10
#define POLL_INTERVAL_MAX_MS 320
#define BAR_WIDTH            24

bool ctl_admin_begin(struct ctl_admin *command, const char *help, const struct ctl_option *options,
                     size_t option_count, int argc, char **argv, int arguments_min,
                     int arguments_max)
{
    ctl_common_init(&command->common);
    command->default_timeout_ms = TIMEOUT_MS;
    nk_arena_init(&command->arena, 64 * NK_KIB, 64 * NK_MIB);
    ctl_new_idempotency_key(command->idempotency_key);
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    if (!ctl_options_parse(options, option_count, argc, argv, &command->argument_count, &reason)) {
        ctl_admin_usage_error(command, line);
    } else if (command->common.help) {
        (void)fputs(help, stdout);
    } else if (command->argument_count < arguments_min || command->argument_count > arguments_max) {
        ctl_admin_usage_error(command, command->argument_count < arguments_min
                                           ? "missing argument; see --help"
                                           : "too many arguments; see --help");
    } else {
        return true;
    }
    return false;
}

enum ctl_exit ctl_admin_end(struct ctl_admin *command)
{
    nk_arena_deinit(&command->arena);
    return command->exit;
}

void ctl_admin_usage_error(struct ctl_admin *command, const char *message)
{
    command->exit = ctl_fail(command->name, message);
}

bool ctl_admin_confirm(struct ctl_admin *command, bool yes, const char *consequence)
{
    char question[TEXT_BYTES_MAX];
    (void)snprintf(question, sizeof question, "%s Continue?", consequence);
    bool agreed = yes || (ctl_can_confirm(command->name, consequence) &&
                          ctl_confirm(command->name, question));
    if (!agreed) {
        command->exit = CTL_FAILURE;
    }
    return agreed;
}

void *ctl_admin_call(struct ctl_admin *command, const char *name, const ProtobufCMessage *request,
                     const ProtobufCMessageDescriptor *type)
{
    char path[64];
    (void)snprintf(path, sizeof path, "/norikv.v1.Admin/%s", name);
    const struct client_method method = {
        .path = path, .response = type, .at_most_once = command->at_most_once};
    char line[TEXT_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    struct client client = ctl_client(&command->common, &command->arena);
    client.connect_ms = nk_max_u64(client.connect_ms, command->waiting ? TIMEOUT_MS : 0);
    client.timeout_ms =
        command->common.timeout_ms != 0 ? client.timeout_ms : command->default_timeout_ms;
    ProtobufCMessage *response = NULL;
    enum client_result result = client_call(&client, &method, request, &response, &reason);
    if (result != CLIENT_OK) {
        (void)ctl_fail(command->name, line);
        command->exit = result == CLIENT_CONDITION ? CTL_BAD : CTL_FAILURE;
    }
    return result == CLIENT_OK ? response : NULL;
}

/* ---- Operations ---- */

static void draw_bar(const Norikv__V1__Operation *operation)
{
    char bar[BAR_WIDTH + 1] = "";
    uint64_t total = nk_max_u64(operation->total, 1);
    memset(bar, '#', (size_t)(nk_min_u64(operation->done, total) * BAR_WIDTH / total));
    const char *step = operation->step[0] != '\0' ? operation->step : "waiting";
    (void)fprintf(stderr, "\r\033[Koperation %" PRIu64 ": %s [%-*s] %" PRIu64 "/%" PRIu64,
                  operation->id, step, BAR_WIDTH, bar, operation->done, operation->total);
}

/* Prints a line when the operation starts retrying, and whenever the reason changes. */
static void report_retry(const Norikv__V1__Operation *operation, bool clear_bar,
                         char last_reason[TEXT_BYTES_MAX])
{
    if (operation->retry_reason[0] != '\0' && strcmp(operation->retry_reason, last_reason) != 0) {
        (void)snprintf(last_reason, TEXT_BYTES_MAX, "%s", operation->retry_reason);
        (void)fprintf(stderr, "%soperation %" PRIu64 " is retrying: %s\n",
                      clear_bar ? "\r\033[K" : "", operation->id, last_reason);
    }
}

static void print_result(struct ctl_admin *command, const Norikv__V1__Operation *operation)
{
    bool finished = operation->state >= NORIKV__V1__OPERATION__STATE__DONE;
    bool failed = finished && operation->state != (command->is_cancellation
                                                       ? NORIKV__V1__OPERATION__STATE__CANCELLED
                                                       : NORIKV__V1__OPERATION__STATE__DONE);
    if (command->common.json) {
        ctl_json_message(&operation->base);
    } else if (finished && !failed) {
        (void)puts(operation->message);
    } else if (!finished) {
        (void)printf("operation %" PRIu64 " is in progress; to wait for it, run " CTL_PROGRAM
                     " operations %" PRIu64 "%s\n",
                     operation->id, operation->id, ctl_cluster_options(&command->common));
    }
    if (failed) {
        (void)fprintf(stderr, CTL_PROGRAM " %s: %s", command->name,
                      command->is_cancellation ? "the operation has already finished: " : "");
        ctl_print_server_text(stderr, &command->common, operation->message);
        command->exit = CTL_BAD;
    }
    if (operation->warning[0] != '\0') {
        (void)fputs("warning: ", stderr);
        ctl_print_server_text(stderr, &command->common, operation->warning);
    }
}

void ctl_admin_follow(struct ctl_admin *command, const Norikv__V1__Operation *operation)
{
    if (operation == NULL) {
        return;
    }
    bool show_progress = isatty(STDERR_FILENO) != 0;
    Norikv__V1__OperationRequest request = NORIKV__V1__OPERATION_REQUEST__INIT;
    request.id = operation->id;
    command->waiting = true;
    char retry_reason[TEXT_BYTES_MAX] = "";
    for (uint64_t polls = 0; operation != NULL && !command->no_wait &&
                             operation->state < NORIKV__V1__OPERATION__STATE__DONE;
         polls++) {
        report_retry(operation, show_progress, retry_reason);
        if (show_progress) {
            draw_bar(operation);
        }
        (void)poll(NULL, 0, (int)nk_backoff(POLL_INTERVAL_MIN_MS, POLL_INTERVAL_MAX_MS, polls));
        nk_arena_reset(&command->arena);
        operation = ctl_admin_call(command, "GetOperation", &request.base,
                                   &norikv__v1__operation__descriptor);
    }
    if (show_progress) {
        (void)fputs("\r\033[K", stderr);
    }
    if (operation != NULL) {
        print_result(command, operation);
    } else {
        (void)fprintf(stderr,
                      "the operation may still be running; see " CTL_PROGRAM " operations %" PRIu64
                      "%s\n",
                      request.id, ctl_cluster_options(&command->common));
    }
}

void ctl_admin_operate(struct ctl_admin *command, const char *method,
                       const ProtobufCMessage *request)
{
    ctl_admin_follow(command,
                     ctl_admin_call(command, method, request, &norikv__v1__operation__descriptor));
}

/* On a slow network, a reload takes about as long as the change did. */
void ctl_admin_await_gateways(uint64_t call_us)
{
    (void)fflush(stdout);
    uint64_t wait_us =
        3 * NK_USERS_POLL_INTERVAL_US / 2 + nk_min_u64(call_us, NK_USERS_PROPAGATION_US);
    (void)poll(NULL, 0, (int)(wait_us / NK_US_PER_MS));
}

#pragma once

/* Shared code for the commands that the admin process serves. */

#include "proto/norikv/v1/admin.pb-c.h"

#include "services/ctl/command_text.h"
#include "services/ctl/confirm.h"
#include "services/ctl/ctl.h"
#include "services/ctl/options.h"
#include "services/ctl/output.h"

struct ctl_admin {
    /* The command name for error messages, such as "backup create". */
    const char *name;
    struct ctl_common common;
    bool no_wait;

    /* Set if the expected final state of the operation is CANCELLED. */
    bool is_cancellation;

    /* Set while the command calls a method that must not be repeated. See struct client_method. */
    bool at_most_once;

    /* Set once the command is waiting for a result. Refused connections are then retried long
     * enough for the node to restart. */
    bool waiting;

    /* The timeout to use if --timeout is not given. */
    uint64_t default_timeout_ms;
    int argument_count;

    /* The idempotency key of this invocation. */
    char idempotency_key[CTL_IDEMPOTENCY_KEY_SIZE];
    struct nk_arena arena;

    /* The exit status, which is set when a function returns false or NULL. */
    enum ctl_exit exit;
};

#define CTL_ADMIN_HELP                                                                             \
    CTL_ADDRESS_HELP                                                                               \
    "  --timeout TIME    timeout for each request; default 30s\n" CTL_JSON_HELP CTL_CREDENTIALS_HELP

#define CTL_NO_WAIT_OPTION(command) {"--no-wait", CTL_OPTION_FLAG, &(command)->no_wait}
#define CTL_NO_WAIT_HELP                                                                           \
    "  --no-wait         print the operation ID instead of waiting for the result\n"

/* Parses the command line and leaves between `arguments_min` and `arguments_max` positional
 * arguments in `argv`. Returns false after a usage error or --help. The caller must call
 * ctl_admin_end in either case. */
bool ctl_admin_begin(struct ctl_admin *command, const char *help, const struct ctl_option *options,
                     size_t option_count, int argc, char **argv, int arguments_min,
                     int arguments_max);
enum ctl_exit ctl_admin_end(struct ctl_admin *command);

/* Prints a usage error and sets the exit status. */
void ctl_admin_usage_error(struct ctl_admin *command, const char *message);

/* Asks the user to confirm a destructive action, unless `yes` is set. If the user declines or
 * standard input is not a terminal, prints an error, sets the exit status and returns false. */
bool ctl_admin_confirm(struct ctl_admin *command, bool yes, const char *consequence);

/* Calls a method of the Admin service. The response is allocated from the command's arena. On
 * failure, prints the error and returns NULL. */
void *ctl_admin_call(struct ctl_admin *command, const char *method, const ProtobufCMessage *request,
                     const ProtobufCMessageDescriptor *response);

/* Waits for an operation to finish and prints its result. Shows a progress bar on a terminal. Does
 * nothing if `operation` is NULL. */
void ctl_admin_follow(struct ctl_admin *command, const Norikv__V1__Operation *operation);

/* Calls a method that returns an operation, and passes the operation to ctl_admin_follow. */
void ctl_admin_operate(struct ctl_admin *command, const char *method,
                       const ProtobufCMessage *request);

/* Waits until the gateways have loaded a change of users or keyspaces, because the next command in
 * a script may depend on it. `call_us` is the time that the change took. */
void ctl_admin_await_gateways(uint64_t call_us);

#pragma once

/* What the commands share that the admin process answers. */

#include "proto/norikv/v1/admin.pb-c.h"

#include "services/admin/ctl/ctl.h"
#include "services/admin/ctl/options.h"
#include "services/admin/ctl/output.h"

struct ctl_admin {
    const char *name; /* "backup create" */
    struct ctl_common common;
    bool no_wait;
    bool cancels;              /* the operation is to end as CANCELLED */
    uint64_t usual_timeout_ms; /* without --timeout */
    int word_count;
    char retry_key[33]; /* the idempotency key of this command */
    struct nk_arena arena;
    enum ctl_exit exit; /* after a call that has returned false or NULL */
};

#define CTL_ADMIN_HELP                                                                             \
    "  --addr HOST:PORT  gRPC address of a node; default: NORIKV_ADDR, else " CTL_ADDRESS_DEFAULT  \
    "\n"                                                                                           \
    "  --timeout TIME    how long to try for each answer; default 30s\n"                           \
    "  --json            the answer as JSON, on one line\n" CTL_CREDENTIALS_HELP

#define CTL_NO_WAIT_OPTION(command)                                                                \
    {                                                                                              \
        "--no-wait", CTL_OPTION_FLAG, &(command)->no_wait                                          \
    }
#define CTL_NO_WAIT_HELP                                                                           \
    "  --no-wait         print the id of the operation, and do not wait for it\n"

/* Takes the command line apart; between `words_min` and `words_max` words are left in `argv`.
 * False: there is nothing more to do.  The caller ends with ctl_admin_end in any case. */
bool ctl_admin_begin(struct ctl_admin *command, const char *help, const struct ctl_option *options,
                     size_t option_count, int argc, char **argv, int words_min, int words_max);
enum ctl_exit ctl_admin_end(struct ctl_admin *command);

/* Says what is wrong with the command line. */
void ctl_admin_refuse(struct ctl_admin *command, const char *what);

/* The response lives until the end.  NULL: the reason has been printed. */
void *ctl_admin_call(struct ctl_admin *command, const char *method, const ProtobufCMessage *request,
                     const ProtobufCMessageDescriptor *response);

/* Waits for the end of an operation, with a progress bar on a terminal, and prints it.  NULL is a
 * no-op. */
void ctl_admin_follow(struct ctl_admin *command, const Norikv__V1__Operation *operation);

/* The same for the operation that a method begins. */
void ctl_admin_operate(struct ctl_admin *command, const char *method,
                       const ProtobufCMessage *request);

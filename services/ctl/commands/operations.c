/* Implements "norikvctl operations". */

#include <inttypes.h>
#include <stdio.h>

#include "common/base/units.h"

#include "services/ctl/admin_call.h"

static const char help[] =
    "Usage: norikvctl operations [OPTION...] [ID]\n"
    "\n"
    "List the queued, running and recently finished operations, such as backups and restores.\n"
    "The cluster runs one operation at a time. If an operation is retrying because it failed to\n"
    "access the backup location, the output includes the error.\n"
    "\n"
    "If an ID is given, the command waits for that operation to finish and prints its result.\n"
    "\n"
    "  --cancel          cancel the operation, unless it has reached its final "
    "stage\n" CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 1 if the operation failed, does not exist or could not be\n"
    "canceled; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl operations\n"
    "  norikvctl operations --cancel 12\n";

static void print_list(const Norikv__V1__ListOperationsResponse *list)
{
    static const char *const headers[] = {"ID", "KIND", "STATE", "CREATED (UTC)", "NODE", "RESULT"};
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    for (size_t i = 0; i < list->n_operations; i++) {
        const Norikv__V1__Operation *operation = list->operations[i];
        char cell[CTL_CELL_SIZE];
        char progress[2048];
        (void)snprintf(progress, sizeof progress, "%s, %" PRIu64 " of %" PRIu64 "%s%s",
                       operation->step, operation->done, operation->total,
                       operation->retry_reason[0] != '\0' ? "; retrying: " : "",
                       operation->retry_reason);
        ctl_table_add_number(&table, operation->id);
        ctl_table_add(&table,
                      ctl_enum(&norikv__v1__operation__kind__descriptor, operation->kind, cell));
        ctl_table_add(&table,
                      ctl_enum(&norikv__v1__operation__state__descriptor, operation->state, cell));
        ctl_table_add(&table, ctl_time(operation->created_ms, cell));
        ctl_table_add(&table, operation->node_id[0] != '\0' ? operation->node_id : "-");
        ctl_table_add(&table, operation->step[0] != '\0'      ? progress
                              : operation->message[0] != '\0' ? operation->message
                                                              : "-");
    }
    ctl_table_end(&table);
}

static void list_operations(struct ctl_admin *command)
{
    Norikv__V1__ListOperationsRequest request = NORIKV__V1__LIST_OPERATIONS_REQUEST__INIT;
    const Norikv__V1__ListOperationsResponse *found =
        ctl_admin_call(command, "ListOperations", &request.base,
                       &norikv__v1__list_operations_response__descriptor);
    if (found != NULL && command->common.json) {
        ctl_json_message(&found->base);
    } else if (found != NULL) {
        print_list(found);
    }
}

enum ctl_exit ctl_operations(int argc, char **argv)
{
    struct ctl_admin command = {.name = "operations"};
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--cancel", CTL_OPTION_FLAG, &command.is_cancellation},
    };
    Norikv__V1__OperationRequest request = NORIKV__V1__OPERATION_REQUEST__INIT;
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 1)) {
        return ctl_admin_end(&command);
    }
    if (command.argument_count == 0 && !command.is_cancellation) {
        list_operations(&command);
    } else if (command.argument_count == 0 ||
               !nk_text_parse_u64(nk_bytes_of_string(argv[0]), &request.id)) {
        ctl_admin_usage_error(&command, "expected an operation ID");
    } else {
        ctl_admin_operate(&command, command.is_cancellation ? "CancelOperation" : "GetOperation",
                          &request.base);
    }
    return ctl_admin_end(&command);
}

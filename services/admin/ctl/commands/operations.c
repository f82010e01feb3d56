/* norikvctl operations: Admin.ListOperations, GetOperation, CancelOperation */

#include <inttypes.h>
#include <stdio.h>

#include "common/base/units.h"

#include "services/admin/ctl/admin_call.h"

static const char help[] =
    "Usage: " CTL_PROGRAM " operations [OPTION...] [ID]\n"
    "\n"
    "Lists the backups, verifies, deletes and restores that wait, run or have ended lately.  They\n"
    "run one at a time.  With an ID it waits for that one, and prints its result.\n"
    "An operation that is retrying after an error of the backup target shows the error.\n"
    "\n"
    "  --cancel          end that operation; one that is in its last step is "
    "completed\n" CTL_ADMIN_HELP "\n"
    "Exit codes: 0 well; 1 it has failed, is not there, or was not cancelled in time; 2 an "
    "error.\n";

static void print_list(const Norikv__V1__ListOperationsResponse *list)
{
    static const char *const heads[] = {"ID", "KIND", "STATE", "CREATED (UTC)", "NODE", "RESULT"};
    struct ctl_table table;
    ctl_table_init(&table, NK_COUNT_OF(heads));
    for (size_t i = 0; i < NK_COUNT_OF(heads); i++) {
        ctl_table_add(&table, heads[i]);
    }
    for (size_t i = 0; i < list->n_operations; i++) {
        const Norikv__V1__Operation *operation = list->operations[i];
        char cell[CTL_CELL_SIZE];
        char progress[640];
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

static void list(struct ctl_admin *command)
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
        {"--cancel", CTL_OPTION_FLAG, &command.cancels},
    };
    Norikv__V1__OperationRequest request = NORIKV__V1__OPERATION_REQUEST__INIT;
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 1)) {
        return ctl_admin_end(&command);
    }
    if (command.word_count == 0 && !command.cancels) {
        list(&command);
    } else if (command.word_count == 0 ||
               !nk_text_parse_u64(nk_bytes_of_string(argv[0]), &request.id)) {
        ctl_admin_refuse(&command, "it takes the number of an operation");
    } else {
        ctl_admin_operate(&command, command.cancels ? "CancelOperation" : "GetOperation",
                          &request.base);
    }
    return ctl_admin_end(&command);
}

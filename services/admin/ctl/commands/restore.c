/* norikvctl restore: Admin.Restore */

#include "common/base/units.h"

#include "services/admin/ctl/admin_call.h"

static const char help[] =
    "Usage: " CTL_PROGRAM " restore [OPTION...] BACKUP\n"
    "\n"
    "Verifies a backup at backup.target and writes its keys into this cluster, which must have\n"
    "none.  It may have any number of nodes and shards.  It refuses clients until all keys are\n"
    "there; start its nodes with backup.await_restore=true, and it does so from the beginning.\n"
    "If the restore breaks off, run the same command again.\n"
    "\n"
    "With --prefix, --start or --end only those keys are restored, while the cluster serves, and "
    "only\n"
    "if they are missing now: no value is replaced.\n"
    "\n"
    "  --prefix TEXT     keys that begin with it; \"\" is all keys\n"
    "  --start KEY       keys from this one on\n"
    "  --end KEY         keys before this one\n"
    "  --to-prefix TEXT  write them with this in place of --prefix\n"
    "  --skip-corrupt    go on without the shards that are damaged in the backup, and name "
    "them\n" CTL_ADMIN_HELP CTL_NO_WAIT_HELP "\n"
    "Exit codes: 0 it is restored; 1 it was refused or has failed; 2 an error.\n";

static ProtobufCBinaryData binary(const char *text)
{
    return (ProtobufCBinaryData){text != NULL ? strlen(text) : 0, (uint8_t *)text};
}

enum ctl_exit ctl_restore(int argc, char **argv)
{
    struct ctl_admin command = {.name = "restore"};
    const char *prefix = NULL;
    const char *start = NULL;
    const char *end = NULL;
    const char *new_prefix = NULL;
    bool skip_corrupt = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        CTL_NO_WAIT_OPTION(&command),
        {"--prefix", CTL_OPTION_TEXT, &prefix},
        {"--start", CTL_OPTION_TEXT, &start},
        {"--end", CTL_OPTION_TEXT, &end},
        {"--to-prefix", CTL_OPTION_TEXT, &new_prefix},
        {"--skip-corrupt", CTL_OPTION_FLAG, &skip_corrupt},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 1, 1)) {
        return ctl_admin_end(&command);
    }
    bool has_range = prefix != NULL || start != NULL || end != NULL;
    if (new_prefix != NULL && (!has_range || new_prefix[0] == '\0')) {
        ctl_admin_refuse(&command,
                         "--to-prefix must not be empty, and needs --prefix, --start or --end");
        return ctl_admin_end(&command);
    }
    Norikv__V1__RestoreRange range = NORIKV__V1__RESTORE_RANGE__INIT;
    range.prefix = binary(prefix);
    range.start = binary(start);
    range.end = binary(end);
    range.new_prefix = binary(new_prefix);
    Norikv__V1__RestoreRequest request = NORIKV__V1__RESTORE_REQUEST__INIT;
    request.idempotency_key = command.retry_key;
    request.backup_id = argv[0];
    request.skip_corrupt = skip_corrupt;
    request.range = has_range ? &range : NULL;
    ctl_admin_operate(&command, "Restore", &request.base);
    return ctl_admin_end(&command);
}

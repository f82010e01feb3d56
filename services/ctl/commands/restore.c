/* Implements "norikvctl restore". */

#include "common/base/units.h"
#include "common/service/shard_list.h"

#include "services/ctl/admin_call.h"
#include "services/ctl/user_table.h"

static const char help[] =
    "Usage: norikvctl restore [OPTION...] BACKUP\n"
    "\n"
    "Verify a backup that is stored in backup.target, and restore its keys into this cluster.\n"
    "For a full restore, the cluster must be empty, but it may have any number of nodes and\n"
    "shards. If the restore is interrupted, run the same command again.\n"
    "\n"
    "The cluster rejects client requests during a full restore. To prevent clients\n"
    "from writing to a new cluster before the restore begins, start its nodes with\n"
    "backup.await_restore set to true.\n"
    "\n"
    "If --prefix, --start or --end is given, only the selected keys are restored, and the\n"
    "cluster continues to serve clients. Such a partial restore never overwrites existing keys.\n"
    "\n"
    "If --shards is given, only the listed shards of this cluster are restored. They must be\n"
    "empty unless --replace or --keep-existing is given, and they reject client requests until\n"
    "the restore is complete. The other shards, the users and the backup schedules are not\n"
    "affected.\n"
    "\n"
    "If --keyspace is given, only that etcd keyspace is restored. The restore is atomic, and all\n"
    "keyspaces keep serving in the meantime. The revision of the keyspace jumps ahead, so that "
    "its\n"
    "clients read their keys again.\n"
    "\n"
    "A full restore includes the users if the backup is encrypted. Anyone who can write to the\n"
    "target can add users to an unencrypted backup, so its users are omitted by default, and\n"
    "anonymous clients lose their default permissions.\n"
    "\n"
    "A restore fails if anonymous clients could read restored keys that they could not read\n"
    "when the backup was made.\n"
    "\n"
    "  --prefix TEXT     restore the keys that start with TEXT; \"\" selects all keys\n"
    "  --start KEY       restore the keys that are greater than or equal to KEY\n"
    "  --end KEY         restore the keys that are less than KEY\n"
    "  --to-prefix TEXT  replace the --prefix of each restored key with TEXT\n"
    "  --shards LIST     restore the listed shards, such as 3,17,40-45\n"
    "  --keep-existing   with --shards, accept shards that contain keys, and keep those keys\n"
    "  --keyspace NAME   restore this keyspace\n"
    "  --as NAME         with --keyspace, restore it under another name\n"
    "  --replace         with --shards, delete all keys in the shards once the backup has been\n"
    "                    verified; with --keyspace, replace an existing keyspace; the command\n"
    "                    asks for confirmation\n"
    "  --restore-users   list the users of an unencrypted backup, and then restore them; the\n"
    "                    command asks for confirmation\n"
    "  --allow-unauthenticated\n"
    "                    accept an unencrypted backup although backup.key_file is set\n"
    "  --assume-anonymous-access\n"
    "                    assume that auth.required was not set when the backup was made;\n"
    "                    applies only to the backups of versions before 0.11.0\n" CTL_YES_HELP
    "  --skip-corrupt    skip and report the shards that are corrupt or missing in the "
    "backup\n" CTL_NO_WAIT_HELP CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 1 if the restore was rejected or failed; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl restore 20261226-023000-1a2b3c4d-7\n"
    "  norikvctl restore --shards 3,17,40-45 20261226-023000-1a2b3c4d-7\n"
    "  norikvctl restore --shards 3 --replace 20261226-023000-1a2b3c4d-7\n"
    "  norikvctl restore --keyspace kube-a --as kube-a-old 20261226-023000-1a2b3c4d-7\n"
    "  norikvctl restore --prefix app/ --to-prefix old/ 20261226-023000-1a2b3c4d-7\n";

static ProtobufCBinaryData to_binary_data(const char *text)
{
    return (ProtobufCBinaryData){text != NULL ? strlen(text) : 0, (uint8_t *)text};
}

/* Sends the request for shards or a keyspace, after a confirmation if it replaces data. */
static void restore_selection(struct ctl_admin *command, Norikv__V1__RestoreRequest *request,
                              bool yes, const char *consequence)
{
    if (!request->replace || ctl_admin_confirm(command, yes, consequence)) {
        ctl_admin_operate(command, "Restore", &request->base);
    }
}

/* Adds the shards in `list` to the request, and sends it. */
static void restore_shards(struct ctl_admin *command, Norikv__V1__RestoreRequest *request,
                           const char *list, bool yes)
{
    if (!nk_shard_list_parse(list, &command->arena, &request->shards, &request->n_shards)) {
        ctl_admin_usage_error(command, "--shards requires a list of shard IDs, such as 3,17,40-45");
    } else {
        restore_selection(command, request, yes,
                          "All keys in the listed shards will be deleted, including those "
                          "that are newer than the backup.");
    }
}

/* Prints the users in the backup, and asks for confirmation. Adds their digest to the request, so
 * that the cluster restores no other users. Returns false after printing an error. */
static bool review_users(struct ctl_admin *command, Norikv__V1__RestoreRequest *request, bool yes)
{
    Norikv__V1__ListUsersRequest query = NORIKV__V1__LIST_USERS_REQUEST__INIT;
    query.backup_id = request->backup_id;
    const Norikv__V1__ListUsersResponse *list = ctl_admin_call(
        command, "ListUsers", &query.base, &norikv__v1__list_users_response__descriptor);
    if (list == NULL) {
        return false;
    }
    ctl_print_users(list->users, list->n_users, stderr);
    request->users_digest = list->users_digest;
    return ctl_admin_confirm(command, yes, "These users will have access to the cluster.");
}

enum ctl_exit ctl_restore(int argc, char **argv)
{
    struct ctl_admin command = {.name = "restore"};
    const char *prefix = NULL;
    const char *start = NULL;
    const char *end = NULL;
    const char *new_prefix = NULL;
    const char *shards = NULL;
    const char *keyspace = NULL;
    const char *new_keyspace = NULL;
    bool keep_existing = false;
    bool replace = false;
    bool yes = false;
    bool skip_corrupt = false;
    bool restore_users = false;
    bool allow_unauthenticated = false;
    bool assume_anonymous_access = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        CTL_NO_WAIT_OPTION(&command),
        {"--prefix", CTL_OPTION_TEXT, &prefix},
        {"--start", CTL_OPTION_TEXT, &start},
        {"--end", CTL_OPTION_TEXT, &end},
        {"--to-prefix", CTL_OPTION_TEXT, &new_prefix},
        {"--shards", CTL_OPTION_TEXT, &shards},
        {"--keyspace", CTL_OPTION_TEXT, &keyspace},
        {"--as", CTL_OPTION_TEXT, &new_keyspace},
        {"--keep-existing", CTL_OPTION_FLAG, &keep_existing},
        {"--replace", CTL_OPTION_FLAG, &replace},
        {"--yes", CTL_OPTION_FLAG, &yes},
        {"--skip-corrupt", CTL_OPTION_FLAG, &skip_corrupt},
        {"--restore-users", CTL_OPTION_FLAG, &restore_users},
        {"--allow-unauthenticated", CTL_OPTION_FLAG, &allow_unauthenticated},
        {"--assume-anonymous-access", CTL_OPTION_FLAG, &assume_anonymous_access},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 1, 1)) {
        return ctl_admin_end(&command);
    }
    bool has_range = prefix != NULL || start != NULL || end != NULL;
    if (new_prefix != NULL && (!has_range || new_prefix[0] == '\0')) {
        ctl_admin_usage_error(
            &command, "--to-prefix must not be empty, and requires --prefix, --start or --end");
    } else if (shards != NULL && has_range) {
        ctl_admin_usage_error(&command,
                              "--shards cannot be combined with --prefix, --start or --end");
    } else if (keyspace != NULL &&
               (keyspace[0] == '\0' || shards != NULL || has_range || skip_corrupt)) {
        ctl_admin_usage_error(&command,
                              "--keyspace requires a name, and cannot be combined with --shards, "
                              "--prefix, --start, --end or --skip-corrupt");
    } else if (new_keyspace != NULL && (keyspace == NULL || new_keyspace[0] == '\0')) {
        ctl_admin_usage_error(&command, "--as requires a name and --keyspace");
    } else if (shards == NULL && keep_existing) {
        ctl_admin_usage_error(&command, "--keep-existing requires --shards");
    } else if (replace && ((shards == NULL && keyspace == NULL) || keep_existing || skip_corrupt)) {
        ctl_admin_usage_error(
            &command, "--replace requires --shards or --keyspace, and cannot be combined with "
                      "--keep-existing or --skip-corrupt");
    } else if (restore_users && (shards != NULL || keyspace != NULL || has_range)) {
        ctl_admin_usage_error(&command, "--restore-users applies only to a full restore");
    } else {
        Norikv__V1__RestoreRange range = NORIKV__V1__RESTORE_RANGE__INIT;
        range.prefix = to_binary_data(prefix);
        range.start = to_binary_data(start);
        range.end = to_binary_data(end);
        range.new_prefix = to_binary_data(new_prefix);
        Norikv__V1__RestoreRequest request = NORIKV__V1__RESTORE_REQUEST__INIT;
        request.idempotency_key = command.idempotency_key;
        request.backup_id = argv[0];
        request.skip_corrupt = skip_corrupt;
        request.range = has_range ? &range : NULL;
        request.allow_unauthenticated = allow_unauthenticated;
        request.assume_anonymous_access = assume_anonymous_access;
        request.keep_existing = keep_existing;
        request.replace = replace;
        if (shards != NULL) {
            restore_shards(&command, &request, shards, yes);
        } else if (keyspace != NULL) {
            request.keyspace = (char *)keyspace;
            request.new_keyspace =
                new_keyspace != NULL ? (char *)new_keyspace : request.new_keyspace;
            restore_selection(&command, &request, yes,
                              "All keys in the keyspace will be replaced, including those "
                              "that are newer than the backup.");
        } else if (!restore_users || review_users(&command, &request, yes)) {
            ctl_admin_operate(&command, "Restore", &request.base);
        }
    }
    return ctl_admin_end(&command);
}

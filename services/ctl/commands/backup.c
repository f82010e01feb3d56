/* Implements "norikvctl snapshot" and "norikvctl backup", except for schedules. */

#include <inttypes.h>
#include <stdio.h>

#include "common/base/units.h"
#include "common/service/shard_list.h"

#include "services/ctl/admin_call.h"

#define SNAPSHOT_TIMEOUT_MS ((uint64_t)3600 * 1000)

static const char snapshot_help[] =
    "Usage: norikvctl snapshot [OPTION...] SHARD\n"
    "\n"
    "Back up a single shard. The resulting snapshot can be listed, verified, restored and\n"
    "deleted like any other backup.\n"
    "\n" CTL_ADDRESS_HELP "  --timeout TIME    how long to wait for the snapshot; default "
    "1h\n" CTL_JSON_HELP CTL_CREDENTIALS_HELP "\n"
    "Exit status: 0 if the snapshot is durable; 1 if it failed; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl snapshot 7\n";

static const char help[] =
    "Usage: norikvctl backup COMMAND [OPTION...]\n"
    "\n"
    "  create            back up all shards to backup.target\n"
    "  list              list all backups in backup.target, including those of other clusters\n"
    "  show BACKUP       show the details of a backup\n"
    "  verify [BACKUP]   verify the full contents of a backup; by default, verify all of this\n"
    "                    cluster's backups\n"
    "  delete BACKUP     delete a backup and the files that no other backup needs; the newest\n"
    "                    backup of a shard can be deleted only while that shard is serving\n"
    "  resume-deletion   allow backups to be deleted again; deletion is suspended when another\n"
    "                    cluster appears to be writing to the same backup directory, and when a\n"
    "                    recovery or salvage restarts the system shard\n"
    "  schedule ...      create or verify backups periodically; see backup schedule --help\n"
    "\n"
    "The create, verify and delete operations run on the server, so they continue even if this\n"
    "command is interrupted. Use the operations command to monitor their progress.\n"
    "\n"
    "  --allow-unauthenticated\n"
    "                    accept unencrypted backups although backup.key_file is set (only for\n"
    "                    the verify command)\n"
    "  --shards          list the shards in the backup (only for the show "
    "command)\n" CTL_NO_WAIT_HELP CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 1 if the operation failed or the backup is corrupt or missing;\n"
    "2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl backup create\n"
    "  norikvctl backup verify 20261226-023000-1a2b3c4d-7\n";

/* Prints the result of the snapshot's operation, because SnapshotShard returns only the backup
 * ID. */
static void print_snapshot(struct ctl_admin *command, const char *backup_id)
{
    Norikv__V1__ListOperationsRequest request = NORIKV__V1__LIST_OPERATIONS_REQUEST__INIT;
    const Norikv__V1__ListOperationsResponse *list =
        ctl_admin_call(command, "ListOperations", &request.base,
                       &norikv__v1__list_operations_response__descriptor);
    for (size_t i = 0; list != NULL && i < list->n_operations; i++) {
        if (strcmp(list->operations[i]->backup_id, backup_id) == 0) {
            ctl_admin_follow(command, list->operations[i]);
            return;
        }
    }
}

enum ctl_exit ctl_snapshot(int argc, char **argv)
{
    struct ctl_admin command = {.name = "snapshot"};
    const struct ctl_option options[] = {CTL_COMMON_OPTIONS(&command.common)};
    if (!ctl_admin_begin(&command, snapshot_help, options, NK_COUNT_OF(options), argc, argv, 1,
                         1)) {
        return ctl_admin_end(&command);
    }
    uint64_t shard;
    if (!nk_text_parse_u64(nk_bytes_of_string(argv[0]), &shard) || shard > UINT32_MAX) {
        ctl_admin_usage_error(&command, "expected a shard ID");
        return ctl_admin_end(&command);
    }
    Norikv__V1__ShardInfo request = NORIKV__V1__SHARD_INFO__INIT;
    request.id = (uint32_t)shard;
    command.default_timeout_ms = SNAPSHOT_TIMEOUT_MS;

    /* The request has no idempotency key, so repeating it would create a second snapshot. */
    command.at_most_once = true;
    const Norikv__V1__ShardInfo *info = ctl_admin_call(&command, "SnapshotShard", &request.base,
                                                       &norikv__v1__shard_info__descriptor);
    command.at_most_once = false;
    if (info != NULL) {
        print_snapshot(&command, info->backup_id);
    }
    return ctl_admin_end(&command);
}

static const char *format_backup_state(const Norikv__V1__Backup *backup, char out[CTL_CELL_SIZE])
{
    return ctl_enum(&norikv__v1__backup__state__descriptor, backup->state, out);
}

/* Formats the ID of the backup's key, together with the key's line in backup.key_file. */
static const char *format_key(const Norikv__V1__ListBackupsResponse *list,
                              const Norikv__V1__Backup *backup, char out[CTL_CELL_SIZE])
{
    for (size_t i = 0; i < list->n_key_ids; i++) {
        if (strcmp(list->key_ids[i], backup->key_id) == 0) {
            (void)snprintf(out, CTL_CELL_SIZE, "%.16s (line %u)", backup->key_id, (unsigned)i + 1);
            return out;
        }
    }
    return backup->key_id[0] != '\0' ? backup->key_id : "-";
}

static void print_list(const Norikv__V1__ListBackupsResponse *list)
{
    static const char *const headers[] = {"BACKUP", "STARTED (UTC)", "STATE",   "SHARDS", "SIZE",
                                          "COPIED", "SCHEDULE",      "CLUSTER", "KEY"};
    bool shows_keys = list->n_key_ids > 0;
    for (size_t i = 0; i < list->n_backups; i++) {
        shows_keys |= list->backups[i]->key_id[0] != '\0';
    }
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers) - !shows_keys);
    for (size_t i = 0; i < list->n_backups; i++) {
        const Norikv__V1__Backup *backup = list->backups[i];
        bool known = backup->began_ms != 0;
        bool has_sizes = known && backup->state != NORIKV__V1__BACKUP__STATE__UNREACHABLE;
        char cell[CTL_CELL_SIZE];
        ctl_table_add(&table, backup->id);
        ctl_table_add(&table, ctl_time(backup->began_ms, cell));
        ctl_table_add(&table, format_backup_state(backup, cell));
        (void)snprintf(cell, sizeof cell, "%zu/%u", backup->total_shards - backup->n_missing_shards,
                       backup->total_shards);
        ctl_table_add(&table, !known                         ? "-"
                              : backup->n_missing_shards > 0 ? cell
                              : backup->whole                ? "all"
                                                             : "one");
        ctl_table_add(&table, has_sizes ? ctl_bytes(backup->bytes, cell) : "-");
        ctl_table_add(&table, has_sizes ? ctl_bytes(backup->copied_bytes, cell) : "-");
        ctl_table_add(&table, backup->schedule[0] != '\0' ? backup->schedule : "-");
        (void)snprintf(cell, sizeof cell, "%.8s", backup->cluster_id);
        ctl_table_add(&table, backup->own ? "this" : cell);
        if (shows_keys) {
            ctl_table_add(&table, format_key(list, backup, cell));
        }
    }
    ctl_table_end(&table);
    bool has_unverified = false;
    for (size_t i = 0; i < list->n_backups; i++) {
        const Norikv__V1__Backup *backup = list->backups[i];
        has_unverified |= backup->state == NORIKV__V1__BACKUP__STATE__UNVERIFIED;
        if (backup->state == NORIKV__V1__BACKUP__STATE__UNREACHABLE) {
            (void)fprintf(stderr, "warning: %s is not at the current target%s%s\n", backup->id,
                          backup->location[0] != '\0' ? "; it was written to " : "",
                          backup->location);
        }
        if (backup->retained) {
            (void)fprintf(stderr,
                          "note: %s precedes a recovery, so it is kept until you delete it\n",
                          backup->id);
        }
    }
    if (has_unverified) {
        (void)fputs("note: this cluster has not checked the files of the unverified backups; a "
                    "restore\nor \"backup verify BACKUP\" checks them\n",
                    stderr);
    }
}

static void list_backups(struct ctl_admin *command)
{
    Norikv__V1__ListBackupsRequest request = NORIKV__V1__LIST_BACKUPS_REQUEST__INIT;
    const Norikv__V1__ListBackupsResponse *found = ctl_admin_call(
        command, "ListBackups", &request.base, &norikv__v1__list_backups_response__descriptor);
    if (found != NULL && command->common.json) {
        ctl_json_message(&found->base);
    } else if (found != NULL && found->n_backups == 0) {
        (void)printf("there are no backups at %s\n", found->target);
    } else if (found != NULL) {
        print_list(found);
    }
    if (found != NULL && found->deletion_suspended && !command->common.json) {
        (void)fprintf(
            stderr,
            "warning: deletion is suspended because a copy of this cluster has used the same "
            "backup directory,\nor because of a recovery or salvage.\nSee \"Resume "
            "deletion\" in the manual, then run " CTL_PROGRAM " backup resume-deletion%s\n",
            ctl_cluster_options(&command->common));
    }
}

static void resume_deletion(struct ctl_admin *command)
{
    Norikv__V1__ResumeBackupDeletionRequest request =
        NORIKV__V1__RESUME_BACKUP_DELETION_REQUEST__INIT;
    const Norikv__V1__ResumeBackupDeletionResponse *response =
        ctl_admin_call(command, "ResumeBackupDeletion", &request.base,
                       &norikv__v1__resume_backup_deletion_response__descriptor);
    if (response != NULL && command->common.json) {
        ctl_json_message(&response->base);
    } else if (response != NULL) {
        (void)puts(response->was_suspended ? "deletion resumed" : "deletion was not suspended");
    }
}

static void print_shards(const Norikv__V1__Backup *backup)
{
    static const char *const headers[] = {"SHARD",       "FROM",  "TERM", "INDEX",
                                          "TAKEN (UTC)", "FILES", "SIZE"};
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    for (size_t i = 0; i < backup->n_shards; i++) {
        const Norikv__V1__BackupShard *shard = backup->shards[i];
        char cell[CTL_CELL_SIZE];
        ctl_table_add_number(&table, shard->id);
        ctl_table_add(&table, shard->node_id);
        ctl_table_add_number(&table, shard->term);
        ctl_table_add_number(&table, shard->index);
        ctl_table_add(&table, ctl_time(shard->wall_ms, cell));
        ctl_table_add_number(&table, shard->files);
        ctl_table_add(&table, ctl_bytes(shard->bytes, cell));
    }
    (void)puts("");
    ctl_table_end(&table);
}

static void print_backup(const Norikv__V1__Backup *backup)
{
    char a[CTL_CELL_SIZE];
    char b[CTL_CELL_SIZE];
    (void)printf("backup    %s, %s\n", backup->id, format_backup_state(backup, a));
    (void)printf("cluster   %s (%s)\n", backup->cluster_id,
                 backup->own ? "this cluster" : "another cluster");
    (void)printf("interval  %s to %s UTC (%" PRIu64
                 " ms); each shard reflects one instant in this interval\n",
                 ctl_time(backup->began_ms, a), ctl_time(backup->cut_ms, b),
                 backup->cut_ms - backup->began_ms);
    (void)printf("finished  %s UTC\n", ctl_time(backup->ended_ms, a));
    if (backup->n_missing_shards > 0) {
        struct nk_buf list = {0};
        nk_shard_list_format(&list, backup->missing_shards, backup->n_missing_shards);
        (void)printf("shards    all except %s (%u of %u contain data)\n", (const char *)list.data,
                     backup->shard_count, backup->total_shards);
        nk_buf_deinit(&list);
    } else if (backup->whole) {
        (void)printf("shards    all (%u of %u contain data)\n", backup->shard_count,
                     backup->total_shards);
    } else if (backup->n_shards > 0) {
        (void)printf("shards    only shard %u of %u\n", backup->shards[0]->id,
                     backup->total_shards);
    } else {
        (void)puts("shards    one empty shard");
    }
    for (size_t i = 0; i < backup->n_user_keyspaces; i++) {
        (void)printf("%s%s%s", i == 0 ? "keyspaces " : ", ", backup->user_keyspaces[i],
                     i + 1 == backup->n_user_keyspaces ? " (those that had users)\n" : "");
    }
    if (!backup->hash_tags) {
        (void)puts("routing   hash tags disabled");
    }
    (void)printf("size      %s (%s newly copied)\n", ctl_bytes(backup->bytes, a),
                 ctl_bytes(backup->copied_bytes, b));
    (void)printf("key       %s\n",
                 backup->key_id[0] != '\0' ? backup->key_id : "none (not encrypted)");
    (void)printf("schedule  %s\n", backup->schedule[0] != '\0' ? backup->schedule : "-");
}

static void show_backup(struct ctl_admin *command, const Norikv__V1__BackupRequest *request,
                        bool shards)
{
    const Norikv__V1__Backup *backup =
        ctl_admin_call(command, "DescribeBackup", &request->base, &norikv__v1__backup__descriptor);
    if (backup == NULL) {
        return;
    }
    if (command->common.json) {
        ctl_json_message(&backup->base);
    } else {
        print_backup(backup);
    }
    if (shards && !command->common.json) {
        print_shards(backup);
    }
    bool intact = backup->state == NORIKV__V1__BACKUP__STATE__GOOD ||
                  backup->state == NORIKV__V1__BACKUP__STATE__UNVERIFIED ||
                  backup->state == NORIKV__V1__BACKUP__STATE__INCOMPLETE;
    command->exit = intact ? CTL_OK : CTL_BAD;
}

enum ctl_exit ctl_backup(int argc, char **argv)
{
    static const struct {
        const char *name;
        int arguments_min;
        int arguments_max;

        /* The method that starts the operation, or NULL if the command does not start one. */
        const char *method;
    } subcommands[] = {
        {"backup create", 0, 0, "CreateBackup"},
        {"backup list", 0, 0, NULL},
        {"backup show", 1, 1, NULL},
        {"backup verify", 0, 1, "VerifyBackup"},
        {"backup delete", 1, 1, "DeleteBackup"},
        {"backup resume-deletion", 0, 0, NULL},
    };
    if (!ctl_skip_leading_options("backup", &argc, &argv)) {
        return CTL_FAILURE;
    }
    struct ctl_common common;
    ctl_common_init(&common);
    const char *word = argc > 0 ? argv[0] : "";
    if (strcmp(word, "schedule") == 0) {
        return ctl_backup_schedule(argc - 1, argv + 1);
    }
    if (common.help) {
        (void)fputs(help, stdout);
        return CTL_OK;
    }
    size_t index = 0;
    while (index < NK_COUNT_OF(subcommands) &&
           strcmp(strchr(subcommands[index].name, ' ') + 1, word) != 0) {
        index++;
    }
    if (index == NK_COUNT_OF(subcommands)) {
        return ctl_fail_subcommand("backup", word,
                                   (const char *const[]){"create", "list", "show", "verify",
                                                         "delete", "resume-deletion", "schedule",
                                                         NULL});
    }
    struct ctl_admin command = {.name = subcommands[index].name};
    bool shards = false;
    bool allow_unauthenticated = false;
    bool is_show = strcmp(word, "show") == 0;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        is_show ? (struct ctl_option){"--shards", CTL_OPTION_FLAG, &shards}
                : (struct ctl_option)CTL_NO_WAIT_OPTION(&command),
        {"--allow-unauthenticated", CTL_OPTION_FLAG, &allow_unauthenticated},
    };
    size_t option_count = NK_COUNT_OF(options) - (strcmp(word, "verify") != 0) -
                          (subcommands[index].method == NULL && !is_show);
    if (ctl_admin_begin(&command, help, options, option_count, argc - 1, argv + 1,
                        subcommands[index].arguments_min, subcommands[index].arguments_max)) {
        /* A BackupRequest without a backup ID has the same encoding as a CreateBackupRequest. */
        Norikv__V1__BackupRequest request = NORIKV__V1__BACKUP_REQUEST__INIT;
        request.idempotency_key = command.idempotency_key;
        request.backup_id = command.argument_count > 0 ? argv[1] : request.backup_id;
        request.allow_unauthenticated = allow_unauthenticated;
        if (subcommands[index].method != NULL) {
            ctl_admin_operate(&command, subcommands[index].method, &request.base);
        } else if (is_show) {
            show_backup(&command, &request, shards);
        } else if (strcmp(word, "resume-deletion") == 0) {
            resume_deletion(&command);
        } else {
            list_backups(&command);
        }
    }
    return ctl_admin_end(&command);
}

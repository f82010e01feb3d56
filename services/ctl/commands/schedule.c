/* Implements "norikvctl backup schedule". */

#include <stdio.h>

#include "common/base/units.h"

#include "services/ctl/admin_call.h"

static const char help[] =
    "Usage: norikvctl backup schedule [COMMAND] [OPTION...]\n"
    "\n"
    "  list              list the schedules (default)\n"
    "  set NAME CRON     add or replace a schedule; CRON is a cron expression in UTC, such as\n"
    "                    \"30 2 * * *\", an interval, such as \"@every 10m\", or one of @hourly,\n"
    "                    @daily and @weekly\n"
    "  pause NAME        pause a schedule\n"
    "  resume NAME       resume a paused schedule\n"
    "  delete NAME       delete a schedule, but not its backups\n"
    "\n"
    "The --keep options define the retention policy of a schedule. After each scheduled backup,\n"
    "older backups from the same schedule are deleted unless a --keep option retains them. If\n"
    "no --keep option is given, all backups are retained. A schedule never deletes backups that\n"
    "were created manually or by another schedule.\n"
    "\n"
    "  --keep-last N     retain the N most recent good backups\n"
    "  --keep-daily N    retain the newest good backup from each of the last N days on which a\n"
    "                    backup was made\n"
    "  --keep-weekly N   retain the newest good backup from each of the last N weeks in which\n"
    "                    a backup was made\n"
    "  --verify          make the schedule verify this cluster's backups instead of creating a\n"
    "                    new backup\n" CTL_ADMIN_HELP "\n"
    "Exit status: 0 on success; 1 if the schedule does not exist; 2 on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl backup schedule set nightly '30 2 * * *' --keep-daily 7\n";

static void add_retention_rule(struct nk_text *text, uint32_t count, const char *unit)
{
    if (count > 0) {
        nk_text_printf(text, "%s%" PRIu64 "%s", text->size > 0 ? ", " : "", (uint64_t)count, unit);
    }
}

static void print_schedules(Norikv__V1__Schedule *const *schedules, size_t count)
{
    static const char *const headers[] = {"NAME", "CRON", "ACTION", "RETENTION", "NEXT (UTC)"};
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    for (size_t i = 0; i < count; i++) {
        const Norikv__V1__Schedule *schedule = schedules[i];
        char cell[CTL_CELL_SIZE];
        char memory[64];
        struct nk_text retention;
        nk_text_init(&retention, memory, sizeof memory);
        add_retention_rule(&retention, schedule->keep_last, " last");
        add_retention_rule(&retention, schedule->keep_daily, " daily");
        add_retention_rule(&retention, schedule->keep_weekly, " weekly");
        ctl_table_add(&table, schedule->name);
        ctl_table_add(&table, schedule->cron);
        ctl_table_add(&table, schedule->verify ? "verify" : "backup");
        ctl_table_add(&table, schedule->verify ? "-" : retention.size > 0 ? memory : "all");
        char next[2 * CTL_CELL_SIZE];
        (void)snprintf(next, sizeof next, "%s%s", ctl_time(schedule->next_ms, cell),
                       schedule->retrying ? " (retry of a failed backup)" : "");
        ctl_table_add(&table, schedule->paused ? "paused" : next);
    }
    ctl_table_end(&table);
}

static Norikv__V1__ListSchedulesResponse *fetch_schedules(struct ctl_admin *command)
{
    Norikv__V1__ListSchedulesRequest request = NORIKV__V1__LIST_SCHEDULES_REQUEST__INIT;
    return ctl_admin_call(command, "ListSchedules", &request.base,
                          &norikv__v1__list_schedules_response__descriptor);
}

static void list_schedules(struct ctl_admin *command)
{
    const Norikv__V1__ListSchedulesResponse *found = fetch_schedules(command);
    if (found != NULL && command->common.json) {
        ctl_json_message(&found->base);
    } else if (found != NULL) {
        print_schedules(found->schedules, found->n_schedules);
    }
}

static void put_schedule(struct ctl_admin *command, const Norikv__V1__Schedule *schedule)
{
    Norikv__V1__Schedule *saved =
        ctl_admin_call(command, "PutSchedule", &schedule->base, &norikv__v1__schedule__descriptor);
    if (saved != NULL && command->common.json) {
        ctl_json_message(&saved->base);
    } else if (saved != NULL) {
        print_schedules(&saved, 1);
    }
}

static void set_paused(struct ctl_admin *command, const char *name, bool paused)
{
    const Norikv__V1__ListSchedulesResponse *found = fetch_schedules(command);
    for (size_t i = 0; found != NULL && i < found->n_schedules; i++) {
        if (strcmp(found->schedules[i]->name, name) == 0) {
            found->schedules[i]->paused = paused;
            put_schedule(command, found->schedules[i]);
            return;
        }
    }
    if (found != NULL) {
        ctl_admin_usage_error(command, "no such schedule");
        command->exit = CTL_BAD;
    }
}

static void delete_schedule(struct ctl_admin *command, char *name)
{
    Norikv__V1__ScheduleRequest request = NORIKV__V1__SCHEDULE_REQUEST__INIT;
    request.name = name;

    /* A repeated request would report that the schedule does not exist. */
    command->at_most_once = true;
    const Norikv__V1__Schedule *deleted =
        ctl_admin_call(command, "DeleteSchedule", &request.base, &norikv__v1__schedule__descriptor);
    if (deleted != NULL && command->common.json) {
        ctl_json_message(&deleted->base);
    } else if (deleted != NULL) {
        (void)printf("%s was deleted; its backups were retained\n", deleted->name);
    }
}

enum ctl_exit ctl_backup_schedule(int argc, char **argv)
{
    struct ctl_admin command = {.name = "backup schedule"};
    Norikv__V1__Schedule schedule = NORIKV__V1__SCHEDULE__INIT;
    bool verify = false;
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&command.common),
        {"--keep-last", CTL_OPTION_COUNT, &schedule.keep_last},
        {"--keep-daily", CTL_OPTION_COUNT, &schedule.keep_daily},
        {"--keep-weekly", CTL_OPTION_COUNT, &schedule.keep_weekly},
        {"--verify", CTL_OPTION_FLAG, &verify},
    };
    if (!ctl_admin_begin(&command, help, options, NK_COUNT_OF(options), argc, argv, 0, 3)) {
        return ctl_admin_end(&command);
    }
    static const char *const subcommands[] = {"list", "set", "pause", "resume", "delete", NULL};
    int count = command.argument_count;
    const char *verb = count > 0 ? argv[0] : "list";
    if (strcmp(verb, "set") == 0 && count == 3) {
        schedule.name = argv[1];
        schedule.cron = argv[2];
        schedule.verify = verify;
        put_schedule(&command, &schedule);
    } else if (!ctl_is_subcommand(verb, subcommands)) {
        command.exit = ctl_fail_subcommand(command.name, verb, subcommands);
    } else if (strcmp(verb, "set") == 0) {
        ctl_admin_usage_error(&command, "set requires a name and a quoted cron expression");
    } else if (verify || (schedule.keep_last | schedule.keep_daily | schedule.keep_weekly) != 0) {
        ctl_admin_usage_error(&command, "--verify and the --keep options apply only to set");
    } else if (strcmp(verb, "list") == 0 && count <= 1) {
        list_schedules(&command);
    } else if ((strcmp(verb, "pause") == 0 || strcmp(verb, "resume") == 0) && count == 2) {
        set_paused(&command, argv[1], strcmp(verb, "pause") == 0);
    } else if (strcmp(verb, "delete") == 0 && count == 2) {
        delete_schedule(&command, argv[1]);
    } else {
        ctl_admin_usage_error(
            &command, "expected list, set NAME CRON, pause NAME, resume NAME or delete NAME");
    }
    return ctl_admin_end(&command);
}

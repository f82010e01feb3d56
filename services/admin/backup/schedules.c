#include "services/admin/backup/schedules.h"

#include "services/admin/backup/cron.h"

#define SCHEDULES_MAX  ((size_t)16)
#define CRON_BYTES_MAX ((size_t)512)

Norikv__V1__Schedule *schedules_find(const struct admin *admin, const char *name)
{
    const Norikv__Internal__V1__AdminState *record = admin->journal.record;
    for (size_t i = 0; i < record->n_schedules; i++) {
        if (strcmp(record->schedules[i]->name, name) == 0) {
            return record->schedules[i];
        }
    }
    return NULL;
}

void schedules_remove(struct admin *admin, const Norikv__V1__Schedule *schedule)
{
    Norikv__Internal__V1__AdminState *record = admin->journal.record;
    size_t at = 0;
    while (record->schedules[at] != schedule) {
        at++;
    }
    message_remove(&record->schedules, &record->n_schedules, at);
    (void)journal_changed(&admin->journal);
}

enum nk_err schedules_put(struct admin *admin, const Norikv__V1__Schedule *schedule,
                          struct nk_text *reason)
{
    Norikv__Internal__V1__AdminState *record = admin->journal.record;
    const Norikv__V1__Schedule *former = schedules_find(admin, schedule->name);
    struct cron cron;
    if (!nk_cluster_node_id_valid(schedule->name)) {
        nk_text_add(reason, "a name has 1 to 64 of A-Z, a-z, 0-9, dot, _ and -");
        return NK_INVALID;
    }
    if (!cron_parse(strlen(schedule->cron) <= CRON_BYTES_MAX ? schedule->cron : "", &cron,
                    reason)) {
        return NK_INVALID;
    }
    if (schedule->verify && (schedule->keep_last | schedule->keep_daily | schedule->keep_weekly)) {
        nk_text_add(reason, "a schedule that verifies makes no backups, so it keeps none");
        return NK_INVALID;
    }
    if (former == NULL && record->n_schedules >= SCHEDULES_MAX) {
        nk_text_add(reason, "there are 16 schedules already");
        return NK_CONFLICT;
    }
    Norikv__V1__Schedule known = *schedule;
    known.base.n_unknown_fields = 0;
    known.next_ms = schedule->paused ? 0 : cron_next_ms(&cron, nk_wall_ms(&admin->env->clock));
    Norikv__V1__Schedule *copy = message_copy(&known.base);
    if (former != NULL) {
        schedules_remove(admin, former);
    }
    message_append(&record->schedules, &record->n_schedules, copy);
    (void)journal_changed(&admin->journal);
    return NK_OK;
}

#include "services/admin/operations.h"

#include "services/admin/cron.h"
#include "services/admin/kinds.h"

#define WAITING_MAX      ((size_t)16)
#define ENDED_MAX        ((size_t)64)
#define RECORD_BYTES_MAX ((size_t)(256 * NK_KIB)) /* then fewer are kept that have ended */
#define YIELD_US         NK_US_PER_SEC /* to another admin process that has taken the operation */

typedef Norikv__Internal__V1__Order order_message;

static const struct {
    const char *name;
    const struct work_kind *work;
} kinds[ADMIN_KIND_COUNT] = {
    [KIND(BACKUP)] = {"backup", &backup_kind}, [KIND(VERIFY)] = {"verify", &verify_kind},
    [KIND(DELETE)] = {"delete", &delete_kind}, [KIND(RESTORE)] = {"restore", &restore_kind},
    [KIND(FLUSH)] = {"flush", &trees_kind},    [KIND(COMPACT)] = {"compact", &trees_kind},
};

const char *operations_kind_name(Norikv__V1__Operation__Kind kind)
{
    return kinds[kind].name;
}

/* The first one that has not ended; they end in their order, unless they are cancelled. */
static size_t first_open(const Norikv__Internal__V1__Journal *record, size_t *out_count)
{
    size_t first = record->n_orders;
    *out_count = 0;
    for (size_t i = record->n_orders; i-- > 0;) {
        if (!operations_ended(record->orders[i]->operation)) {
            first = i;
            ++*out_count;
        }
    }
    return first;
}

order_message *operations_add(struct admin *admin, Norikv__V1__Operation__Kind kind, uint64_t token)
{
    Norikv__Internal__V1__Journal *record = admin->journal.record;
    size_t open_count;
    (void)first_open(record, &open_count);
    if (open_count >= WAITING_MAX) {
        return NULL;
    }
    for (size_t i = 0; i < record->n_orders;) {
        if (operations_ended(record->orders[i]->operation) &&
            (record->n_orders - open_count >= ENDED_MAX ||
             protobuf_c_message_get_packed_size(&record->base) > RECORD_BYTES_MAX)) {
            message_remove(&record->orders, &record->n_orders, i);
        } else {
            i++;
        }
    }
    Norikv__V1__Operation operation = NORIKV__V1__OPERATION__INIT;
    operation.id = ++record->operation_last;
    operation.kind = kind;
    operation.state = STATE(WAITING);
    operation.created_ms = nk_wall_ms(&admin->env->clock);
    char id[ARCHIVE_NAME_SIZE];
    if (kind == KIND(BACKUP)) {
        archive_backup_id(&admin->archive, operation.created_ms, operation.id, id);
        operation.backup_id = id;
    }
    order_message order = NORIKV__INTERNAL__V1__ORDER__INIT;
    order.operation = &operation;
    order.token = token;
    message_append(&record->orders, &record->n_orders, message_copy(&order.base));
    (void)journal_changed(&admin->journal);
    return record->orders[record->n_orders - 1];
}

Norikv__V1__Operation *operations_shown(const struct admin *admin, const order_message *order)
{
    const struct work *work = admin->work;
    bool runs = work != NULL && work->epoch == admin->journal.epoch &&
                work->operation->id == order->operation->id;
    return runs ? work->operation : order->operation;
}

static void set_ended(struct admin *admin, Norikv__V1__Operation *operation,
                      Norikv__V1__Operation__State state)
{
    operation->state = state;
    operation->ended_ms = nk_wall_ms(&admin->env->clock);
    operation->done = 0;
    operation->total = 0;
    message_set_text(&operation->step, "");
}

void operations_cancel(struct admin *admin, order_message *order)
{
    if (operations_ended(order->operation) || order->cancelled) {
        return;
    }
    order->cancelled = true;
    if (order->operation->state == STATE(WAITING)) {
        set_ended(admin, order->operation, STATE(CANCELLED));
        message_set_text(&order->operation->message, WORK_CANCELLED_TEXT);
    }
    (void)journal_changed(&admin->journal);
}

static void end_work(struct admin *admin)
{
    struct work *work = admin->work;
    Norikv__V1__Operation *operation = work->operation;
    bool cancelled =
        strncmp(operation->message, WORK_CANCELLED_TEXT, sizeof WORK_CANCELLED_TEXT - 1) == 0;
    set_ended(admin, operation,
              !work->order->failed ? STATE(DONE)
              : cancelled          ? STATE(CANCELLED)
                                   : STATE(FAILED));
    work_save(work);
    bool failed = operation->state == STATE(FAILED);
    nk_counter_add(&admin->metrics.done[operation->kind], !work->order->failed);
    nk_counter_add(&admin->metrics.failed[operation->kind], failed);
    NK_LOG_AT(&admin->env->log, failed || operation->warning[0] != '\0' ? NK_LOG_WARN : NK_LOG_INFO,
              "admin.operations", failed ? "an operation has failed" : "an operation has ended",
              NK_LOG_NUMBER("id", operation->id), NK_LOG_TEXT("kind", kinds[operation->kind].name),
              NK_LOG_TEXT("backup_id", operation->backup_id),
              NK_LOG_TEXT("message", operation->message),
              NK_LOG_TEXT("warning", operation->warning));
}

static void begin_next(struct admin *admin)
{
    const Norikv__Internal__V1__Journal *record = admin->journal.record;
    size_t open_count;
    size_t first = first_open(record, &open_count);
    if (open_count == 0) {
        return;
    }
    const Norikv__V1__Operation *operation = record->orders[first]->operation;
    if (operation->kind <= 0 || operation->kind >= ADMIN_KIND_COUNT) {
        return; /* of a later release, whose admin process will go on with it */
    }
    nk_log_info(&admin->env->log, "admin.operations",
                operation->state == STATE(WAITING) ? "an operation begins" : "an operation goes on",
                NK_LOG_NUMBER("id", operation->id),
                NK_LOG_TEXT("kind", kinds[operation->kind].name),
                NK_LOG_TEXT("backup_id", operation->backup_id));
    admin->work = work_begin(admin, kinds[operation->kind].work, record->orders[first]);
}

uint64_t operations_tick(struct admin *admin)
{
    uint64_t next_us = UINT64_MAX;
    if (admin->work != NULL && work_tick(admin->work, &next_us)) {
        if (admin->work->epoch == admin->journal.epoch) {
            end_work(admin);
        } else {
            admin->work_from_us = admin_now_us(admin) + YIELD_US;
        }
        work_free(&admin->work);
    }
    if (admin->work == NULL && admin->journal.record != NULL &&
        admin_now_us(admin) >= admin->work_from_us) {
        begin_next(admin);
    }
    return next_us;
}

/* ---- Schedules ---- */

static bool has_open_operation(const Norikv__Internal__V1__Journal *record, const char *name)
{
    for (size_t i = 0; i < record->n_orders; i++) {
        const Norikv__V1__Operation *operation = record->orders[i]->operation;
        if (!operations_ended(operation) && strcmp(operation->schedule, name) == 0) {
            return true;
        }
    }
    return false;
}

/* The operation and the next time are saved in one write, so no time is taken twice. */
static void look_at(struct admin *admin, Norikv__V1__Schedule *schedule, uint64_t wall_ms)
{
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    struct cron cron;
    if (schedule->paused || !cron_parse(schedule->cron, &cron, &ignored)) {
        return;
    }
    uint64_t next_ms = cron_next_ms(&cron, wall_ms);
    if (next_ms + 3600 * NK_MS_PER_SEC < schedule->next_ms) { /* a clock was far ahead */
        schedule->next_ms = next_ms;
        (void)journal_changed(&admin->journal);
    }
    if (wall_ms < schedule->next_ms || has_open_operation(admin->journal.record, schedule->name)) {
        return;
    }
    Norikv__Internal__V1__Order *order =
        operations_add(admin, schedule->verify ? KIND(VERIFY) : KIND(BACKUP), 0);
    if (order != NULL) {
        message_set_text(&order->operation->schedule, schedule->name);
        schedule->next_ms = next_ms;
    }
}

void operations_add_due(struct admin *admin)
{
    const Norikv__Internal__V1__Journal *record = admin->journal.record;
    for (size_t i = 0; i < record->n_schedules; i++) {
        look_at(admin, record->schedules[i], nk_wall_ms(&admin->env->clock));
    }
}

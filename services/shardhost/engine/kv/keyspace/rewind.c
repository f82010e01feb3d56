#include "rewind.h"

#include "common/base/alloc.h"

/* The work of a key's first probes. Opening a cursor searches every level of the tree, so a shorter
 * probe would not be much cheaper. */
#define WINDOW_MIN              ((size_t)64)

/* Even with the best shortcut, a rewind visits the events on both sides of the target. These visits
 * earn no credit, so a range whose keys have changed only once never probes. */
#define UNAVOIDABLE_VISITS      ((size_t)2)

/* The memory of a shortcut apart from its key. */
#define SHORTCUT_OVERHEAD_BYTES ((size_t)96)

void keyspace_rewind_init(struct keyspace_rewind *rewind, struct keyspace_position target,
                          struct nk_bytes range_end)
{
    *rewind = (struct keyspace_rewind){
        .target = target, .range_end = range_end, .credit = -(int64_t)WINDOW_MIN, .sweep = target};
    nk_map_init(&rewind->shortcuts);
}

void keyspace_rewind_deinit(struct keyspace_rewind *rewind)
{
    struct nk_map_entry *entry;
    for (size_t at = 0; (entry = nk_map_next(&rewind->shortcuts, &at)) != NULL;) {
        nk_free(entry->value);
    }
    nk_map_deinit(&rewind->shortcuts);
}

static void lower_position(struct keyspace_position *position, struct keyspace_position limit)
{
    if (keyspace_is_before(limit, *position)) {
        *position = limit;
    }
}

void keyspace_rewind_start(struct keyspace_rewind *rewind, struct nk_bytes key,
                           struct keyspace_position newest)
{
    NK_ASSERT(!keyspace_is_before(newest, rewind->target));
    rewind->next = newest;
    rewind->visited_count = 0;
    rewind->window = WINDOW_MIN;
    rewind->low_revision = 0;
    rewind->is_sweeping = false;
    const struct keyspace_position *shortcut = nk_map_get(&rewind->shortcuts, key);
    if (shortcut != NULL) {
        lower_position(&rewind->next, *shortcut);
    }
}

/* Records an event of a key that the range has yet to reach. The shortcuts take at most as much
 * memory as a page, and further keys get none. */
static void add_shortcut(struct keyspace_rewind *rewind, const struct keyspace_event *event)
{
    struct keyspace_position *shortcut = nk_map_get(&rewind->shortcuts, event->key);
    if (shortcut != NULL) {
        lower_position(shortcut, event->head.position);
    } else if (rewind->shortcut_bytes < NK_KEYSPACE_PAGE_BYTES_MAX) {
        rewind->shortcut_bytes += event->key.size + SHORTCUT_OVERHEAD_BYTES;
        shortcut = nk_alloc(sizeof *shortcut);
        *shortcut = event->head.position;
        (void)nk_map_put(&rewind->shortcuts, event->key, shortcut);
    }
}

/* Selects the next probe. If a bisection has ended without reaching the target, its samples were
 * too short to find the key's earlier events, so the next bisection takes longer samples. */
static void start_probe(struct keyspace_rewind *rewind)
{
    rewind->is_sweeping = !rewind->is_sweeping;
    if (!rewind->is_sweeping) {
        if (rewind->low_revision + 1 >= rewind->next.revision) {
            rewind->low_revision = 0;
            rewind->window = 2 * nk_min_size(rewind->window, UINT32_MAX);
        }
        int64_t low = rewind->low_revision > rewind->sweep.revision ? rewind->low_revision
                                                                    : rewind->sweep.revision;
        rewind->sample = (struct keyspace_position){low + (rewind->next.revision - low) / 2, 0};
    }
    rewind->probe_work = rewind->window;
    rewind->has_found_key = false;
}

/* Continues the current probe until it or the slice has ended. A probe continues after an event of
 * the current key, because keys that are written together need the same shortcuts. */
static enum nk_err probe_history(struct keyspace_rewind *rewind, struct keyspace_view *view,
                                 struct nk_bytes key)
{
    struct keyspace_position *position = rewind->is_sweeping ? &rewind->sweep : &rewind->sample;

    /* A shortcut must not lead past the state at the target. */
    if (keyspace_is_before(*position, rewind->target)) {
        *position = rewind->target;
    }
    size_t start_work = view->work;
    struct keyspace_cursor cursor;
    keyspace_open_events(&cursor, view, *position);
    struct keyspace_event event;
    enum nk_err err = NK_OK;
    while (view->work - start_work < rewind->probe_work && !keyspace_slice_has_ended(view) &&
           (err = keyspace_next_event(&cursor, &event)) == NK_OK) {
        if (keyspace_is_before(event.head.position, *position)) {
            err = NK_CORRUPT;
            break;
        }
        if (nk_bytes_equal(event.key, key)) {
            rewind->has_found_key |= keyspace_is_before(event.head.position, rewind->next);
            lower_position(&rewind->next, event.head.position);
        } else if (rewind->range_end.size > 0 &&
                   keyspace_is_in_range(event.key, key, rewind->range_end)) {
            add_shortcut(rewind, &event);
        }
        *position = event.head.position;
        position->event++;
    }
    size_t work = view->work - start_work;
    rewind->credit -= (int64_t)work;
    rewind->probe_work -= err == NK_OK ? nk_min_size(work, rewind->probe_work) : rewind->probe_work;

    /* After a sample that has found no earlier event, the bisection continues in the later half. */
    if (!rewind->is_sweeping && rewind->probe_work == 0 && !rewind->has_found_key) {
        rewind->low_revision = position->revision;
    }
    return keyspace_cursor_finish(&cursor, err);
}

static enum nk_err visit_event(struct keyspace_rewind *rewind, struct keyspace_view *view,
                               struct keyspace_head *out_head, bool *out_is_done)
{
    size_t start_work = view->work;
    struct keyspace_event event;
    enum nk_err err = keyspace_get_event(view, rewind->next, &event);
    if (err != NK_OK) {
        return err;
    }
    if (++rewind->visited_count > UNAVOIDABLE_VISITS) {
        rewind->credit += (int64_t)(view->work - start_work);
    }
    if (keyspace_is_before(event.head.position, rewind->target)) {
        *out_head = event.head;
        *out_is_done = true;
    } else if (keyspace_is_before(event.previous, rewind->target) && event.previous_bytes == 0) {
        /* The key did not exist. Its deletion, if there was one, may have been collected. */
        *out_head = (struct keyspace_head){0};
        *out_is_done = true;
    } else {
        NK_ASSERT(keyspace_is_before(event.previous, rewind->next));
        rewind->next = event.previous;
    }
    return NK_OK;
}

enum nk_err keyspace_rewind_step(struct keyspace_rewind *rewind, struct keyspace_view *view,
                                 struct nk_bytes key, struct keyspace_head *out_head,
                                 bool *out_is_done)
{
    /* No probe can help once the sweep has passed the next event. */
    if (rewind->probe_work == 0 && rewind->credit > 0 &&
        keyspace_is_before(rewind->sweep, rewind->next)) {
        start_probe(rewind);
    }
    return rewind->probe_work > 0 ? probe_history(rewind, view, key)
                                  : visit_event(rewind, view, out_head, out_is_done);
}

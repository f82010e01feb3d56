#include "services/admin/backup/throttle.h"

#include "common/base/alloc.h"
#include "common/base/map.h"
#include "common/base/send_window.h"

#define WINDOW_RETRY_US     (5 * NK_US_PER_MS)
#define WINDOW_BYTES_MAX    ((size_t)(16 * NK_MIB))

/* The window for the target tolerates this multiple of the normal delay, because objects cannot be
 * split and an object store needs many parallel requests to reach its full throughput. */
#define TARGET_DELAY_FACTOR 4

struct link_window {
    struct nk_send_window window;
    size_t in_flight;

    /* Set if the last transfer failed. The window is then not enforced, so that all tasks time out
     * on an unresponsive node concurrently instead of one after another. */
    bool failing;
};

struct throttle {
    const struct admin *admin;

    /* Maps node IDs to struct link_window. */
    struct nk_map nodes;
    struct link_window target;
};

static void init_link(struct link_window *link)
{
    nk_send_window_init(&link->window, NK_SEND_WINDOW_DEFAULT_BYTES, NK_SEND_WINDOW_DEFAULT_BYTES,
                        WINDOW_BYTES_MAX);
}

struct throttle *throttle_new(const struct admin *admin)
{
    struct throttle *throttle = nk_alloc_zero(1, sizeof *throttle);
    throttle->admin = admin;
    nk_map_init(&throttle->nodes);
    init_link(&throttle->target);
    return throttle;
}

void throttle_free(struct throttle **throttle)
{
    struct throttle *freed = *throttle;
    if (freed == NULL) {
        return;
    }
    for (size_t i = 0; i < freed->nodes.entry_count; i++) {
        nk_free(freed->nodes.entries[i].value);
    }
    nk_map_deinit(&freed->nodes);
    nk_free(freed);
    *throttle = NULL;
}

static struct link_window *find_or_add_link(struct throttle *throttle, const char *node_id)
{
    struct link_window *link = nk_map_get(&throttle->nodes, nk_bytes_of_string(node_id));
    if (link == NULL) {
        link = nk_alloc_zero(1, sizeof *link);
        init_link(link);
        (void)nk_map_put(&throttle->nodes, nk_bytes_of_string(node_id), link);
    }
    return link;
}

static bool has_space(const struct link_window *link, struct task *task, task_function *retry)
{
    if (link->in_flight < link->window.bytes || link->failing) {
        return true;
    }
    task_pause(task, WINDOW_RETRY_US, retry);
    return false;
}

static struct transfer reserve(struct throttle *throttle, struct link_window *link, size_t bytes)
{
    link->in_flight += bytes;
    return (struct transfer){link, bytes, link->in_flight, admin_now_us(throttle->admin)};
}

bool throttle_begin_download(struct throttle *throttle, struct task *task, const char *node_id,
                             size_t bytes, struct transfer *out_transfer, task_function *retry)
{
    struct link_window *link = find_or_add_link(throttle, node_id);
    if (!has_space(link, task, retry)) {
        return false;
    }
    size_t space = link->window.bytes - nk_min_size(link->in_flight, link->window.bytes);
    *out_transfer = reserve(throttle, link,
                            nk_min_size(bytes, nk_max_size(space, NK_SEND_WINDOW_DEFAULT_BYTES)));
    return true;
}

void throttle_end_download(struct throttle *throttle, struct transfer *transfer, bool succeeded,
                           uint64_t service_us)
{
    uint64_t now_us = admin_now_us(throttle->admin);
    uint64_t elapsed_us = now_us - transfer->began_us;
    transfer->link->in_flight -= transfer->bytes;
    transfer->link->failing = !succeeded;
    if (succeeded) {
        nk_send_window_acknowledge(&transfer->link->window, transfer->in_flight,
                                   elapsed_us - nk_min_u64(service_us, elapsed_us), now_us);
    }
}

bool throttle_begin_target_job(struct throttle *throttle, struct task *task, size_t bytes,
                               struct transfer *out_transfer, task_function *retry)
{
    if (!has_space(&throttle->target, task, retry)) {
        return false;
    }
    *out_transfer = reserve(throttle, &throttle->target, bytes);
    return true;
}

void throttle_end_target_job(struct throttle *throttle, struct transfer *transfer, bool is_sample)
{
    uint64_t now_us = admin_now_us(throttle->admin);
    transfer->link->in_flight -= transfer->bytes;
    if (is_sample) {
        nk_send_window_acknowledge(&transfer->link->window, transfer->in_flight,
                                   (now_us - transfer->began_us) / TARGET_DELAY_FACTOR, now_us);
    }
}

#include "services/admin/backup/transfer_windows.h"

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

struct transfer_windows {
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

struct transfer_windows *transfer_windows_new(const struct admin *admin)
{
    struct transfer_windows *windows = nk_alloc_zero(1, sizeof *windows);
    windows->admin = admin;
    nk_map_init(&windows->nodes);
    init_link(&windows->target);
    return windows;
}

void transfer_windows_free(struct transfer_windows **windows)
{
    struct transfer_windows *freed = *windows;
    if (freed == NULL) {
        return;
    }
    for (size_t i = 0; i < freed->nodes.entry_count; i++) {
        nk_free(freed->nodes.entries[i].value);
    }
    nk_map_deinit(&freed->nodes);
    nk_free(freed);
    *windows = NULL;
}

static struct link_window *find_or_add_link(struct transfer_windows *windows, const char *node_id)
{
    struct link_window *link = nk_map_get(&windows->nodes, nk_bytes_of_string(node_id));
    if (link == NULL) {
        link = nk_alloc_zero(1, sizeof *link);
        init_link(link);
        (void)nk_map_put(&windows->nodes, nk_bytes_of_string(node_id), link);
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

static struct transfer reserve(struct transfer_windows *windows, struct link_window *link,
                               size_t bytes)
{
    link->in_flight += bytes;
    return (struct transfer){link, bytes, link->in_flight, admin_now_us(windows->admin)};
}

bool transfer_begin_download(struct transfer_windows *windows, struct task *task,
                             const char *node_id, size_t bytes, struct transfer *out_transfer,
                             task_function *retry)
{
    struct link_window *link = find_or_add_link(windows, node_id);
    if (!has_space(link, task, retry)) {
        return false;
    }
    size_t space = link->window.bytes - nk_min_size(link->in_flight, link->window.bytes);
    *out_transfer = reserve(windows, link,
                            nk_min_size(bytes, nk_max_size(space, NK_SEND_WINDOW_DEFAULT_BYTES)));
    return true;
}

void transfer_end_download(struct transfer_windows *windows, struct transfer *transfer,
                           bool succeeded, uint64_t service_us)
{
    uint64_t now_us = admin_now_us(windows->admin);
    uint64_t elapsed_us = now_us - transfer->began_us;
    transfer->link->in_flight -= transfer->bytes;
    transfer->link->failing = !succeeded;
    if (succeeded) {
        nk_send_window_acknowledge(&transfer->link->window, transfer->in_flight,
                                   elapsed_us - nk_min_u64(service_us, elapsed_us), now_us);
    }
}

bool transfer_begin_target_job(struct transfer_windows *windows, struct task *task, size_t bytes,
                               struct transfer *out_transfer, task_function *retry)
{
    if (!has_space(&windows->target, task, retry)) {
        return false;
    }
    *out_transfer = reserve(windows, &windows->target, bytes);
    return true;
}

void transfer_end_target_job(struct transfer_windows *windows, struct transfer *transfer,
                             bool is_sample)
{
    uint64_t now_us = admin_now_us(windows->admin);
    transfer->link->in_flight -= transfer->bytes;
    if (is_sample) {
        nk_send_window_acknowledge(&transfer->link->window, transfer->in_flight,
                                   (now_us - transfer->began_us) / TARGET_DELAY_FACTOR, now_us);
    }
}

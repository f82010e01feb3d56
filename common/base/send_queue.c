#include "common/base/send_queue.h"

void nk_send_queue_init(struct nk_send_queue *queue, enum shared_queue id)
{
    *queue = (struct nk_send_queue){0};
    for (enum nk_send_lane lane = 0; lane < NK_SEND_NONE; lane++) {
        fair_queue_init(&queue->lanes[lane], id);
    }
}

void nk_send_queue_deinit(struct nk_send_queue *queue)
{
    for (enum nk_send_lane lane = 0; lane < NK_SEND_NONE; lane++) {
        fair_queue_deinit(&queue->lanes[lane]);
    }
}

void nk_send_queue_push(struct nk_send_queue *queue, struct nk_send_item *item)
{
    enum nk_send_lane lane = item->bytes <= NK_SEND_SMALL_BYTES           ? NK_SEND_SMALL
                             : item->bytes <= NK_FRAME_WINDOW_FRAME_BYTES ? NK_SEND_WHOLE
                                                                          : NK_SEND_FRAGMENTED;
    nk_list_append(fair_queue_items(&queue->lanes[lane], nk_map_key_u64(&item->tenant)),
                   &item->node);
    queue->is_active = true;
}

/* Returns the credit that an idle lane may save, which is also the amount by which it may exceed
 * the window. Occasional small messages therefore do not wait for an acknowledgment, which takes a
 * round trip. */
static size_t burst_bytes_of(enum nk_send_lane lane)
{
    return lane == NK_SEND_SMALL ? NK_FRAME_WINDOW_FRAME_BYTES : 0;
}

/* Returns the lane with the lowest usage among those that may have work. It does not look for
 * messages, because that would begin a tenant's turn before the lane can serve it. */
static enum nk_send_lane select_lane(struct nk_send_queue *queue, bool is_fragmenting)
{
    uint64_t *sent_bytes = queue->sent_bytes;
    enum nk_send_lane next = NK_SEND_NONE;
    for (enum nk_send_lane lane = 0; lane < NK_SEND_NONE; lane++) {
        sent_bytes[lane] = nk_max_u64(
            sent_bytes[lane], nk_subtract_or_zero(queue->virtual_time, burst_bytes_of(lane)));
        bool has_work = fair_queue_owner_count(&queue->lanes[lane]) > 0 ||
                        (lane == NK_SEND_FRAGMENTED && is_fragmenting);
        if (has_work && (next == NK_SEND_NONE || sent_bytes[lane] < sent_bytes[next])) {
            next = lane;
        }
    }
    return next;
}

enum nk_send_lane nk_send_queue_next(struct nk_send_queue *queue,
                                     const struct nk_frame_window *window, size_t framed_bytes,
                                     bool is_fragmenting)
{
    enum nk_send_lane lane;
    while (queue->is_active && (lane = select_lane(queue, is_fragmenting)) != NK_SEND_NONE) {
        if (window->in_flight + framed_bytes >= window->limit.bytes + burst_bytes_of(lane) &&
            (framed_bytes > 0 || !nk_frame_window_is_open(window))) {
            return NK_SEND_NONE;
        }
        if ((lane == NK_SEND_FRAGMENTED && is_fragmenting) ||
            fair_queue_first(&queue->lanes[lane]) != NULL) {
            queue->virtual_time = nk_max_u64(queue->virtual_time, queue->sent_bytes[lane]);
            return lane;
        }
    }
    queue->is_active = false;
    return NK_SEND_NONE;
}

struct nk_send_item *nk_send_queue_pop(struct nk_send_queue *queue, enum nk_send_lane lane)
{
    struct nk_list *node = fair_queue_first(&queue->lanes[lane]);
    if (node == NULL) {
        return NULL;
    }
    struct nk_send_item *item = NK_CONTAINER_OF(node, struct nk_send_item, node);
    nk_list_remove(node);
    fair_queue_charge(&queue->lanes[lane], nk_map_key_u64(&item->tenant), item->bytes);
    queue->sent_bytes[lane] += lane != NK_SEND_FRAGMENTED ? item->bytes : 0;
    return item;
}

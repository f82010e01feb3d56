#include "link.h"

#include <sys/socket.h>

#include "common/base/alloc.h"
#include "common/base/units.h"

struct link *link_new(struct MHD_Connection *connection, struct nk_list *queue, int fd,
                      uint64_t now_us)
{
    struct link *link = nk_alloc_zero(1, sizeof *link);
    link->connection = connection;
    link->fd = fd;
    link->user = NK_SHARE_UNKNOWN;
    nk_list_init(&link->queue_node);
    link_mark_waiting(link, queue, now_us);
    return link;
}

void link_free(struct link **link)
{
    if (link == NULL || *link == NULL) {
        return;
    }
    nk_list_remove(&(*link)->queue_node);
    nk_tls_release(&(*link)->files);
    nk_free((*link)->target);
    nk_free(*link);
    *link = NULL;
}

void link_set_target(struct link *link, const char *target)
{
    nk_free(link->target);
    link->target = nk_strdup(target);
}

void link_mark_waiting(struct link *link, struct nk_list *queue, uint64_t now_us)
{
    link->since_us = now_us;
    nk_list_remove(&link->queue_node);
    nk_list_append(queue, &link->queue_node);
}

void link_mark_busy(struct link *link)
{
    nk_list_remove(&link->queue_node);
}

static void close_link(struct link *link)
{
    /* Dequeue the connection so that it is not chosen again. */
    nk_list_remove(&link->queue_node);
    (void)shutdown(link->fd, SHUT_RDWR);
}

void link_evict_one(struct nk_list *queue, const struct nk_shares *shares, size_t count_max)
{
    bool is_unknown_first = !nk_shares_is_light(shares, NK_SHARE_UNKNOWN, 0, count_max);
    struct link *chosen = NULL;
    size_t most_held = 0;
    NK_LIST_FOR_EACH (struct link, link, queue, queue_node) {
        size_t held = is_unknown_first && link->user == NK_SHARE_UNKNOWN
                          ? SIZE_MAX
                          : nk_shares_held(shares, link->user);
        if (chosen == NULL || held > most_held ||
            (held == most_held && link->host->links.count > chosen->host->links.count)) {
            most_held = held;
            chosen = link;
        }
    }
    if (chosen != NULL) {
        close_link(chosen);
    }
}

void link_evict_older(struct nk_list *queue, uint64_t since_us)
{
    while (!nk_list_empty(queue) &&
           NK_CONTAINER_OF(queue->next, struct link, queue_node)->since_us < since_us) {
        close_link(NK_CONTAINER_OF(queue->next, struct link, queue_node));
    }
}

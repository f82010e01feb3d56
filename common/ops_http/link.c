#include "link.h"

#include <sys/socket.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

/* Responses up to this size are bounded by the number of connections instead of the budget. */
#define SMALL_RESPONSE_BYTES ((size_t)(64 * NK_KIB))

struct link *link_new(struct MHD_Connection *connection, struct nk_list *queue, int fd,
                      uint64_t now_us)
{
    struct link *link = nk_alloc_zero(1, sizeof *link);
    link->connection = connection;
    link->fd = fd;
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

static bool host_budget_is_full(const struct link *link)
{
    return link->host->response_bytes >= link->budget->bytes_max / 2 &&
           !nk_endpoint_is_localhost(&link->peer);
}

bool link_reserve_response(struct link *link, size_t size)
{
    NK_ASSERT(link->reserved_bytes == 0);
    if (size <= SMALL_RESPONSE_BYTES) {
        return true;
    }
    struct response_budget *budget = link->budget;
    if (budget->bytes >= budget->bytes_max || host_budget_is_full(link)) {
        return false;
    }
    link->reserved_bytes = size;
    budget->bytes += size;
    link->host->response_bytes += size;
    return true;
}

void link_release_response(struct link *link)
{
    link->budget->bytes -= link->reserved_bytes;
    link->host->response_bytes -= link->reserved_bytes;
    link->reserved_bytes = 0;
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

void link_evict_one(struct nk_list *queue)
{
    struct link *chosen = NULL;
    NK_LIST_FOR_EACH (struct link, link, queue, queue_node) {
        if (chosen == NULL || link->host->links.count > chosen->host->links.count) {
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

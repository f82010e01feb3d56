#include "link.h"

#include <stdio.h>
#include <string.h>
#include <sys/socket.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

struct link *link_new(struct MHD_Connection *connection, struct nk_list *line, int fd,
                      uint64_t now_us)
{
    struct link *link = nk_alloc_zero(1, sizeof *link);
    link->connection = connection;
    link->fd = fd;
    nk_list_init(&link->place);
    link_waits_for_client(link, line, now_us);
    return link;
}

void link_free(struct link **link)
{
    if (link == NULL || *link == NULL) {
        return;
    }
    nk_list_remove(&(*link)->place);
    nk_tls_release(&(*link)->files);
    nk_free((*link)->target);
    nk_free(*link);
    *link = NULL;
}

void link_set_target(struct link *link, const char *target)
{
    nk_free(link->target);
    link->target = nk_strdup(target);
    link->target_end = target + strlen(target);
}

void link_waits_for_client(struct link *link, struct nk_list *line, uint64_t now_us)
{
    link->since_us = now_us;
    nk_list_remove(&link->place);
    nk_list_append(line, &link->place);
}

void link_waits_for_us(struct link *link)
{
    nk_list_remove(&link->place);
}

void link_refuse(struct link *link, unsigned status, const char *title, const char *message)
{
    char body[128];
    char answer[384];
    int body_size =
        snprintf(body, sizeof body, "{\"error\":\"%s\",\"code\":\"INVALID_ARGUMENT\"}", message);
    int size = snprintf(answer, sizeof answer,
                        "HTTP/1.1 %u %s\r\nConnection: close\r\nContent-Type: application/json\r\n"
                        "Content-Length: %d\r\n\r\n%s",
                        status, title, body_size, body);
    NK_ASSERT(body_size < (int)sizeof body);
    NK_ASSERT(size < (int)sizeof answer);
    /* The earlier answers have been sent, so there is room for this one. */
    if (link->session != NULL) {
        nk_tls_send(link->session, nk_bytes_of(answer, (size_t)size));
    } else {
        (void)send(link->fd, answer, (size_t)size, MSG_DONTWAIT | MSG_NOSIGNAL);
    }
    (void)shutdown(link->fd, SHUT_WR);
    nk_free(link->target);
    link->target = NULL;
}

static void end(struct link *link)
{
    nk_list_remove(&link->place); /* once is enough */
    (void)shutdown(link->fd, SHUT_RDWR);
}

void link_end_one(struct nk_list *line)
{
    struct link *chosen = NULL;
    for (struct nk_list *at = line->next; at != line; at = at->next) {
        struct link *link = NK_CONTAINER_OF(at, struct link, place);
        if (chosen == NULL || link->host->link_count > chosen->host->link_count) {
            chosen = link;
        }
    }
    if (chosen != NULL) {
        end(chosen);
    }
}

void link_end_older(struct nk_list *line, uint64_t since_us)
{
    while (!nk_list_empty(line) &&
           NK_CONTAINER_OF(line->next, struct link, place)->since_us < since_us) {
        end(NK_CONTAINER_OF(line->next, struct link, place));
    }
}

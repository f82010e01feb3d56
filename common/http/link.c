#include "link.h"

#include <sys/ioctl.h>
#include <sys/socket.h>

#include "common/base/alloc.h"

void link_free_if_closed(struct link *link)
{
    if (link->client == NULL && link->connection == NULL) {
        nk_list_remove(&link->node);
        nk_free(link->target);
        nk_free(link);
    }
}

void link_set_need(struct link *link, enum nk_connection_need need)
{
    if (link->client != NULL) {
        link->client->need = need;
    }
}

void link_disconnect(const struct link *link)
{
    (void)shutdown(link->socket.fd, SHUT_RDWR);
}

void link_repeat_eof(struct link *link)
{
    int unread_bytes = 0;
    if (!link->has_repeated_eof && link->client != NULL &&
        link->client->need != NK_CONNECTION_NEEDS_NOTHING &&
        ioctl(link->socket.fd, FIONREAD, &unread_bytes) == 0 && unread_bytes == 0) {
        link->has_repeated_eof = true;
        (void)shutdown(link->socket.fd, SHUT_RD);
    }
}

/* Implements common/env/udp.h with one socket for each local address that the configured address
 * resolves to. A single epoll descriptor signals when any of the sockets is readable. */

#include "env_posix.h"

#include <netdb.h>
#include <netinet/in.h>
#include <pthread.h>
#include <stdatomic.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/map.h"
#include "common/base/units.h"
#include "common/config/config.h"

/* The maximum number of addresses that one lookup returns. */
#define LOOKUP_MAX 256

struct env_posix_udp {
    struct env_posix_listener sockets;
    int families[ENV_POSIX_LISTEN_MAX];
    int epoll_fd;
    uint16_t port;

    /* The next socket to read. Sockets are read round-robin to prevent starvation. */
    size_t next;

    /* Maps an address to the lookup that is running or whose results have not been collected. */
    struct nk_map lookups;
};

union address {
    struct sockaddr any;
    struct sockaddr_in ipv4;
    struct sockaddr_in6 ipv6;
};

/* ---- Lookups ---- */

/* Each lookup runs on its own thread, because getaddrinfo cannot be canceled and blocks for many
 * seconds if a name server is unresponsive. A lookup that is still running at shutdown is
 * abandoned. */
enum lookup_state {
    LOOKUP_RUNNING,
    /* The lookup has finished, and the event loop is responsible for freeing it. */
    LOOKUP_DONE,
    /* The lookup was abandoned, and the lookup thread is responsible for freeing it. */
    LOOKUP_ABANDONED,
};

struct lookup {
    _Atomic enum lookup_state state;
    struct nk_config_address address;
    size_t count;
    struct nk_endpoint found[LOOKUP_MAX];
};

static void resolve_name(struct lookup *lookup)
{
    const struct nk_config_address *address = &lookup->address;
    struct addrinfo *candidates = NULL;
    const struct addrinfo hints = {.ai_socktype = SOCK_DGRAM};
    if (getaddrinfo(address->host, NULL, &hints, &candidates) != 0) {
        return;
    }
    for (const struct addrinfo *candidate = candidates;
         candidate != NULL && lookup->count < LOOKUP_MAX; candidate = candidate->ai_next) {
        union address found = {.any.sa_family = AF_UNSPEC};
        if (candidate->ai_addrlen <= sizeof found) {
            memcpy(&found, candidate->ai_addr, candidate->ai_addrlen);
            lookup->found[lookup->count] = nk_endpoint_of(&found);
            lookup->found[lookup->count].port = address->port;
            lookup->count++;
        }
    }
    freeaddrinfo(candidates);
}

static void *run_lookup(void *argument)
{
    struct lookup *lookup = argument;
    resolve_name(lookup);
    if (atomic_exchange(&lookup->state, LOOKUP_DONE) == LOOKUP_ABANDONED) {
        nk_free(lookup);
    }
    return NULL;
}

static void abandon_lookups(struct env_posix_udp *udp)
{
    const struct nk_map_entry *entry;
    for (size_t position = 0; (entry = nk_map_next(&udp->lookups, &position)) != NULL;) {
        struct lookup *lookup = entry->value;
        if (atomic_exchange(&lookup->state, LOOKUP_ABANDONED) == LOOKUP_DONE) {
            nk_free(lookup);
        }
    }
    nk_map_deinit(&udp->lookups);
}

static void udp_start_lookup(void *ctx, const char *address)
{
    struct env_posix_udp *udp = ctx;
    if (nk_map_get(&udp->lookups, nk_bytes_of_string(address)) != NULL) {
        return;
    }
    struct lookup *lookup = nk_alloc_zero(1, sizeof *lookup);
    pthread_t thread;
    if (nk_config_address_parse(address, &lookup->address) != NK_OK) {
        atomic_store(&lookup->state, LOOKUP_DONE);
    } else if (pthread_create(&thread, NULL, run_lookup, lookup) == 0) {
        (void)pthread_detach(thread);
    } else {
        nk_free(lookup);
        return;
    }
    (void)nk_map_put(&udp->lookups, nk_bytes_of_string(address), lookup);
}

static bool udp_collect_lookup(void *ctx, const char *address, struct nk_endpoint *out_endpoints,
                               size_t capacity, size_t *out_count)
{
    struct env_posix_udp *udp = ctx;
    const struct lookup *lookup = nk_map_get(&udp->lookups, nk_bytes_of_string(address));
    if (lookup == NULL || atomic_load(&lookup->state) != LOOKUP_DONE) {
        return false;
    }
    *out_count = nk_min_size(lookup->count, capacity);
    memcpy(out_endpoints, lookup->found, *out_count * sizeof *out_endpoints);
    nk_free(nk_map_remove(&udp->lookups, nk_bytes_of_string(address)));
    return true;
}

/* ---- Open and close ---- */

enum nk_err env_posix_udp_open(const char *address, struct env_posix_udp **out_udp,
                               struct nk_text *reason)
{
    struct env_posix_udp *udp = nk_alloc_zero(1, sizeof *udp);
    nk_map_init(&udp->lookups);
    udp->epoll_fd = epoll_create1(EPOLL_CLOEXEC);
    enum nk_err err = env_posix_bind_udp(address, &udp->sockets, reason);
    for (size_t i = 0; i < udp->sockets.count; i++) {
        struct epoll_event event = {.events = EPOLLIN};
        union address bound = {.any.sa_family = AF_UNSPEC};
        socklen_t size = sizeof bound;
        if (epoll_ctl(udp->epoll_fd, EPOLL_CTL_ADD, udp->sockets.fds[i], &event) != 0 ||
            getsockname(udp->sockets.fds[i], &bound.any, &size) != 0) {
            nk_text_add(reason, "too many open files");
            err = NK_IO;
            break;
        }
        udp->families[i] = bound.any.sa_family;
        udp->port = nk_endpoint_of(&bound).port;
    }
    if (err != NK_OK) {
        env_posix_udp_close(&udp);
        return err;
    }
    *out_udp = udp;
    return NK_OK;
}

void env_posix_udp_close(struct env_posix_udp **udp)
{
    if (udp == NULL || *udp == NULL) {
        return;
    }
    abandon_lookups(*udp);
    env_posix_unbind(&(*udp)->sockets);
    if ((*udp)->epoll_fd >= 0) {
        (void)close((*udp)->epoll_fd);
    }
    nk_free(*udp);
    *udp = NULL;
}

int env_posix_udp_fd(const struct env_posix_udp *udp)
{
    return udp->epoll_fd;
}

/* ---- nk_udp operations ---- */

/* Sends from a socket of the destination's address family if there is one. An IPv6 socket can reach
 * an IPv4 address only if it is bound to the wildcard address. */
static void udp_send(void *ctx, const struct nk_endpoint *to, struct nk_bytes datagram)
{
    const struct env_posix_udp *udp = ctx;
    bool ipv4 = nk_endpoint_is_ipv4(to);
    size_t i = 0;
    while (i < udp->sockets.count - 1 && udp->families[i] != (ipv4 ? AF_INET : AF_INET6)) {
        i++;
    }
    union address address = {.any.sa_family = AF_UNSPEC};
    socklen_t size = sizeof address.ipv6;
    if (udp->families[i] == AF_INET) {
        address.ipv4 = (struct sockaddr_in){.sin_family = AF_INET, .sin_port = htons(to->port)};
        memcpy(&address.ipv4.sin_addr, to->ip + sizeof to->ip - 4, 4);
        size = sizeof address.ipv4;
    } else {
        address.ipv6 = (struct sockaddr_in6){.sin6_family = AF_INET6, .sin6_port = htons(to->port)};
        memcpy(&address.ipv6.sin6_addr, to->ip, sizeof to->ip);
    }
    if (ipv4 || udp->families[i] == AF_INET6) {
        (void)sendto(udp->sockets.fds[i], datagram.data, datagram.size, 0, &address.any, size);
    }
}

/* Tries each socket twice, because recvfrom may report an error caused by an earlier send, such as
 * port unreachable, while a datagram is waiting. */
static bool udp_receive(void *ctx, struct nk_endpoint *out_from, uint8_t *out_data, size_t capacity,
                        size_t *out_size)
{
    struct env_posix_udp *udp = ctx;
    for (size_t i = 0; i < 2 * udp->sockets.count; i++) {
        int fd = udp->sockets.fds[udp->next++ % udp->sockets.count];
        union address address = {.any.sa_family = AF_UNSPEC};
        socklen_t address_size = sizeof address;
        ssize_t size = recvfrom(fd, out_data, capacity, 0, &address.any, &address_size);
        if (size >= 0) {
            *out_from = nk_endpoint_of(&address);
            *out_size = (size_t)size;
            return true;
        }
    }
    return false;
}

static uint16_t udp_port(void *ctx)
{
    return ((const struct env_posix_udp *)ctx)->port;
}

struct nk_udp env_posix_udp(struct env_posix_udp *udp)
{
    static const struct nk_udp_ops ops = {
        .send = udp_send,
        .receive = udp_receive,
        .start_lookup = udp_start_lookup,
        .collect_lookup = udp_collect_lookup,
        .port = udp_port,
    };
    return (struct nk_udp){&ops, udp};
}

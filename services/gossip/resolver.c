#include "resolver.h"

#include <stdio.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/hash.h"

#define MAGIC                   0x484E
#define VERSION                 1
#define HASH_OFFSET             4
#define NAME_OFFSET             12
#define NAME_BYTES              ((size_t)256)
#define DATAGRAM_BYTES          (NAME_OFFSET + NAME_BYTES)

#define NAMES_MAX               NK_MEMBERS_MAX
#define ADDRESSES_MAX           ((size_t)8)

/* If the first lookup of a host name takes longer than this, the process is contacted at its source
 * address instead, so that an unresponsive name server cannot partition the cluster. */
#define FIRST_LOOKUP_TIMEOUT_US (3 * NK_US_PER_SEC)

/* The maximum age of a cached lookup result. An older result is refreshed the next time it is used.
 * The shorter limit applies if the result does not include the sender's source address, because the
 * process may have moved. */
#define REFRESH_US              (30 * NK_US_PER_SEC)
#define REFRESH_MISMATCH_US     NK_US_PER_SEC

enum datagram_type {
    DATAGRAM_REQUEST = 1,
    DATAGRAM_RESPONSE = 2,
};

/* A multicast prefix, which cannot be the address of a process. */
static const uint8_t tag_prefix[8] = {0xff};

struct name {
    uint64_t hash;

    /* The host name. It is empty until the process that advertised the name's hash has responded
     * with the full name. */
    char host[NAME_BYTES];

    /* The result of the last lookup that found any address. */
    struct nk_endpoint addresses[ADDRESSES_MAX];
    size_t address_count;

    uint64_t created_us;
    uint64_t used_us;

    /* The completion time of the last lookup, or 0 before the first lookup completes. */
    uint64_t resolved_us;
    bool lookup_due;
    bool warned;

    /* The source address of the last sender for which GOSSIP_RESOLVING was returned. The port is 0
     * if there is no such sender. */
    struct nk_endpoint waiting;
};

struct gossip_resolver {
    const struct nk_service_context *context;
    const struct nk_udp *udp;
    struct name *names;
    size_t count;
    size_t capacity;

    /* The "host:0" that is being looked up and the hash of its name, or an empty string. Names are
     * looked up one at a time, because they come from the network and each lookup has a thread. */
    char lookup_address[NAME_BYTES + 8];
    uint64_t lookup_hash;
    bool changed;
};

void gossip_resolver_open(const struct nk_service_context *context,
                          struct gossip_resolver **out_resolver)
{
    struct gossip_resolver *resolver = nk_alloc_zero(1, sizeof *resolver);
    resolver->context = context;
    resolver->udp = &context->env->udp;
    *out_resolver = resolver;
}

void gossip_resolver_close(struct gossip_resolver **resolver)
{
    if (*resolver != NULL) {
        nk_free((*resolver)->names);
        nk_free(*resolver);
        *resolver = NULL;
    }
}

/* ---- The cache ---- */

static uint64_t hash_name(const char *host)
{
    return nk_xxh64(nk_bytes_of_string(host), 0);
}

static struct name *find_name(const struct gossip_resolver *resolver, uint64_t hash)
{
    for (size_t i = 0; i < resolver->count; i++) {
        if (resolver->names[i].hash == hash) {
            return &resolver->names[i];
        }
    }
    return NULL;
}

/* Returns the entry for a name. If the cache is full, the least recently used one is replaced. */
static struct name *use_name(struct gossip_resolver *resolver, uint64_t hash, uint64_t now_us)
{
    struct name *name = find_name(resolver, hash);
    if (name == NULL && resolver->count < NAMES_MAX) {
        resolver->names =
            nk_grow(resolver->names, resolver->count, &resolver->capacity, sizeof *name);
        name = &resolver->names[resolver->count++];
        *name = (struct name){.hash = hash, .created_us = now_us};
    } else if (name == NULL) {
        name = &resolver->names[0];
        for (size_t i = 1; i < resolver->count; i++) {
            name = resolver->names[i].used_us < name->used_us ? &resolver->names[i] : name;
        }
        *name = (struct name){.hash = hash, .created_us = now_us};
    }
    name->used_us = now_us;
    return name;
}

static void set_host(struct name *name, const char *host)
{
    if (name->host[0] == '\0') {
        (void)snprintf(name->host, sizeof name->host, "%s", host);
        name->lookup_due = true;
    }
}

/* ---- Choosing an address ---- */

/* A loopback address is unusable if the process's packets come from another machine. */
static bool is_usable(const struct nk_endpoint *address, const struct nk_endpoint *source)
{
    return nk_endpoint_has_ip(address) &&
           (!nk_endpoint_is_loopback(address) || nk_endpoint_is_loopback(source));
}

/* Returns a higher rank for an address that is more likely to work. */
static int rank_address(const struct nk_endpoint *address, const struct nk_endpoint *source)
{
    return nk_endpoint_same_host(address, source) +
           (nk_endpoint_is_ipv4(address) == nk_endpoint_is_ipv4(source));
}

/* Returns the best usable address, or NULL. Ties are decided by the sorted order of the addresses,
 * so that round-robin DNS does not change the result. */
static const struct nk_endpoint *choose_address(const struct name *name,
                                                const struct nk_endpoint *source)
{
    const struct nk_endpoint *best = NULL;
    for (size_t i = 0; i < name->address_count; i++) {
        const struct nk_endpoint *address = &name->addresses[i];
        if (is_usable(address, source) &&
            (best == NULL || rank_address(address, source) > rank_address(best, source))) {
            best = address;
        }
    }
    return best;
}

static enum gossip_resolution resolve_name(struct gossip_resolver *resolver, struct name *name,
                                           const struct nk_endpoint *source, uint64_t now_us,
                                           struct nk_endpoint *out_ip)
{
    const struct nk_endpoint *address = choose_address(name, source);
    bool matches = address != NULL && nk_endpoint_same_host(address, source);
    name->lookup_due |= name->resolved_us != 0 &&
                        now_us - name->resolved_us >= (matches ? REFRESH_US : REFRESH_MISMATCH_US);
    if (address != NULL) {
        name->warned = false;
        *out_ip = *address;
        return GOSSIP_RESOLVED;
    }
    if (name->resolved_us == 0 && now_us - name->created_us < FIRST_LOOKUP_TIMEOUT_US) {
        return GOSSIP_RESOLVING;
    }
    if (!name->warned && name->host[0] != '\0') {
        name->warned = true;
        nk_log_warn(&resolver->context->env->log, "gossip",
                    "failed to resolve advertised host; using the source address",
                    NK_LOG_TEXT("advertise_host", name->host));
    }
    return GOSSIP_UNRESOLVED;
}

static enum gossip_resolution use_literal(const struct nk_endpoint *ip,
                                          const struct nk_endpoint *source,
                                          struct nk_endpoint *out_ip)
{
    if (!is_usable(ip, source)) {
        return GOSSIP_UNRESOLVED;
    }
    *out_ip = *ip;
    return GOSSIP_RESOLVED;
}

/* ---- Datagrams ---- */

static void send_datagram(const struct gossip_resolver *resolver, const struct nk_endpoint *to,
                          enum datagram_type type, uint64_t hash, const char *host)
{
    uint8_t bytes[DATAGRAM_BYTES] = {[2] = VERSION, [3] = (uint8_t)type};
    nk_put_u16(bytes, MAGIC);
    nk_put_u64(bytes + HASH_OFFSET, hash);
    memcpy(bytes + NAME_OFFSET, host, strlen(host) + 1);
    resolver->udp->ops->send(resolver->udp->ctx, to, nk_bytes_of(bytes, sizeof bytes));
}

bool gossip_resolver_receive(struct gossip_resolver *resolver, const struct nk_endpoint *from,
                             struct nk_bytes datagram)
{
    if (datagram.size != DATAGRAM_BYTES || nk_get_u16(datagram.data) != MAGIC ||
        datagram.data[2] != VERSION || datagram.data[DATAGRAM_BYTES - 1] != 0) {
        return false;
    }
    const char *own_host = resolver->context->config->advertise_host;
    const char *host = (const char *)datagram.data + NAME_OFFSET;
    uint64_t hash = nk_get_u64(datagram.data + HASH_OFFSET);
    struct name *name = find_name(resolver, hash);
    if (datagram.data[3] == DATAGRAM_REQUEST && hash == hash_name(own_host)) {
        send_datagram(resolver, from, DATAGRAM_RESPONSE, hash, own_host);
    } else if (datagram.data[3] == DATAGRAM_RESPONSE && name != NULL && hash == hash_name(host) &&
               nk_config_host_valid(host)) {
        set_host(name, host);
    }
    return true;
}

/* ---- Resolving ---- */

struct nk_endpoint gossip_resolver_advertised(const struct gossip_resolver *resolver)
{
    const char *host = resolver->context->config->advertise_host;
    struct nk_endpoint advertised = {.port = 0};
    if (host[0] == '\0' || resolver->udp->ops == NULL) {
        return advertised;
    }
    if (!nk_config_host_ip(host, &advertised)) {
        memcpy(advertised.ip, tag_prefix, sizeof tag_prefix);
        nk_put_u64(advertised.ip + sizeof tag_prefix, hash_name(host));
    }
    advertised.port = resolver->udp->ops->port(resolver->udp->ctx);
    return advertised;
}

enum gossip_resolution gossip_resolver_sender(struct gossip_resolver *resolver,
                                              const struct nk_endpoint *advertised,
                                              const struct nk_endpoint *source, uint64_t now_us,
                                              struct nk_endpoint *out_address)
{
    enum gossip_resolution result;
    if (advertised->port == 0) {
        return GOSSIP_UNRESOLVED;
    }
    if (memcmp(advertised->ip, tag_prefix, sizeof tag_prefix) != 0) {
        result = use_literal(advertised, source, out_address);
    } else {
        struct name *name =
            use_name(resolver, nk_get_u64(advertised->ip + sizeof tag_prefix), now_us);
        if (name->host[0] == '\0') {
            send_datagram(resolver, source, DATAGRAM_REQUEST, name->hash, "");
        }
        result = resolve_name(resolver, name, source, now_us, out_address);
        if (result == GOSSIP_RESOLVING) {
            name->waiting = *source;
        }
    }
    if (result == GOSSIP_RESOLVED) {
        out_address->port = advertised->port;
    }
    return result;
}

/* Reads the IP address of "tcp://IP:PORT". Returns false for any other bus address. */
static bool parse_bus_address(const char *bus_address, struct nk_endpoint *out_ip)
{
    static const char scheme[] = "tcp://";
    struct nk_config_address parsed;
    return strncmp(bus_address, scheme, sizeof scheme - 1) == 0 &&
           nk_config_address_parse(bus_address + sizeof scheme - 1, &parsed) == NK_OK &&
           nk_config_host_ip(parsed.host, out_ip);
}

enum gossip_resolution gossip_resolver_member(struct gossip_resolver *resolver,
                                              struct nk_cluster_member *member, uint64_t now_us)
{
    const char *host = member->advertise_host;
    struct nk_endpoint source;
    struct nk_endpoint ip;
    enum gossip_resolution result;
    if (host[0] == '\0' || resolver->udp->ops == NULL ||
        !parse_bus_address(member->bus_address, &source)) {
        return GOSSIP_UNRESOLVED;
    }
    if (nk_endpoint_has_ip(&member->host_ip)) {
        source = member->host_ip;
    }
    if (nk_config_host_ip(host, &ip)) {
        result = use_literal(&ip, &source, &ip);
    } else {
        struct name *name = use_name(resolver, hash_name(host), now_us);
        set_host(name, host);
        result = resolve_name(resolver, name, &source, now_us, &ip);
    }
    if (result == GOSSIP_RESOLVED) {
        memset(member->bus_address, 0, sizeof member->bus_address);
        nk_cluster_node_bus_address(&ip, member->bus_port, member->bus_address);
    }
    return result;
}

bool gossip_resolver_is_own(struct gossip_resolver *resolver, const struct nk_endpoint *address,
                            uint64_t now_us)
{
    const char *host = resolver->context->config->advertise_host;
    struct nk_endpoint advertised = gossip_resolver_advertised(resolver);
    if (advertised.port == 0 || advertised.port != address->port) {
        return false;
    }
    if (memcmp(advertised.ip, tag_prefix, sizeof tag_prefix) != 0) {
        return nk_endpoint_same_host(&advertised, address);
    }
    struct name *name = use_name(resolver, hash_name(host), now_us);
    set_host(name, host);
    name->lookup_due |=
        name->resolved_us != 0 &&
        now_us - name->resolved_us >= (name->address_count > 0 ? REFRESH_US : REFRESH_MISMATCH_US);
    const struct nk_endpoint *own = choose_address(name, address);
    return own != NULL && nk_endpoint_same_host(own, address);
}

/* ---- Lookups ---- */

static int compare_addresses(const void *a, const void *b)
{
    return memcmp(a, b, sizeof(struct nk_endpoint));
}

/* A failed lookup keeps the previous addresses, so that a DNS outage does not change any process's
 * address. */
static void finish_lookup(struct gossip_resolver *resolver, uint64_t now_us)
{
    struct nk_endpoint found[ADDRESSES_MAX];
    size_t count;
    if (!resolver->udp->ops->collect_lookup(resolver->udp->ctx, resolver->lookup_address, found,
                                            ADDRESSES_MAX, &count)) {
        return;
    }
    resolver->lookup_address[0] = '\0';
    struct name *name = find_name(resolver, resolver->lookup_hash);
    if (name == NULL) {
        return;
    }
    name->lookup_due = false;
    name->resolved_us = now_us;
    qsort(found, count, sizeof *found, compare_addresses);
    if (count > 0 && (count != name->address_count ||
                      memcmp(found, name->addresses, count * sizeof *found) != 0)) {
        memcpy(name->addresses, found, count * sizeof *found);
        name->address_count = count;
        resolver->changed = true;
    }
}

/* Returns the name with the oldest cached result among the names that need a lookup, or NULL if no
 * lookup is needed. */
static const struct name *next_due_name(const struct gossip_resolver *resolver)
{
    const struct name *oldest = NULL;
    for (size_t i = 0; i < resolver->count; i++) {
        const struct name *name = &resolver->names[i];
        if (name->lookup_due && (oldest == NULL || name->resolved_us < oldest->resolved_us)) {
            oldest = name;
        }
    }
    return oldest;
}

uint64_t gossip_resolver_tick(struct gossip_resolver *resolver, uint64_t now_us)
{
    char *address = resolver->lookup_address;
    if (address[0] != '\0') {
        finish_lookup(resolver, now_us);
    }
    const struct name *name = address[0] != '\0' ? NULL : next_due_name(resolver);
    if (name != NULL) {
        bool ipv6 = strchr(name->host, ':') != NULL;
        (void)snprintf(address, sizeof resolver->lookup_address, ipv6 ? "[%s]:0" : "%s:0",
                       name->host);
        resolver->lookup_hash = name->hash;
    }
    if (address[0] == '\0') {
        return UINT64_MAX;
    }
    resolver->udp->ops->start_lookup(resolver->udp->ctx, address);
    return now_us + NK_LOOKUP_POLL_US;
}

bool gossip_resolver_next_waiting(struct gossip_resolver *resolver, struct nk_endpoint *out_source)
{
    for (size_t i = 0; i < resolver->count; i++) {
        struct name *name = &resolver->names[i];
        if (name->resolved_us != 0 && name->waiting.port != 0) {
            *out_source = name->waiting;
            name->waiting.port = 0;
            return true;
        }
    }
    return false;
}

bool gossip_resolver_take_change(struct gossip_resolver *resolver)
{
    bool changed = resolver->changed;
    resolver->changed = false;
    return changed;
}

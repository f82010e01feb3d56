#include "swim_driver.h"

#include "common/base/alloc.h"
#include "common/bus/bus.h"
#include "common/service/node_id_conflict.h"
#include "proto/locate.h"

/* The maximum number of datagrams to process per tick, so that a flood of datagrams cannot starve
 * the bus. */
#define DATAGRAMS_PER_TICK         64

/* The intervals between the DNS lookups of a seed. The shorter interval applies until the seed has
 * been resolved and another node has responded. */
#define LOOKUP_INITIAL_INTERVAL_US NK_US_PER_SEC
#define LOOKUP_INTERVAL_US         (30 * NK_US_PER_SEC)

/* Known peers are probed more often right after startup. When all nodes restart together, the first
 * probes are lost because the peers are not listening yet. */
#define INITIAL_PROBE_INTERVAL_US  (100 * NK_US_PER_MS)
#define INITIAL_PROBE_ROUNDS       8

/* The maximum delay before a resolved seed is passed to SWIM. Seeds are passed in batches, because
 * SWIM does not contact a seed that is added later until the next protocol period. */
#define SEED_BATCH_US              (200 * NK_US_PER_MS)

/* A cluster member logs a warning if it has found no peer after this time. */
#define ISOLATION_WARNING_US       (5 * NK_US_PER_SEC)

/* The maximum number of addresses per seed name. */
#define SEED_ADDRESSES_MAX         ((size_t)16)

/* How long to wait for the seeds to respond before reporting that this process listens only on
 * loopback. The delay avoids a false report if a seed is an external address of this machine, which
 * is reachable from loopback. */
#define LOOPBACK_GRACE_US          (2 * NK_US_PER_SEC)

/* How long the cluster ID of a sender is remembered while the sender's host name is being resolved.
 * See gossip_swim_driver_sees_unknown_cluster. */
#define UNRESOLVED_SENDER_US       (5 * NK_US_PER_SEC)

/* How long a probe for this node from another cluster is remembered. Each member of that cluster
 * repeats the probe in every protocol period. */
#define EXPECTED_US                (3 * SWIM_PERIOD_US)

static const char target[] = "gossip";

struct seed {
    struct nk_endpoint addresses[SEED_ADDRESSES_MAX];
    size_t address_count;

    /* The time of the next lookup. It is in the past while a lookup is running. */
    uint64_t lookup_due_us;
};

struct gossip_swim_driver {
    const struct nk_service_context *context;
    const struct nk_udp *udp;
    struct gossip_metrics *metrics;
    struct gossip_resolver *resolver;
    struct swim *swim;
    uint64_t swim_due_us;

    /* When a lookup must be started or polled, or UINT64_MAX if there are no seeds. */
    uint64_t lookup_due_us;

    /* One element per entry in cluster.seed_nodes. */
    struct seed *seeds;

    /* When the newly resolved seeds must be passed to SWIM, or UINT64_MAX if there are none. */
    uint64_t seeds_due_us;
    bool is_new;

    /* Set once this process has successfully claimed its node ID as a member of a cluster. */
    bool was_member;
    bool conflict_logged;

    /* When to warn that no peer was found, or UINT64_MAX if no warning is due. */
    uint64_t isolation_warning_us;

    /* The first 64 bits of the cluster ID. */
    uint64_t cluster;
    /* The time at which the known peers are probed next, and the sequence number of the last
     * probe. */
    uint64_t known_due_us;

    /* The number of times that the known peers have been probed. */
    uint64_t known_rounds;
    uint32_t known_probe;

    /* The cluster ID of the most recent sender whose host name had not been resolved yet, and the
     * time at which this information expires. */
    uint64_t unresolved_cluster;
    uint64_t unresolved_until_us;

    /* The other cluster that has most recently probed for this node, and the time at which this
     * information expires. */
    uint8_t expecting_cluster[NK_CLUSTER_ID_BYTES];
    uint64_t expected_until_us;

    uint64_t opened_us;
    bool loopback_only;
    void (*changed)(void *ctx, const struct swim_member *member);
    void *ctx;
};

/* Returns the initial SWIM incarnation of a process that has seeds. If the seeds respond late, the
 * process claims its node ID without checking for a conflict, and any conflict is later resolved in
 * favor of the higher incarnation. The process that started later must lose such a conflict,
 * because it may be a clone or have a mistyped node ID. The result is therefore lower than all
 * clock-based incarnations, and decreases with the start time. SWIM increases the incarnation if
 * the process that currently uses the node ID does not respond. */
static uint64_t initial_incarnation(uint64_t incarnation)
{
    return ((UINT64_MAX - incarnation) >> 8) + 1;
}

void gossip_swim_driver_open(const struct nk_service_context *context, bool is_new,
                             struct gossip_resolver *resolver, struct gossip_metrics *metrics,
                             struct gossip_swim_driver **out_driver)
{
    struct gossip_swim_driver *driver = nk_alloc_zero(1, sizeof *driver);
    const struct nk_net *net = &context->env->net;
    bool has_seeds = context->config->cluster.seed_nodes.count > 0;
    struct swim_options options = {
        .node_id = context->config->node_id,
        .incarnation = has_seeds ? initial_incarnation(context->incarnation) : context->incarnation,
        .seed = context->env->random_seed,
        .bus_port = net->ops->bus_port(net->ctx),
        .has_seeds = has_seeds,
        .advertised = gossip_resolver_advertised(resolver),
        .first_response_us = 2 * nk_service_first_contact_us(context),
    };
    driver->resolver = resolver;
    driver->opened_us = nk_mono_us(&context->env->clock);
    driver->context = context;
    driver->is_new = is_new;
    driver->seeds =
        nk_alloc_zero(context->config->cluster.seed_nodes.count + 1, sizeof *driver->seeds);
    driver->udp = &context->env->udp;
    driver->metrics = metrics;
    driver->lookup_due_us = has_seeds && driver->udp->ops != NULL ? 0 : UINT64_MAX;
    driver->seeds_due_us = UINT64_MAX;
    driver->isolation_warning_us =
        has_seeds && !is_new ? nk_mono_us(&context->env->clock) + ISOLATION_WARNING_US : UINT64_MAX;
    swim_open(&options, &driver->swim);
    *out_driver = driver;
}

void gossip_swim_driver_close(struct gossip_swim_driver **driver)
{
    if (driver != NULL && *driver != NULL) {
        swim_close(&(*driver)->swim);
        nk_free((*driver)->seeds);
        nk_free(*driver);
        *driver = NULL;
    }
}

static void log_member(const struct gossip_swim_driver *driver, const struct swim_member *member)
{
    static const char *const texts[] = {
        [SWIM_STATE_ALIVE] = "gossip peer is alive",
        [SWIM_STATE_SUSPECT] = "gossip peer is suspect",
        [SWIM_STATE_FAILED] = "gossip peer failed",
        [SWIM_STATE_REMOVED] = "gossip peer removed",
    };
    char memory[NK_ENDPOINT_TEXT_BYTES];
    struct nk_text address;
    nk_text_init(&address, memory, sizeof memory);
    nk_endpoint_add(&address, &member->address);
    bool is_info = member->state == SWIM_STATE_ALIVE || member->state == SWIM_STATE_REMOVED;
    NK_LOG_AT(&driver->context->env->log, is_info ? NK_LOG_INFO : NK_LOG_WARN, target,
              texts[member->state], NK_LOG_TEXT("node_id", member->node_id),
              NK_LOG_TEXT("address", memory), NK_LOG_NUMBER("incarnation", member->incarnation));
}

static void apply_swim_output(struct gossip_swim_driver *driver, const struct swim_output *output)
{
    driver->swim_due_us = output->next_tick_us;
    for (size_t i = 0; i < output->packet_count; i++) {
        const struct swim_packet *packet = &output->packets[i];
        if (driver->udp->ops != NULL) {
            driver->udp->ops->send(driver->udp->ctx, &packet->to,
                                   nk_bytes_of(packet->bytes, packet->size));
        }
    }
    for (size_t i = 0; i < output->event_count; i++) {
        const struct swim_member *member = &output->events[i];
        if (strcmp(member->node_id, driver->context->config->node_id) != 0) {
            log_member(driver, member);
            driver->changed(driver->ctx, member);
        }
    }
}

/* Returns an identity that names the sender of a datagram by its address, because its node ID is
 * unknown. */
static struct nk_frame_identity identity_of_address(const struct nk_endpoint *from)
{
    struct nk_frame_identity identity = {.cluster_id = {0}};
    struct nk_text address;
    nk_text_init(&address, identity.sender.node_id, sizeof identity.sender.node_id);
    nk_endpoint_add(&address, from);
    return identity;
}

/* Responds to a locate request, which standalone processes send to discover gossip. Returns false
 * for any other datagram. */
static bool handle_locate_request(struct gossip_swim_driver *driver, const struct nk_endpoint *from,
                                  struct nk_bytes datagram, uint64_t now_us)
{
    const struct nk_net *net = &driver->context->env->net;
    struct nk_bus *bus = driver->context->bus;
    struct nk_locate_filter filter;
    uint8_t response[NK_LOCATE_BYTES];
    if (!nk_locate_read_filter(datagram, &filter) ||
        !nk_locate_encode_response(datagram, from, net->ops->bus_port(net->ctx), response)) {
        return false;
    }
    bool foreign = nk_bus_is_foreign(bus, filter.cluster_id);
    if (foreign || (filter.members_only && !nk_bus_has_cluster(bus))) {
        struct nk_frame_identity claimed = identity_of_address(from);
        memcpy(claimed.cluster_id, filter.cluster_id, sizeof claimed.cluster_id);
        nk_bus_reject(bus, foreign ? NK_BUS_WRONG_CLUSTER : NK_BUS_NOT_JOINED, &claimed);
        if (filter.expected_node == nk_locate_node_tag(driver->context->config->node_id)) {
            memcpy(driver->expecting_cluster, filter.cluster_id, sizeof driver->expecting_cluster);
            driver->expected_until_us = now_us + EXPECTED_US;
        }
    } else {
        driver->udp->ops->send(driver->udp->ctx, from, nk_bytes_of(response, sizeof response));
    }
    return true;
}

/* Reports the SWIM packet from another cluster that was just dropped. */
static void report_foreign_packet(const struct gossip_swim_driver *driver)
{
    const struct swim_member *foreign = swim_foreign(driver->swim);
    uint8_t cluster_id[NK_CLUSTER_ID_BYTES] = {0};
    for (size_t i = 0; i < sizeof foreign->cluster; i++) {
        cluster_id[i] = (uint8_t)(foreign->cluster >> (56 - 8 * i));
    }
    nk_bus_reject_process(driver->context->bus, cluster_id,
                          nk_process_name_of("gossip", foreign->node_id, 0));
}

/* Passes a packet to SWIM. If the sender advertises an address, SWIM records that address instead
 * of the packet's source address. */
static void receive_swim_packet(struct gossip_swim_driver *driver, const struct nk_endpoint *from,
                                struct nk_bytes packet, uint64_t now_us,
                                struct swim_output *out_output)
{
    struct swim_member sender;
    struct nk_endpoint address = *from;
    bool resolving =
        swim_read_sender(packet, &sender) && swim_accepts_cluster(driver->swim, sender.cluster) &&
        gossip_resolver_sender(driver->resolver, &sender.address, from, now_us, &address) ==
            GOSSIP_RESOLVING;
    if (resolving && sender.cluster != 0) {
        driver->unresolved_cluster = sender.cluster;
        driver->unresolved_until_us = now_us + UNRESOLVED_SENDER_US;
    }
    swim_receive(driver->swim, from, resolving ? NULL : &address, packet, now_us, out_output);
}

/* Contacts the senders whose host names have just been resolved, so that they are added to the
 * member table immediately. */
static void contact_resolved_senders(struct gossip_swim_driver *driver, uint64_t now_us)
{
    struct nk_endpoint source;
    while (gossip_resolver_next_waiting(driver->resolver, &source)) {
        struct swim_output output;
        swim_contact(driver->swim, &source, now_us, &output);
        apply_swim_output(driver, &output);
    }
}

static void receive_datagrams(struct gossip_swim_driver *driver, uint64_t now_us)
{
    /* The extra byte makes an oversized datagram detectable, so that it is rejected. */
    uint8_t datagram[SWIM_PACKET_BYTES_MAX + 1];
    struct nk_endpoint from;
    size_t size;
    for (size_t i = 0; driver->udp->ops != NULL && i < DATAGRAMS_PER_TICK; i++) {
        if (!driver->udp->ops->receive(driver->udp->ctx, &from, datagram, sizeof datagram, &size)) {
            return;
        }
        if (handle_locate_request(driver, &from, nk_bytes_of(datagram, size), now_us) ||
            gossip_resolver_receive(driver->resolver, &from, nk_bytes_of(datagram, size))) {
            continue;
        }
        struct swim_output output;
        struct nk_endpoint unused;
        uint64_t foreign_count = swim_counts(driver->swim)->foreign;
        if (driver->known_probe != 0 && nk_locate_read(nk_bytes_of(datagram, size), &from,
                                                       driver->known_probe, &unused, &unused)) {
            swim_contact(driver->swim, &from, now_us, &output);
        } else {
            receive_swim_packet(driver, &from, nk_bytes_of(datagram, size), now_us, &output);
        }
        apply_swim_output(driver, &output);
        if (swim_counts(driver->swim)->foreign != foreign_count) {
            report_foreign_packet(driver);
        }
    }
}

/* ---- Known peers ---- */

/* Returns whether SWIM lists the node and has not declared it failed. */
static bool is_swim_member(const struct gossip_swim_driver *driver, const char *node_id)
{
    for (size_t i = 0; i < swim_member_count(driver->swim); i++) {
        const struct swim_member *member = swim_member_at(driver->swim, i);
        if (strcmp(member->node_id, node_id) == 0) {
            return member->state != SWIM_STATE_FAILED;
        }
    }
    return false;
}

/* The probe is deliberately not a SWIM packet. The peer's address may have been reassigned to a new
 * node that is meant for another cluster, and a SWIM packet could cause that node to join this
 * cluster instead. The probe contains no membership information, and only processes of this cluster
 * respond to it. It names the expected node, so that a peer that has started with an empty disk and
 * bootstrapped its own cluster can detect the mistake.
 *
 * Peers that are SWIM members need no probe. However, until this process is a member itself, it
 * probes all known peers, because it needs a response before it can claim its node ID. */
static void send_known_probes(struct gossip_swim_driver *driver, const struct nk_cluster *known)
{
    const struct nk_bus *bus = driver->context->bus;
    bool joined = is_swim_member(driver, driver->context->config->node_id);
    struct nk_locate_filter filter = {.members_only = true};
    memcpy(filter.cluster_id, nk_bus_cluster_id(bus), sizeof filter.cluster_id);
    for (size_t i = 0; i < nk_cluster_member_count(known); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(known, i);
        if (member->gossip_address.port != 0 &&
            !(joined && is_swim_member(driver, member->node_id))) {
            uint8_t request[NK_LOCATE_BYTES];
            filter.expected_node = nk_locate_node_tag(member->node_id);
            nk_locate_encode_request(driver->known_probe, &filter, request);
            driver->udp->ops->send(driver->udp->ctx, &member->gossip_address,
                                   nk_bytes_of(request, sizeof request));
        }
    }
}

static bool in_initial_probes(const struct gossip_swim_driver *driver)
{
    return driver->known_rounds < INITIAL_PROBE_ROUNDS;
}

uint64_t gossip_swim_driver_probe_known(struct gossip_swim_driver *driver,
                                        const struct nk_cluster *known, uint64_t now_us)
{
    const struct nk_bus *bus = driver->context->bus;
    if (driver->udp->ops == NULL || !nk_bus_has_cluster(bus)) {
        return UINT64_MAX;
    }
    if (now_us >= driver->known_due_us) {
        /* The initial probes share one number, so that slow responses are still accepted. */
        driver->known_probe += driver->known_rounds == 0 || !in_initial_probes(driver);
        driver->known_rounds++;
        driver->known_due_us =
            now_us + (in_initial_probes(driver) ? INITIAL_PROBE_INTERVAL_US : SWIM_PERIOD_US);
        send_known_probes(driver, known);
    }
    return in_initial_probes(driver) ? driver->known_due_us : UINT64_MAX;
}

/* ---- Seeds ---- */

/* Returns the number of live members, including this process. */
static size_t count_alive(const struct gossip_swim_driver *driver)
{
    size_t alive = 0;
    for (size_t i = 0; i < swim_member_count(driver->swim); i++) {
        alive += swim_member_at(driver->swim, i)->state == SWIM_STATE_ALIVE;
    }
    return alive;
}

/* Passes all resolved seed addresses to SWIM. */
static void set_seeds(struct gossip_swim_driver *driver)
{
    struct nk_endpoint addresses[SWIM_SEEDS_MAX];
    size_t count = 0;
    for (size_t i = 0; i < driver->context->config->cluster.seed_nodes.count; i++) {
        const struct seed *seed = &driver->seeds[i];
        for (size_t j = 0; j < seed->address_count && count < SWIM_SEEDS_MAX; j++) {
            addresses[count++] = seed->addresses[j];
        }
    }
    swim_set_seeds(driver->swim, addresses, count);
    driver->seeds_due_us = UINT64_MAX;
    driver->swim_due_us = 0;
}

/* Starts or polls the lookup of seed `i`. Returns true if the lookup has completed. */
static bool look_up_seed(struct gossip_swim_driver *driver, size_t i, uint64_t now_us)
{
    const char *name = driver->context->config->cluster.seed_nodes.items[i];
    const struct nk_udp *udp = driver->udp;
    struct seed *seed = &driver->seeds[i];
    bool had_address = seed->address_count > 0;
    udp->ops->start_lookup(udp->ctx, name);
    if (!udp->ops->collect_lookup(udp->ctx, name, seed->addresses, SEED_ADDRESSES_MAX,
                                  &seed->address_count)) {
        return false;
    }
    if (had_address || seed->address_count > 0) {
        driver->seeds_due_us = nk_min_u64(driver->seeds_due_us, now_us + SEED_BATCH_US);
    }
    bool found = seed->address_count > 0 && count_alive(driver) > 1;
    seed->lookup_due_us = now_us + (found ? LOOKUP_INTERVAL_US : LOOKUP_INITIAL_INTERVAL_US);
    return true;
}

/* Looks up the seeds independently of each other, so that a slow name delays no other seed. */
static void resolve_seeds(struct gossip_swim_driver *driver, uint64_t now_us)
{
    bool is_waiting = false;
    uint64_t next_us = UINT64_MAX;
    for (size_t i = 0; i < driver->context->config->cluster.seed_nodes.count; i++) {
        if (now_us >= driver->seeds[i].lookup_due_us && !look_up_seed(driver, i, now_us)) {
            is_waiting = true;
        }
        next_us = nk_min_u64(next_us, driver->seeds[i].lookup_due_us);
    }
    if (driver->seeds_due_us != UINT64_MAX && (!is_waiting || now_us >= driver->seeds_due_us)) {
        set_seeds(driver);
    }
    driver->lookup_due_us = is_waiting ? now_us + NK_LOOKUP_POLL_US : next_us;
}

struct gossip_seed gossip_swim_driver_seed(const struct gossip_swim_driver *driver, size_t i)
{
    const struct seed *seed = &driver->seeds[i];
    struct gossip_seed response = {.address = driver->context->config->cluster.seed_nodes.items[i]};
    for (size_t j = 0; j < seed->address_count; j++) {
        const char *node_id = swim_seed_node(driver->swim, &seed->addresses[j]);

        /* Many NAT devices do not forward a node's packets to its own public address. */
        if (node_id == NULL && gossip_resolver_is_own(driver->resolver, &seed->addresses[j],
                                                      nk_mono_us(&driver->context->env->clock))) {
            node_id = driver->context->config->node_id;
        }
        response.ambiguous |=
            node_id != NULL && response.node_id != NULL && strcmp(node_id, response.node_id) != 0;
        response.node_id = node_id != NULL ? node_id : response.node_id;
    }
    return response;
}

static bool has_unreachable_remote_seed(const struct gossip_swim_driver *driver)
{
    for (size_t i = 0; i < driver->context->config->cluster.seed_nodes.count; i++) {
        const struct seed *seed = &driver->seeds[i];
        bool remote = seed->address_count > 0;
        for (size_t j = 0; j < seed->address_count; j++) {
            remote &= !nk_endpoint_is_loopback(&seed->addresses[j]);
        }
        if (remote && gossip_swim_driver_seed(driver, i).node_id == NULL) {
            return true;
        }
    }
    return false;
}

static void check_loopback_only(struct gossip_swim_driver *driver, uint64_t now_us)
{
    bool loopback_only = driver->context->loopback_only &&
                         now_us >= driver->opened_us + LOOPBACK_GRACE_US &&
                         count_alive(driver) <= 1 && has_unreachable_remote_seed(driver);
    if (loopback_only && !driver->loopback_only) {
        nk_service_log_loopback_only(driver->context, target);
    }
    driver->loopback_only = loopback_only;
}

bool gossip_swim_driver_loopback_only(const struct gossip_swim_driver *driver)
{
    return driver->loopback_only;
}

struct nk_endpoint gossip_swim_driver_own_ip(const struct gossip_swim_driver *driver)
{
    return swim_own_ip(driver->swim);
}

/* Returns whether seed `i` refers to this process. This process must have received the request that
 * was sent to the seed, and the seed must resolve to this machine rather than to a load balancer in
 * front of it. */
static bool is_own_seed(const struct gossip_swim_driver *driver, size_t i)
{
    const struct seed *seed = &driver->seeds[i];
    struct nk_endpoint own_ip = swim_own_ip(driver->swim);
    bool is_local = false;
    for (size_t j = 0; j < seed->address_count; j++) {
        is_local |= nk_endpoint_same_host(&seed->addresses[j], &own_ip) ||
                    nk_endpoint_is_loopback(&seed->addresses[j]);
    }
    struct gossip_seed state = gossip_swim_driver_seed(driver, i);
    return is_local && nk_endpoint_has_ip(&own_ip) && !state.ambiguous && state.node_id != NULL &&
           strcmp(state.node_id, driver->context->config->node_id) == 0;
}

void gossip_swim_driver_seed_host(const struct gossip_swim_driver *driver,
                                  char out_host[NK_ADDRESS_BYTES_MAX + 1])
{
    const struct nk_config_list *names = &driver->context->config->cluster.seed_nodes;
    memset(out_host, 0, NK_ADDRESS_BYTES_MAX + 1);
    for (size_t i = 0; i < names->count && out_host[0] == '\0'; i++) {
        struct nk_config_address seed;
        struct nk_endpoint ip;
        if (is_own_seed(driver, i) && nk_config_address_parse(names->items[i], &seed) == NK_OK &&
            !seed.ipv6 && !nk_config_host_ip(seed.host, &ip) && nk_config_host_valid(seed.host) &&
            strcmp(seed.host, "localhost") != 0) {
            memcpy(out_host, seed.host, strlen(seed.host));
        }
    }
}

/* Warns once after startup if no peer has responded. New nodes do not warn, because their shardhost
 * already logs which seeds it is waiting for. */
static void warn_if_isolated(struct gossip_swim_driver *driver, uint64_t now_us)
{
    if (now_us < driver->isolation_warning_us) {
        return;
    }
    driver->isolation_warning_us = UINT64_MAX;
    char memory[512];
    struct nk_text unreachable;
    nk_text_init(&unreachable, memory, sizeof memory);
    for (size_t i = 0; i < driver->context->config->cluster.seed_nodes.count; i++) {
        struct gossip_seed seed = gossip_swim_driver_seed(driver, i);
        if (seed.node_id == NULL) {
            nk_text_printf(&unreachable, "%s%s", unreachable.size > 0 ? ", " : "", seed.address);
        }
    }
    if (unreachable.size > 0 && count_alive(driver) <= 1 && !driver->loopback_only) {
        nk_log_warn(&driver->context->env->log, target,
                    "no seed is reachable; start the other nodes, or check cluster.seed_nodes and "
                    "cluster.secret_file",
                    NK_LOG_TEXT("seeds", memory));
    }
}

/* ---- Clusters ---- */

/* SWIM identifies a cluster by the first half of its ID. */
static uint64_t swim_cluster_of(const uint8_t cluster_id[16])
{
    uint64_t cluster = 0;
    for (size_t i = 0; i < sizeof cluster; i++) {
        cluster = cluster << 8 | cluster_id[i];
    }
    return cluster;
}

bool gossip_swim_driver_accepts_cluster(const struct gossip_swim_driver *driver,
                                        const uint8_t cluster_id[16])
{
    return swim_accepts_cluster(driver->swim, swim_cluster_of(cluster_id));
}

bool gossip_swim_driver_seed_belongs_to(const struct gossip_swim_driver *driver, size_t i,
                                        const uint8_t cluster_id[16])
{
    const struct seed *seed = &driver->seeds[i];
    uint64_t cluster = swim_cluster_of(cluster_id);
    for (size_t j = 0; j < seed->address_count && cluster != 0; j++) {
        if (swim_seed_cluster(driver->swim, &seed->addresses[j]) == cluster) {
            return true;
        }
    }
    return false;
}

static bool is_unknown_cluster(const struct nk_cluster *known, uint64_t cluster)
{
    for (size_t i = 0; i < nk_cluster_member_count(known); i++) {
        if (swim_cluster_of(nk_cluster_member_at(known, i)->cluster_id) == cluster) {
            return false;
        }
    }
    return cluster != 0;
}

bool gossip_swim_driver_sees_unknown_cluster(const struct gossip_swim_driver *driver,
                                             const struct nk_cluster *known, uint64_t now_us)
{
    if (driver->cluster != 0) {
        return false;
    }
    for (size_t i = 0; i < swim_member_count(driver->swim); i++) {
        const struct swim_member *member = swim_member_at(driver->swim, i);
        if (member->state != SWIM_STATE_FAILED && is_unknown_cluster(known, member->cluster)) {
            return true;
        }
    }
    return now_us < driver->unresolved_until_us &&
           is_unknown_cluster(known, driver->unresolved_cluster);
}

bool gossip_swim_driver_is_expected_elsewhere(const struct gossip_swim_driver *driver,
                                              uint64_t now_us)
{
    return now_us < driver->expected_until_us &&
           nk_bus_is_foreign(driver->context->bus, driver->expecting_cluster);
}

void gossip_swim_driver_set_cluster(struct gossip_swim_driver *driver, const uint8_t cluster_id[16])
{
    uint64_t cluster = swim_cluster_of(cluster_id);
    if (cluster != driver->cluster) {
        driver->cluster = cluster;
        driver->swim_due_us = 0;
        swim_set_cluster(driver->swim, cluster);
    }
}

void gossip_swim_driver_set_store(struct gossip_swim_driver *driver, uint64_t store)
{
    swim_set_store(driver->swim, store);
}

void gossip_swim_driver_ban_store(struct gossip_swim_driver *driver, uint64_t store)
{
    driver->swim_due_us = 0;
    swim_ban_store(driver->swim, store);
}

/* ---- Node ID conflicts ---- */

static void describe_conflict(const struct swim_member *holder, struct nk_text *out)
{
    nk_text_printf(out, "node_id is already in use by a live node (%s at ", holder->node_id);
    nk_endpoint_add(out, &holder->address);
    nk_text_add(out, ")");
}

enum nk_err gossip_swim_driver_fault(const struct gossip_swim_driver *driver,
                                     struct nk_text *reason)
{
    const struct swim_member *holder = swim_conflict(driver->swim);
    if (holder == NULL || driver->was_member) {
        return NK_OK;
    }
    describe_conflict(holder, reason);
    if (driver->is_new) {
        nk_text_add(reason,
                    "; start this node with a different node_id and an empty data directory");
        nk_node_id_conflict_record(driver->context);
    } else {
        nk_text_add(reason,
                    "; run only one of the two nodes, and do not empty this data directory while "
                    "a shard has no leader");
    }
    return NK_CONFLICT;
}

/* Logs an error if another process has taken over the node ID of this cluster member. This process
 * keeps running, because its node may have data and the operator may decide to stop the other node
 * instead. */
static void log_conflict(struct gossip_swim_driver *driver)
{
    const struct swim_member *holder = swim_conflict(driver->swim);
    driver->was_member |= driver->cluster != 0 && swim_holds_node_id(driver->swim);
    if (holder != NULL && driver->was_member && !driver->conflict_logged) {
        char memory[256];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        describe_conflict(holder, &reason);
        nk_log_error(&driver->context->env->log, target,
                     "another node has taken over this node_id; stop one of the two nodes",
                     NK_LOG_TEXT("reason", memory));
    }
    driver->conflict_logged = holder != NULL;
}

/* ---- Tick ---- */

static void update_metrics(const struct gossip_swim_driver *driver, uint64_t rtt_count)
{
    const struct swim_counts *counts = swim_counts(driver->swim);
    struct gossip_metrics *metrics = driver->metrics;
    nk_gauge_set(&metrics->swim_cluster_size, (int64_t)count_alive(driver));
    nk_counter_add(&metrics->swim_probes, counts->probes - nk_counter_get(&metrics->swim_probes));
    nk_counter_add(&metrics->swim_malformed,
                   counts->malformed - nk_counter_get(&metrics->swim_malformed));
    if (counts->rtt_count != rtt_count) {
        nk_histogram_observe(&metrics->swim_rtt, counts->rtt_us_last);
    }
}

uint64_t gossip_swim_driver_tick(struct gossip_swim_driver *driver, uint64_t now_us,
                                 void (*changed)(void *ctx, const struct swim_member *member),
                                 void *ctx)
{
    uint64_t rtt_count = swim_counts(driver->swim)->rtt_count;
    driver->changed = changed;
    driver->ctx = ctx;
    receive_datagrams(driver, now_us);
    contact_resolved_senders(driver, now_us);
    if (now_us >= driver->lookup_due_us) {
        resolve_seeds(driver, now_us);
    }
    if (now_us >= driver->swim_due_us) {
        struct swim_output output;
        swim_tick(driver->swim, now_us, &output);
        apply_swim_output(driver, &output);
    }
    log_conflict(driver);
    check_loopback_only(driver, now_us);
    warn_if_isolated(driver, now_us);
    update_metrics(driver, rtt_count);
    return nk_min_u64(driver->swim_due_us, driver->lookup_due_us);
}

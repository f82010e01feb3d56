#include "membership.h"

#include "common/base/alloc.h"
#include "common/service/bus.h"
#include "common/service/refusal.h"
#include "proto/locate.h"

#define DATAGRAMS_PER_TICK   64 /* then frames have their turn */

/* Names are looked up one after the other, often until each has an address and another node
 * answers, then for changes. */
#define LOOKUP_FIRST_US      NK_US_PER_SEC
#define LOOKUP_LATER_US      (30 * NK_US_PER_SEC)
#define LOOKUP_POLL_US       (5 * NK_US_PER_MS)  /* for its end */
#define ALONE_US             (5 * NK_US_PER_SEC) /* then a node of a cluster warns */
#define PLACES_MAX           ((size_t)16)        /* addresses of one name */

/* A seed with an external address of this machine is reachable from loopback, so the seeds get this
 * long to respond before a loopback listener is reported. */
#define LOOPBACK_GRACE_US    (2 * NK_US_PER_SEC)

/* How long a sender whose name is being resolved counts as evidence of its cluster. */
#define UNRESOLVED_SENDER_US (5 * NK_US_PER_SEC)

static const char target[] = "gossip";

struct seed {
    struct nk_endpoint places[PLACES_MAX]; /* where its name leads */
    size_t place_count;
};

struct gossip_membership {
    const struct nk_service_context *context;
    const struct nk_udp *udp;
    struct gossip_metrics *metrics;
    struct gossip_resolver *resolver;
    struct swim *swim;
    uint64_t swim_due_us;
    uint64_t lookup_due_us; /* UINT64_MAX: there are no seeds */
    bool looking_up;
    struct seed *seeds; /* as configured */
    size_t seed_next;   /* the name that is looked up now, or next */
    bool is_new;
    bool was_member; /* it has had its name in a cluster */
    bool namesake_told;
    uint64_t alone_due_us; /* when it warns that it has found no other node; UINT64_MAX: never */
    uint64_t cluster;      /* the first half of its id, which tells it from others */
    /* When known peers are probed next, and the number of the last probe. */
    uint64_t known_due_us;
    uint32_t known_probe;

    /* The cluster of the last sender whose name was being resolved, and when that expires. */
    uint64_t unresolved_cluster;
    uint64_t unresolved_until_us;

    uint64_t opened_us;
    bool loopback_only;
    void (*changed)(void *ctx, const struct swim_member *member);
    void *ctx;
};

/* A process whose seeds answer late takes its name unchecked, and the greater incarnation keeps it.
 * The process that started later must lose then, because it may be a clone or have a mistyped node
 * ID. It therefore begins below all incarnations that come from the clock, and below those of
 * processes that started earlier. It raises its incarnation if the holder does not respond. */
static uint64_t initial_incarnation(uint64_t incarnation)
{
    return ((UINT64_MAX - incarnation) >> 8) + 1;
}

void gossip_membership_open(const struct nk_service_context *context, bool is_new,
                            struct gossip_resolver *resolver, struct gossip_metrics *metrics,
                            struct gossip_membership **out_membership)
{
    struct gossip_membership *membership = nk_alloc_zero(1, sizeof *membership);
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
    membership->resolver = resolver;
    membership->opened_us = nk_mono_us(&context->env->clock);
    membership->context = context;
    membership->is_new = is_new;
    membership->seeds =
        nk_alloc_zero(context->config->cluster.seed_nodes.count + 1, sizeof *membership->seeds);
    membership->udp = &context->env->udp;
    membership->metrics = metrics;
    membership->lookup_due_us = has_seeds && membership->udp->ops != NULL ? 0 : UINT64_MAX;
    membership->alone_due_us =
        has_seeds && !is_new ? nk_mono_us(&context->env->clock) + ALONE_US : UINT64_MAX;
    swim_open(&options, &membership->swim);
    *out_membership = membership;
}

void gossip_membership_close(struct gossip_membership **membership)
{
    if (membership != NULL && *membership != NULL) {
        swim_close(&(*membership)->swim);
        nk_free((*membership)->seeds);
        nk_free(*membership);
        *membership = NULL;
    }
}

/* ---- What a step of SWIM asks for ---- */

static void log_member(const struct gossip_membership *membership, const struct swim_member *member)
{
    static const char *const texts[] = {
        [SWIM_STATE_ALIVE] = "the gossip process of another node is alive",
        [SWIM_STATE_SUSPECT] = "the gossip process of another node does not answer",
        [SWIM_STATE_FAILED] = "the gossip process of another node has failed",
        [SWIM_STATE_FORGOTTEN] = "the gossip process of another node is forgotten",
    };
    char memory[NK_ENDPOINT_TEXT_BYTES];
    struct nk_text address;
    nk_text_init(&address, memory, sizeof memory);
    nk_endpoint_add(&address, &member->address);
    bool calm = member->state == SWIM_STATE_ALIVE || member->state == SWIM_STATE_FORGOTTEN;
    NK_LOG_AT(&membership->context->env->log, calm ? NK_LOG_INFO : NK_LOG_WARN, target,
              texts[member->state], NK_LOG_TEXT("node_id", member->node_id),
              NK_LOG_TEXT("address", memory), NK_LOG_NUMBER("incarnation", member->incarnation));
}

static void carry_out(struct gossip_membership *membership, const struct swim_output *output)
{
    membership->swim_due_us = output->next_tick_us;
    for (size_t i = 0; i < output->packet_count; i++) {
        const struct swim_packet *packet = &output->packets[i];
        if (membership->udp->ops != NULL) {
            membership->udp->ops->send(membership->udp->ctx, &packet->to,
                                       nk_bytes_of(packet->bytes, packet->size));
        }
    }
    for (size_t i = 0; i < output->event_count; i++) {
        const struct swim_member *member = &output->events[i];
        if (strcmp(member->node_id, membership->context->config->node_id) != 0) {
            log_member(membership, member);
            membership->changed(membership->ctx, member);
        }
    }
}

/* A process that runs apart from gossip looks for it.  False: the datagram is something else. */
static bool answer_question(const struct gossip_membership *membership,
                            const struct nk_endpoint *from, struct nk_bytes datagram)
{
    const struct nk_net *net = &membership->context->env->net;
    struct nk_bus *bus = membership->context->bus;
    struct nk_locate_filter filter;
    uint8_t answer[NK_LOCATE_BYTES];
    if (!nk_locate_read_filter(datagram, &filter) ||
        !nk_locate_answer(datagram, from, net->ops->bus_port(net->ctx), answer)) {
        return false;
    }
    bool foreign = nk_bus_is_foreign(bus, filter.cluster_id);
    if (foreign || (filter.members_only && !nk_bus_has_cluster(bus))) {
        /* The datagram does not name its sender, so the address stands in for the node ID. */
        struct nk_frame_identity claimed = {.cluster_id = {0}};
        struct nk_text address;
        nk_text_init(&address, claimed.sender.node_id, sizeof claimed.sender.node_id);
        nk_endpoint_add(&address, from);
        memcpy(claimed.cluster_id, filter.cluster_id, sizeof claimed.cluster_id);
        nk_bus_reject(bus, foreign ? NK_BUS_WRONG_CLUSTER : NK_BUS_NOT_JOINED, &claimed);
    } else {
        membership->udp->ops->send(membership->udp->ctx, from, nk_bytes_of(answer, sizeof answer));
    }
    return true;
}

/* Reports the SWIM packet from another cluster that was just dropped. */
static void report_foreign_packet(const struct gossip_membership *membership)
{
    const struct swim_member *foreign = swim_foreign(membership->swim);
    uint8_t cluster_id[NK_CLUSTER_ID_BYTES] = {0};
    for (size_t i = 0; i < sizeof foreign->cluster; i++) {
        cluster_id[i] = (uint8_t)(foreign->cluster >> (56 - 8 * i));
    }
    nk_bus_reject_process(membership->context->bus, cluster_id,
                          nk_process_name_of("gossip", foreign->node_id, 0));
}

/* Passes a packet to SWIM, which records the sender under its advertised address if it has one. */
static void receive_swim_packet(struct gossip_membership *membership,
                                const struct nk_endpoint *from, struct nk_bytes packet,
                                uint64_t now_us, struct swim_output *out_output)
{
    struct swim_member sender;
    struct nk_endpoint address = *from;
    bool resolving = swim_read_sender(packet, &sender) &&
                     swim_accepts_cluster(membership->swim, sender.cluster) &&
                     gossip_resolver_sender(membership->resolver, &sender.address, from, now_us,
                                            &address) == GOSSIP_RESOLVING;
    if (resolving && sender.cluster != 0) {
        membership->unresolved_cluster = sender.cluster;
        membership->unresolved_until_us = now_us + UNRESOLVED_SENDER_US;
    }
    swim_receive_advertised(membership->swim, from, resolving ? NULL : &address, packet, now_us,
                            out_output);
}

/* Contacts the senders whose names have just been resolved, so that they become members at once. */
static void contact_resolved_senders(struct gossip_membership *membership, uint64_t now_us)
{
    struct nk_endpoint source;
    while (gossip_resolver_next_waiting(membership->resolver, &source)) {
        struct swim_output output;
        swim_contact(membership->swim, &source, now_us, &output);
        carry_out(membership, &output);
    }
}

static void receive_all(struct gossip_membership *membership, uint64_t now_us)
{
    uint8_t datagram[SWIM_PACKET_BYTES_MAX + 1]; /* a longer one is cut, and refused for that */
    struct nk_endpoint from;
    size_t size;
    for (size_t i = 0; membership->udp->ops != NULL && i < DATAGRAMS_PER_TICK; i++) {
        if (!membership->udp->ops->receive(membership->udp->ctx, &from, datagram, sizeof datagram,
                                           &size)) {
            return;
        }
        if (answer_question(membership, &from, nk_bytes_of(datagram, size)) ||
            gossip_resolver_receive(membership->resolver, &from, nk_bytes_of(datagram, size))) {
            continue;
        }
        struct swim_output output;
        struct nk_endpoint unused;
        uint64_t foreign_count = swim_counts(membership->swim)->foreign;
        if (membership->known_probe != 0 &&
            nk_locate_read(nk_bytes_of(datagram, size), &from, membership->known_probe, &unused,
                           &unused)) {
            swim_contact(membership->swim, &from, now_us, &output);
        } else {
            receive_swim_packet(membership, &from, nk_bytes_of(datagram, size), now_us, &output);
        }
        carry_out(membership, &output);
        if (swim_counts(membership->swim)->foreign != foreign_count) {
            report_foreign_packet(membership);
        }
    }
}

/* ---- Known peers ---- */

static bool is_swim_member(const struct gossip_membership *membership, const char *node_id)
{
    for (size_t i = 0; i < swim_member_count(membership->swim); i++) {
        if (strcmp(swim_member_at(membership->swim, i)->node_id, node_id) == 0) {
            return true;
        }
    }
    return false;
}

/* A SWIM packet would introduce this cluster to whichever process has the address now, and a new
 * node that is meant for another cluster would then join this one. The probe reveals no members,
 * and only a process of this cluster responds to it. */
void gossip_membership_probe_known(struct gossip_membership *membership,
                                   const struct nk_cluster *known, uint64_t now_us)
{
    const struct nk_bus *bus = membership->context->bus;
    if (now_us < membership->known_due_us || membership->udp->ops == NULL ||
        !nk_bus_has_cluster(bus)) {
        return;
    }
    membership->known_due_us = now_us + SWIM_PERIOD_US;
    struct nk_locate_filter filter = {.members_only = true};
    memcpy(filter.cluster_id, nk_bus_cluster_id(bus), sizeof filter.cluster_id);
    uint8_t question[NK_LOCATE_BYTES];
    nk_locate_ask(++membership->known_probe, &filter, question);
    for (size_t i = 0; i < nk_cluster_member_count(known); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(known, i);
        if (member->gossip_address.port != 0 && !is_swim_member(membership, member->node_id)) {
            membership->udp->ops->send(membership->udp->ctx, &member->gossip_address,
                                       nk_bytes_of(question, sizeof question));
        }
    }
}

/* ---- Seeds ---- */

/* This process included. */
static size_t count_alive(const struct gossip_membership *membership)
{
    size_t alive = 0;
    for (size_t i = 0; i < swim_member_count(membership->swim); i++) {
        alive += swim_member_at(membership->swim, i)->state == SWIM_STATE_ALIVE;
    }
    return alive;
}

/* The places of all names; false: one has none. */
static bool set_seeds(struct gossip_membership *membership)
{
    struct nk_endpoint places[SWIM_SEEDS_MAX];
    size_t count = 0;
    bool all = true;
    for (size_t i = 0; i < membership->context->config->cluster.seed_nodes.count; i++) {
        const struct seed *seed = &membership->seeds[i];
        all &= seed->place_count > 0;
        for (size_t j = 0; j < seed->place_count && count < SWIM_SEEDS_MAX; j++) {
            places[count++] = seed->places[j];
        }
    }
    swim_set_seeds(membership->swim, places, count);
    membership->swim_due_us = 0;
    return all;
}

static void look_up_seeds(struct gossip_membership *membership, uint64_t now_us)
{
    const struct nk_config_list *names = &membership->context->config->cluster.seed_nodes;
    const struct nk_udp *udp = membership->udp;
    struct seed *seed = &membership->seeds[membership->seed_next];
    if (membership->looking_up &&
        udp->ops->found(udp->ctx, seed->places, PLACES_MAX, &seed->place_count)) {
        membership->looking_up = false;
        membership->seed_next++;
        membership->lookup_due_us = now_us;
        if (membership->seed_next == names->count) {
            membership->seed_next = 0;
            bool found = set_seeds(membership) && count_alive(membership) > 1;
            membership->lookup_due_us += found ? LOOKUP_LATER_US : LOOKUP_FIRST_US;
        }
    }
    if (!membership->looking_up && now_us >= membership->lookup_due_us) {
        const char *const *name = &names->items[membership->seed_next];
        membership->looking_up = udp->ops->look_up(udp->ctx, name, 1) == NK_OK;

        /* The lookup fails to start while the resolver is using it, and is then retried. */
        membership->lookup_due_us = now_us + LOOKUP_POLL_US;
    }
    if (membership->looking_up) {
        membership->lookup_due_us = now_us + LOOKUP_POLL_US;
    }
}

struct gossip_seed gossip_membership_seed(const struct gossip_membership *membership, size_t i)
{
    const struct seed *seed = &membership->seeds[i];
    struct gossip_seed answer = {.address =
                                     membership->context->config->cluster.seed_nodes.items[i]};
    for (size_t j = 0; j < seed->place_count; j++) {
        const char *node_id = swim_seed_node(membership->swim, &seed->places[j]);

        /* Many NAT devices do not forward a node's packets to its own public address. */
        if (node_id == NULL &&
            gossip_resolver_is_own(membership->resolver, &seed->places[j],
                                   nk_mono_us(&membership->context->env->clock))) {
            node_id = membership->context->config->node_id;
        }
        answer.several |=
            node_id != NULL && answer.node_id != NULL && strcmp(node_id, answer.node_id) != 0;
        answer.node_id = node_id != NULL ? node_id : answer.node_id;
    }
    return answer;
}

static bool has_silent_remote_seed(const struct gossip_membership *membership)
{
    for (size_t i = 0; i < membership->context->config->cluster.seed_nodes.count; i++) {
        const struct seed *seed = &membership->seeds[i];
        bool remote = seed->place_count > 0;
        for (size_t j = 0; j < seed->place_count; j++) {
            remote &= !nk_endpoint_is_loopback(&seed->places[j]);
        }
        if (remote && gossip_membership_seed(membership, i).node_id == NULL) {
            return true;
        }
    }
    return false;
}

static void check_loopback_only(struct gossip_membership *membership, uint64_t now_us)
{
    bool loopback_only = membership->context->loopback_only &&
                         now_us >= membership->opened_us + LOOPBACK_GRACE_US &&
                         count_alive(membership) <= 1 && has_silent_remote_seed(membership);
    if (loopback_only && !membership->loopback_only) {
        nk_service_log_loopback_only(membership->context, target);
    }
    membership->loopback_only = loopback_only;
}

bool gossip_membership_loopback_only(const struct gossip_membership *membership)
{
    return membership->loopback_only;
}

struct nk_endpoint gossip_membership_own_ip(const struct gossip_membership *membership)
{
    return swim_own_ip(membership->swim);
}

/* Returns whether this process has responded at a seed, and the seed resolves to this machine
 * rather than to a load balancer in front of it. */
static bool is_own_seed(const struct gossip_membership *membership, size_t i)
{
    const struct seed *seed = &membership->seeds[i];
    struct nk_endpoint own_ip = swim_own_ip(membership->swim);
    bool is_local = false;
    for (size_t j = 0; j < seed->place_count; j++) {
        is_local |= nk_endpoint_same_host(&seed->places[j], &own_ip) ||
                    nk_endpoint_is_loopback(&seed->places[j]);
    }
    struct gossip_seed state = gossip_membership_seed(membership, i);
    return is_local && nk_endpoint_has_ip(&own_ip) && !state.several && state.node_id != NULL &&
           strcmp(state.node_id, membership->context->config->node_id) == 0;
}

void gossip_membership_seed_host(const struct gossip_membership *membership,
                                 char out_host[NK_ADDRESS_BYTES_MAX + 1])
{
    const struct nk_config_list *names = &membership->context->config->cluster.seed_nodes;
    memset(out_host, 0, NK_ADDRESS_BYTES_MAX + 1);
    for (size_t i = 0; i < names->count && out_host[0] == '\0'; i++) {
        struct nk_config_address seed;
        struct nk_endpoint ip;
        if (is_own_seed(membership, i) &&
            nk_config_address_parse(names->items[i], &seed) == NK_OK && !seed.ipv6 &&
            !nk_config_host_ip(seed.host, &ip) && nk_config_host_valid(seed.host) &&
            strcmp(seed.host, "localhost") != 0) {
            memcpy(out_host, seed.host, strlen(seed.host));
        }
    }
}

/* Once after a start.  A new node is not concerned: its shardhost says for whom it waits. */
static void tell_alone(struct gossip_membership *membership, uint64_t now_us)
{
    if (now_us < membership->alone_due_us) {
        return;
    }
    membership->alone_due_us = UINT64_MAX;
    char memory[512];
    struct nk_text silent;
    nk_text_init(&silent, memory, sizeof memory);
    for (size_t i = 0; i < membership->context->config->cluster.seed_nodes.count; i++) {
        struct gossip_seed seed = gossip_membership_seed(membership, i);
        if (seed.node_id == NULL) {
            nk_text_add(&silent, silent.size > 0 ? ", " : "");
            nk_text_add(&silent, seed.address);
        }
    }
    if (silent.size > 0 && count_alive(membership) <= 1 && !membership->loopback_only) {
        nk_log_warn(&membership->context->env->log, target,
                    "no other node answers: start them, or correct cluster.seed_nodes or "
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

bool gossip_membership_accepts_cluster(const struct gossip_membership *membership,
                                       const uint8_t cluster_id[16])
{
    return swim_accepts_cluster(membership->swim, swim_cluster_of(cluster_id));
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

bool gossip_membership_sees_unknown_cluster(const struct gossip_membership *membership,
                                            const struct nk_cluster *known, uint64_t now_us)
{
    if (membership->cluster != 0) {
        return false;
    }
    for (size_t i = 0; i < swim_member_count(membership->swim); i++) {
        const struct swim_member *member = swim_member_at(membership->swim, i);
        if (member->state != SWIM_STATE_FAILED && is_unknown_cluster(known, member->cluster)) {
            return true;
        }
    }
    return now_us < membership->unresolved_until_us &&
           is_unknown_cluster(known, membership->unresolved_cluster);
}

void gossip_membership_set_cluster(struct gossip_membership *membership,
                                   const uint8_t cluster_id[16])
{
    uint64_t cluster = swim_cluster_of(cluster_id);
    if (cluster != membership->cluster) {
        membership->cluster = cluster;
        membership->swim_due_us = 0;
        swim_set_cluster(membership->swim, cluster);
    }
}

/* ---- Two nodes with one node_id ---- */

static void explain_namesake(const struct swim_member *namesake, struct nk_text *out)
{
    nk_text_add(out, "another node of the cluster has this node_id and is alive (");
    nk_text_add(out, namesake->node_id);
    nk_text_add(out, " at ");
    nk_endpoint_add(out, &namesake->address);
    nk_text_add(out, ")");
}

enum nk_err gossip_membership_fault(const struct gossip_membership *membership,
                                    struct nk_text *reason)
{
    const struct swim_member *namesake = swim_namesake(membership->swim);
    if (namesake == NULL || membership->was_member) {
        return NK_OK;
    }
    explain_namesake(namesake, reason);
    if (membership->is_new) {
        nk_text_add(reason, ": start this one with another node_id and an empty data directory");
        nk_refusal_record(membership->context);
    } else {
        nk_text_add(reason, ": only one of the two may run; do not empty this data directory while "
                            "a shard has no leader");
    }
    return NK_CONFLICT;
}

/* A member that has lost its name goes on: it may have data, and the other node may be stopped. */
static void tell_namesake(struct gossip_membership *membership)
{
    const struct swim_member *namesake = swim_namesake(membership->swim);
    membership->was_member |= membership->cluster != 0 && swim_has_name(membership->swim);
    if (namesake != NULL && membership->was_member && !membership->namesake_told) {
        char memory[256];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        explain_namesake(namesake, &reason);
        nk_log_error(&membership->context->env->log, target,
                     "this node has lost its node_id: stop one of the two",
                     NK_LOG_TEXT("reason", memory));
    }
    membership->namesake_told = namesake != NULL;
}

/* ---- The tick ---- */

static void show_metrics(const struct gossip_membership *membership, uint64_t rtt_count)
{
    const struct swim_counts *counts = swim_counts(membership->swim);
    struct gossip_metrics *metrics = membership->metrics;
    nk_gauge_set(&metrics->swim_cluster_size, (int64_t)count_alive(membership));
    nk_counter_add(&metrics->swim_probes, counts->probes - nk_counter_get(&metrics->swim_probes));
    nk_counter_add(&metrics->swim_malformed,
                   counts->malformed - nk_counter_get(&metrics->swim_malformed));
    if (counts->rtt_count != rtt_count) {
        nk_histogram_observe(&metrics->swim_rtt, counts->rtt_us_last);
    }
}

uint64_t gossip_membership_tick(struct gossip_membership *membership, uint64_t now_us,
                                void (*changed)(void *ctx, const struct swim_member *member),
                                void *ctx)
{
    uint64_t rtt_count = swim_counts(membership->swim)->rtt_count;
    membership->changed = changed;
    membership->ctx = ctx;
    receive_all(membership, now_us);
    contact_resolved_senders(membership, now_us);
    if (membership->lookup_due_us != UINT64_MAX) {
        look_up_seeds(membership, now_us);
    }
    if (now_us >= membership->swim_due_us) {
        struct swim_output output;
        swim_tick(membership->swim, now_us, &output);
        carry_out(membership, &output);
    }
    tell_namesake(membership);
    check_loopback_only(membership, now_us);
    tell_alone(membership, now_us);
    show_metrics(membership, rtt_count);
    return nk_min_u64(membership->swim_due_us, membership->lookup_due_us);
}

/* The client sends Register until gossip confirms the registration, and then sends heartbeats.
 * Every response identifies its publisher, which is an incarnation of the gossip process. A new
 * publisher has no record of this process, so the client registers again.
 *
 * Deltas arrive on the subscribe link and snapshots on the request link, in no particular order.
 * Deltas published before the subscription is established are lost. To detect this, each heartbeat
 * response carries the latest sequence number, and the first heartbeats are sent in quick
 * succession.
 *
 * Shard reports are also numbered. Each heartbeat carries the number of the last report, and the
 * response indicates whether a report was lost. If so, all shards are reported again. */
#include "common/view/gossip_client.h"

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "common/base/list.h"
#include "common/base/map.h"
#include "common/bus/bus.h"
#include "common/registry/cluster_registry.h"
#include "common/view/gossip_search.h"
#include "common/service/copy_string.h"
#include "common/service/version.h"

/* The retry interval for registrations and state requests that get no response. */
#define RETRY_US           (100 * NK_US_PER_MS)

/* The first retry interval for a registration that could not be sent. It is short, because the
 * first attempt of every process fails while the link is still connecting. */
#define CONNECT_RETRY_US   (2 * NK_US_PER_MS)

/* The retry interval after gossip rejects a registration, for example because it is busy. */
#define REJECTED_RETRY_US  NK_US_PER_SEC

/* How long to wait for a gossip process before searching for another. */
#define GOSSIP_TIMEOUT_US  NK_US_PER_SEC

/* How long a search may fail before the first warning, and the interval between warnings. */
#define WARNING_DELAY_US   (5 * NK_US_PER_SEC)
#define WARNING_REPEAT_US  (60 * NK_US_PER_SEC)

/* The first heartbeat interval. It doubles up to one third of the lease. */
#define FIRST_HEARTBEAT_US (25 * NK_US_PER_MS)
#define LEASE_MS_MIN       ((uint32_t)100)
#define LEASE_MS_MAX       ((uint32_t)600000)
#define SHARDS_PER_REPORT  ((size_t)256)

/* The memory limit for decoding a received message. */
#define UPDATE_MEMORY_MAX  ((size_t)(64 * NK_MIB))

struct shard_report {
    struct nk_cluster_shard shard;

    /* Linked into nk_gossip_client.unsent until the report has been sent. */
    struct nk_list unsent;
};

struct nk_gossip_client {
    const struct nk_service_context *context;
    struct nk_cluster_member self;
    struct nk_cluster *cluster;
    uint64_t generation;
    struct nk_counter dropped;
    enum nk_err fault;

    /* The highest cluster version that this process has seen since it joined its cluster. */
    uint32_t cluster_version;

    /* The bus address of the gossip process that shares this data_dir. */
    char local_address[NK_ADDRESS_BYTES_MAX + 1];

    /* The remote gossip process in use. The port is 0 when the local one is used. */
    struct nk_endpoint gossip;

    /* This process's address as seen by the remote gossip process. */
    struct nk_endpoint observed_address;
    struct nk_gossip_search search;
    bool searching;
    bool loopback_logged;

    /* When to warn that the search is failing, or 0 if no search has begun since the last
     * successful registration. */
    uint64_t search_warning_us;

    /* Each link is 0 while it is closed. */
    nk_peer request_link;
    nk_peer subscribe_link;
    char publish_address[NK_ADDRESS_BYTES_MAX + 1];

    /* Whether gossip has acknowledged the current revision of `self`. */
    bool confirmed;

    /* The gossip incarnation that accepted the registration, or 0 if there is no lease. */
    uint64_t publisher;

    /* The lease duration granted by gossip. */
    uint64_t lease_us;

    /* When the lease was last renewed. */
    uint64_t renewed_us;

    /* When registration with the current gossip process began. Valid while `publisher` is 0. */
    uint64_t attempt_started_us;

    /* When the next Register or Heartbeat is due. */
    uint64_t send_due_us;

    /* The number of consecutive registrations that could not be sent. */
    uint32_t send_failures;

    /* The current heartbeat interval. */
    uint64_t heartbeat_us;

    /* When registration was first rejected because of a duplicate process, or 0. */
    uint64_t conflict_us;

    /* When registration was last rejected for that reason. */
    uint64_t last_conflict_us;

    /* Whether any gossip process has accepted this incarnation. */
    bool accepted_once;

    /* Whether to request a snapshot, and the earliest time to do so. */
    bool state_due;
    uint64_t state_due_us;

    /* The highest sequence number that `publisher` is known to have published. */
    uint64_t sequence_seen;

    /* Maps a shard number to its struct shard_report. */
    struct nk_map reports;

    /* The unsent reports, oldest first. */
    struct nk_list unsent;

    /* Forces a report even if `unsent` is empty. */
    bool report_due;

    /* Whether the next report starts a full resend. */
    bool report_all;

    /* The number of reports sent. */
    uint64_t report_count;

    /* The earliest time to retry after a failed send. */
    uint64_t report_due_us;

    /* Scratch space for the message being received and the frame being sent. */
    struct nk_arena arena;
    struct nk_buf frame;
};

static uint64_t now_us(const struct nk_gossip_client *client)
{
    return nk_mono_us(&client->context->env->clock);
}

static void close_link(struct nk_gossip_client *client, nk_peer *link)
{
    const struct nk_net *net = &client->context->env->net;
    net->ops->close(net->ctx, *link);
    *link = 0;
}

static bool is_shardhost(const struct nk_gossip_client *client)
{
    return strcmp(client->self.role, "shardhost") == 0;
}

/* Passes the process's identity and the cluster version to the bus. A shardhost reads its cluster
 * ID from its store, while other roles learn the ID from the cluster state. */
static void set_bus_identity(struct nk_gossip_client *client)
{
    struct nk_bus *bus = client->context->bus;
    if (is_shardhost(client)) {
        nk_bus_set_store(bus, client->self.store, client->self.cluster_id);
    }
    uint32_t version =
        (uint32_t)nk_max_u64(client->self.cluster_version, nk_cluster_version(client->cluster));
    nk_bus_set_cluster_version(bus, version);
    if (nk_bus_has_cluster(bus) && version > client->cluster_version) {
        client->cluster_version = version;
    }
}

/* ---- Open and close ---- */

void nk_gossip_client_open(const struct nk_service_context *context,
                           const struct nk_cluster_member *self,
                           struct nk_gossip_client **out_client)
{
    struct nk_gossip_client *client = nk_alloc_zero(1, sizeof *client);
    client->context = context;
    client->self = *self;
    nk_cluster_member_configure(&client->self, context->config);
    client->self.supervised = context->config->server.supervised;
    client->self.version = nk_version_current();
    client->fault = NK_OK;
    nk_cluster_new(&client->cluster);
    set_bus_identity(client);
    struct nk_text address;
    nk_text_init(&address, client->local_address, sizeof client->local_address);
    nk_service_bus_address("gossip", &address);
    client->attempt_started_us = now_us(client);
    nk_map_init(&client->reports);
    nk_list_init(&client->unsent);
    nk_arena_init(&client->arena, 64 * NK_KIB, UPDATE_MEMORY_MAX);
    nk_buf_init(&client->frame);
    nk_registry_dropped_frames(context->metrics, "invalid_gossip", &client->dropped);
    *out_client = client;
}

void nk_gossip_client_close(struct nk_gossip_client **client)
{
    if (client == NULL || *client == NULL) {
        return;
    }
    struct nk_gossip_client *m = *client;
    close_link(m, &m->request_link);
    close_link(m, &m->subscribe_link);
    nk_cluster_free(&m->cluster);
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&m->reports, &position); entry != NULL;
         entry = nk_map_next(&m->reports, &position)) {
        nk_free(entry->value);
    }
    nk_map_deinit(&m->reports);
    nk_arena_deinit(&m->arena);
    nk_buf_deinit(&m->frame);
    nk_free(m);
    *client = NULL;
}

/* ---- Receiving ---- */

/* Requests a snapshot if a published delta has not arrived, because it may have been lost. */
static void request_state_if_behind(struct nk_gossip_client *client)
{
    if (nk_cluster_publisher(client->cluster) == client->publisher &&
        nk_cluster_sequence(client->cluster) < client->sequence_seen) {
        client->state_due = true;
    }
}

/* Drops the lease and schedules a new registration. */
static void begin_registration(struct nk_gossip_client *client)
{
    if (client->publisher != 0) {
        client->attempt_started_us = now_us(client);
    }
    client->publisher = 0;
    client->confirmed = false;
    client->send_due_us = 0;
}

static void subscribe_to(struct nk_gossip_client *client, const char *address)
{
    const struct nk_net *net = &client->context->env->net;

    /* A remote gossip process publishes only on a Unix socket, which is not reachable from here. */
    if (client->gossip.port != 0) {
        close_link(client, &client->subscribe_link);
        return;
    }
    if (client->subscribe_link != 0 && strcmp(address, client->publish_address) == 0) {
        return;
    }
    close_link(client, &client->subscribe_link);
    if (strlen(address) > NK_ADDRESS_BYTES_MAX ||
        net->ops->open(net->ctx, address, NK_LINK_SUBSCRIBE, &client->subscribe_link) != NK_OK) {
        /* Without a subscription, the client falls back to requesting snapshots, which is slower
         * but correct. */
        client->subscribe_link = 0;
        nk_counter_add(&client->dropped, 1);
        return;
    }
    nk_copy_string(client->publish_address, sizeof client->publish_address, address);
}

static void queue_all_reports(struct nk_gossip_client *client)
{
    size_t position = 0;
    for (struct nk_map_entry *entry = nk_map_next(&client->reports, &position); entry != NULL;
         entry = nk_map_next(&client->reports, &position)) {
        struct shard_report *report = entry->value;
        if (!nk_list_linked(&report->unsent)) {
            nk_list_append(&client->unsent, &report->unsent);
        }
    }
    client->report_due = is_shardhost(client);
    client->report_all = true;
}

const struct nk_cluster_member *nk_gossip_client_self(const struct nk_gossip_client *client)
{
    return &client->self;
}

void nk_gossip_client_set_self(struct nk_gossip_client *client,
                               const struct nk_cluster_member *self)
{
    uint32_t revision = client->self.revision + 1;
    client->self = *self;
    client->self.revision = revision;
    client->self.version = nk_version_current();
    client->self.supervised = client->context->config->server.supervised;
    set_bus_identity(client);
    client->confirmed = false;
    client->send_due_us = 0;
}

static void handle_acceptance(struct nk_gossip_client *client,
                              const Norikv__Internal__V1__Registered *response)
{
    uint32_t lease_ms = response->lease_ms;
    if (response->publisher == 0 || lease_ms < LEASE_MS_MIN || lease_ms > LEASE_MS_MAX) {
        nk_counter_add(&client->dropped, 1);
        return;
    }
    client->lease_us = lease_ms * NK_US_PER_MS;
    client->renewed_us = now_us(client);
    client->conflict_us = 0;
    client->search_warning_us = 0;
    client->accepted_once = true;
    client->confirmed = response->revision == client->self.revision;
    subscribe_to(client, response->publish_address);
    if (client->publisher != response->publisher) {
        client->publisher = response->publisher;
        client->sequence_seen = 0;
        client->heartbeat_us = FIRST_HEARTBEAT_US;
        client->send_due_us = client->renewed_us + client->heartbeat_us;
        queue_all_reports(client);
        client->state_due = true;
    } else if (response->report_missing) {
        queue_all_reports(client);
    }
    client->sequence_seen = nk_max_u64(client->sequence_seen, response->sequence);
    request_state_if_behind(client);
}

/* Handles a registration that was rejected because another process has the same node ID and role.
 * During the first registration, the other process may be a previous incarnation whose lease has
 * not expired yet, so the client waits. If this process has registered successfully before, the
 * other process must be newer, and the conflict is fatal. */
static void handle_conflict(struct nk_gossip_client *client,
                            const Norikv__Internal__V1__Registered *response)
{
    uint64_t now = now_us(client);
    uint64_t wait_us = 2 * nk_min_u64(response->lease_ms, LEASE_MS_MAX) * NK_US_PER_MS;
    /* Restart the wait after a gap in responses, because leases do not expire while gossip is
     * paused. */
    if (client->conflict_us == 0 || now - client->last_conflict_us >= wait_us / 2) {
        client->conflict_us = now;
    }
    client->last_conflict_us = now;
    if (client->accepted_once || now - client->conflict_us >= wait_us) {
        client->fault = NK_CONFLICT;
    }

    /* The gossip process responded, so do not search for another. */
    client->attempt_started_us = now;
}

static void receive_registered(struct nk_gossip_client *client,
                               const Norikv__Internal__V1__Registered *response)
{
    if (response->incarnation != client->self.incarnation) {
        nk_counter_add(&client->dropped, 1);
        return;
    }
    switch ((enum nk_err)response->err) {
    case NK_OK:
        handle_acceptance(client, response);
        break;
    case NK_NOT_FOUND:
        begin_registration(client);
        break;
    case NK_CONFLICT:
        handle_conflict(client, response);
        break;
    default:
        begin_registration(client);
        client->send_due_us = now_us(client) + REJECTED_RETRY_US;
        break;
    }
}

/* Rewrites the Unix socket addresses in an update from a remote gossip process to TCP addresses.
 * Those processes are reachable at the gossip process's IP address unless they advertise
 * another. */
static void rewrite_local_addresses(struct nk_gossip_client *client,
                                    Norikv__Internal__V1__StateUpdate *update)
{
    for (size_t i = 0; client->gossip.port != 0 && i < update->n_members; i++) {
        Norikv__Internal__V1__Member *other = update->members[i];
        if (strncmp(other->bus_address, "ipc:", 4) == 0) {
            struct nk_endpoint host;
            if (!nk_config_host_ip(other->advertise_host, &host) ||
                nk_endpoint_is_loopback(&host)) {
                host = client->gossip;
            }
            other->bus_address = nk_arena_alloc(&client->arena, NK_NODE_BUS_ADDRESS_BYTES);
            nk_cluster_node_bus_address(&host, (uint16_t)other->bus_port, other->bus_address);
        }
    }
}

/* Removes the processes of other clusters from an update before it is applied. A gossip process may
 * list such processes if it has not joined a cluster. */
static void remove_foreign_members(struct nk_bus *bus, Norikv__Internal__V1__StateUpdate *update)
{
    size_t retained = 0;
    for (size_t i = 0; i < update->n_members; i++) {
        Norikv__Internal__V1__Member *other = update->members[i];
        if (other->cluster_id.len == NK_CLUSTER_ID_BYTES &&
            nk_bus_is_foreign(bus, other->cluster_id.data)) {
            nk_bus_reject_process(bus, other->cluster_id.data,
                                  nk_process_name_of(other->role, other->node_id, other->store));
        } else {
            update->members[retained++] = other;
        }
    }
    update->n_members = retained;
}

/* Sets the cluster ID of a gateway or admin process to the cluster ID of its gossip process. */
static void join_cluster(const struct nk_gossip_client *client)
{
    const struct nk_cluster_member *gossip = nk_cluster_publishing_member(client->cluster);
    if (gossip != NULL) {
        nk_bus_join(client->context->bus, gossip->cluster_id);
    }
}

/* Saves the addresses of the gossip processes, so that a standalone process can find gossip again
 * after all of its seeds have been replaced. Live processes come first, because the list is
 * bounded. */
static void remember_gossip_addresses(const struct nk_gossip_client *client)
{
    struct nk_endpoint addresses[NK_BUS_GOSSIP_ADDRESSES_MAX] = {client->search.responder};
    size_t count = 1;
    for (enum nk_member_state state = NK_MEMBER_ALIVE; state <= NK_MEMBER_FAILED; state++) {
        for (size_t i = 0; i < nk_cluster_member_count(client->cluster); i++) {
            const struct nk_cluster_member *other = nk_cluster_member_at(client->cluster, i);
            if (other->state == state && other->gossip_address.port != 0 &&
                count < NK_COUNT_OF(addresses)) {
                addresses[count++] = other->gossip_address;
            }
        }
    }
    nk_bus_remember_gossip(client->context->bus, addresses, count);
}

static void apply_state_to_bus(struct nk_gossip_client *client)
{
    if (!is_shardhost(client)) {
        join_cluster(client);
    }
    set_bus_identity(client);
    if (client->gossip.port != 0) {
        remember_gossip_addresses(client);
    }
}

/* Registers again if the IP address or the seed name of this machine has changed. An unknown or
 * loopback IP address does not replace a known one. */
static void set_host(struct nk_gossip_client *client, const struct nk_endpoint *ip,
                     const char *seed_host)
{
    struct nk_cluster_member self = client->self;
    if (nk_endpoint_has_ip(ip) && !nk_endpoint_is_loopback(ip)) {
        self.host_ip = *ip;
    }
    nk_copy_string(self.seed_host, sizeof self.seed_host, seed_host);
    if (!nk_endpoint_equal(&self.host_ip, &client->self.host_ip) ||
        strcmp(self.seed_host, client->self.seed_host) != 0) {
        nk_gossip_client_set_self(client, &self);
    }
}

/* Copies the addresses and the loopback status of a gossip process that shares this data directory,
 * because that process runs on the same machine. */
static void adopt_local_gossip_addresses(struct nk_gossip_client *client)
{
    const struct nk_cluster_member *gossip = nk_cluster_publishing_member(client->cluster);
    bool is_local = gossip != NULL && client->gossip.port == 0;
    nk_health_set_loopback_only(client->context->health, is_local && gossip->loopback_only);
    if (is_local) {
        set_host(client, &gossip->host_ip, gossip->seed_host);
    }
}

static void receive_update(struct nk_gossip_client *client,
                           const Norikv__Internal__V1__StateUpdate *update)
{
    if (update->publisher == client->publisher) {
        client->sequence_seen = nk_max_u64(client->sequence_seen, update->sequence);
    } else if (client->publisher != 0) {
        /* The gossip process has restarted. */
        begin_registration(client);
    }
    switch (nk_cluster_update(client->cluster, update)) {
    case NK_OK:
        client->generation++;
        apply_state_to_bus(client);
        adopt_local_gossip_addresses(client);
        client->state_due = false;
        client->state_due_us = 0;
        break;
    case NK_NOT_FOUND:
        client->state_due = true;
        break;
    case NK_CONFLICT:
        if (update->snapshot && update->publisher != nk_cluster_publisher(client->cluster)) {
            /* The new publisher's epoch is too low. Send the local epoch in a heartbeat, and then
             * request the snapshot again. */
            client->send_due_us = 0;
            client->state_due = true;
        }
        break;
    default:
        nk_counter_add(&client->dropped, 1);
        break;
    }
    request_state_if_behind(client);
}

bool nk_gossip_client_receive(struct nk_gossip_client *client, nk_peer from,
                              enum nk_frame_type type, struct nk_bytes message)
{
    if (type != NK_FRAME_REGISTERED && type != NK_FRAME_STATE_UPDATE) {
        return false;
    }
    const ProtobufCMessageDescriptor *descriptor =
        type == NK_FRAME_REGISTERED ? &norikv__internal__v1__registered__descriptor
                                    : &norikv__internal__v1__state_update__descriptor;
    ProtobufCMessage *unpacked = NULL;
    if (from == client->request_link ||
        (from == client->subscribe_link && type == NK_FRAME_STATE_UPDATE)) {
        unpacked = nk_unpack(descriptor, message, &client->arena);
    }
    if (unpacked == NULL) {
        nk_counter_add(&client->dropped, 1);
    } else if (type == NK_FRAME_REGISTERED) {
        receive_registered(client, (const Norikv__Internal__V1__Registered *)unpacked);
    } else {
        Norikv__Internal__V1__StateUpdate *update = (Norikv__Internal__V1__StateUpdate *)unpacked;
        remove_foreign_members(client->context->bus, update);
        rewrite_local_addresses(client, update);
        receive_update(client, update);
    }
    nk_arena_reset(&client->arena);
    return true;
}

/* ---- Sending ---- */

static enum nk_err send_message(struct nk_gossip_client *client, enum nk_frame_type type,
                                const ProtobufCMessage *message)
{
    const struct nk_net *net = &client->context->env->net;
    nk_buf_clear(&client->frame);
    nk_frame_pack(&client->frame, type, message);
    return net->ops->send(net->ctx, client->request_link, nk_buf_bytes(&client->frame));
}

static enum nk_err send_register(struct nk_gossip_client *client)
{
    Norikv__Internal__V1__Member self;
    char address[NK_NODE_BUS_ADDRESS_BYTES];
    nk_cluster_member_write(&client->self, &self);
    if (client->gossip.port != 0) {
        nk_cluster_node_bus_address(&client->observed_address, client->self.bus_port, address);
        self.bus_address = address;
    }
    Norikv__Internal__V1__Register message;
    norikv__internal__v1__register__init(&message);
    message.member = &self;
    message.epoch_seen = nk_cluster_epoch(client->cluster);
    return send_message(client, NK_FRAME_REGISTER, &message.base);
}

static enum nk_err send_heartbeat(struct nk_gossip_client *client)
{
    Norikv__Internal__V1__Heartbeat message;
    norikv__internal__v1__heartbeat__init(&message);
    message.node_id = client->self.node_id;
    message.role = client->self.role;
    message.incarnation = client->self.incarnation;
    message.epoch_seen = nk_cluster_epoch(client->cluster);
    message.publisher = client->publisher;
    message.reports = client->report_count;
    return send_message(client, NK_FRAME_HEARTBEAT, &message.base);
}

static void switch_gossip(struct nk_gossip_client *client, const struct nk_endpoint *gossip)
{
    if (!nk_endpoint_equal(&client->gossip, gossip)) {
        close_link(client, &client->request_link);
        client->gossip = *gossip;
        client->send_due_us = 0;
    }
}

/* Returns the time for `count` round trips to the gossip process, but at least `minimum_us`. */
static uint64_t round_trips_us(const struct nk_gossip_client *client, uint64_t count,
                               uint64_t minimum_us)
{
    uint64_t round_trip_us = client->gossip.port != 0 ? client->search.response_us : 0;
    return nk_max_u64(nk_min_u64(count * round_trip_us, NK_LINK_SETUP_TIMEOUT_MS * NK_US_PER_MS),
                      minimum_us);
}

/* Reports a search that has failed because this process listens only on loopback. */
static void report_loopback_only(struct nk_gossip_client *client)
{
    if (client->searching && client->context->loopback_only && client->search.found_seed &&
        !client->search.found_loopback_seed) {
        nk_health_set_loopback_only(client->context->health, true);
        if (!client->loopback_logged) {
            client->loopback_logged = true;
            nk_service_log_loopback_only(client->context, client->self.role);
        }
    }
}

/* Warns periodically while a standalone process cannot find a gossip process through its seeds. */
static void report_failing_search(struct nk_gossip_client *client, uint64_t now)
{
    const struct nk_service_context *context = client->context;
    if (context->config->server.supervised || context->config->cluster.seed_nodes.count == 0) {
        return;
    }
    if (client->search_warning_us == 0) {
        client->search_warning_us = now + WARNING_DELAY_US;
    } else if (now >= client->search_warning_us) {
        client->search_warning_us = now + WARNING_REPEAT_US;
        nk_log_warn(&context->env->log, client->self.role, "no gossip process is reachable",
                    NK_LOG_TEXT("first_seed", context->config->cluster.seed_nodes.items[0]),
                    NK_LOG_TEXT("reason", !client->search.found_seed
                                              ? "no seed name resolves to an address"
                                              : "no seed responds"));
    }
}

/* Starts a search through the seeds if the lease has expired or a new gossip process has not
 * responded in time. The local gossip process is tried while the search runs. */
static void check_gossip_timeout(struct nk_gossip_client *client, uint64_t now)
{
    static const struct nk_endpoint local;

    /* Setting up the link and registering take up to eight round trips. */
    uint64_t timeout_us = round_trips_us(client, 10, GOSSIP_TIMEOUT_US);
    if (client->publisher != 0 && now - client->renewed_us >= client->lease_us) {
        begin_registration(client);
        client->attempt_started_us = now - timeout_us;
    }
    if (client->publisher == 0 && now - client->attempt_started_us >= timeout_us) {
        report_loopback_only(client);
        report_failing_search(client, now);
        client->attempt_started_us = now;
        client->searching = true;
        nk_gossip_search_begin(&client->search, client->context);
        switch_gossip(client, &local);
    }
}

/* Advances the search for a gossip process, and returns when to call it again. */
static uint64_t run_gossip_search(struct nk_gossip_client *client, uint64_t now)
{
    struct nk_endpoint gossip;
    uint64_t next_us = UINT64_MAX;
    client->searching = client->searching && client->publisher == 0;
    if (client->searching &&
        nk_gossip_search_run(&client->search, now, &gossip, &client->observed_address, &next_us)) {
        client->searching = false;
        client->attempt_started_us = now;
        switch_gossip(client, &gossip);
        set_host(client, &client->observed_address, "");
    }
    return next_us;
}

/* Opens the request link if necessary. Returns false if it cannot be opened. */
static bool open_request_link(struct nk_gossip_client *client)
{
    if (client->request_link == 0) {
        const struct nk_net *net = &client->context->env->net;
        char found[NK_NODE_BUS_ADDRESS_BYTES];
        nk_cluster_node_bus_address(&client->gossip, client->gossip.port, found);
        const char *address = client->gossip.port != 0 ? found : client->local_address;
        if (nk_net_connect(net, address, nk_process_name_of("gossip", "", 0),
                           &client->request_link) != NK_OK) {
            client->request_link = 0;
        }
    }
    return client->request_link != 0;
}

static void renew_lease(struct nk_gossip_client *client, uint64_t now)
{
    if (now < client->send_due_us) {
        return;
    }
    if (!client->confirmed) {
        bool sent = send_register(client) == NK_OK;
        client->send_due_us =
            now + (sent ? RETRY_US : nk_backoff(CONNECT_RETRY_US, RETRY_US, client->send_failures));
        client->send_failures = sent ? 0 : client->send_failures + 1;
    } else if (send_heartbeat(client) == NK_OK) {
        client->send_due_us = now + client->heartbeat_us;
        client->heartbeat_us = nk_backoff(client->heartbeat_us, client->lease_us / 3, 1);
    } else {
        client->send_due_us = now + RETRY_US;
    }
}

/* Sends the oldest unsent shard reports in one frame. Returns false if the send fails. */
static bool send_report(struct nk_gossip_client *client)
{
    Norikv__Internal__V1__ShardState shards[SHARDS_PER_REPORT];
    Norikv__Internal__V1__ShardState *list[SHARDS_PER_REPORT];
    char *replicas[SHARDS_PER_REPORT][NK_CLUSTER_REPLICAS_MAX];
    size_t count = 0;
    NK_LIST_FOR_EACH (struct shard_report, report, &client->unsent, unsent) {
        if (count == SHARDS_PER_REPORT) {
            break;
        }
        nk_cluster_shard_write(&report->shard, replicas[count], &shards[count]);
        list[count] = &shards[count];
        count++;
    }
    Norikv__Internal__V1__ShardReport message;
    norikv__internal__v1__shard_report__init(&message);
    message.node_id = client->self.node_id;
    message.incarnation = client->self.incarnation;
    message.shards = list;
    message.n_shards = count;
    message.sequence = client->report_count + 1;
    message.starts_full_report = client->report_all;
    if (send_message(client, NK_FRAME_SHARD_REPORT, &message.base) != NK_OK) {
        return false;
    }
    client->report_count++;
    client->report_all = false;
    while (count > 0) {
        nk_list_remove(client->unsent.next);
        count--;
    }
    return true;
}

static void send_reports(struct nk_gossip_client *client, uint64_t now)
{
    while (now >= client->report_due_us &&
           (client->report_due || !nk_list_empty(&client->unsent))) {
        if (send_report(client)) {
            client->report_due = false;
        } else {
            client->report_due_us = now + RETRY_US;
        }
    }
}

static void request_state(struct nk_gossip_client *client, uint64_t now)
{
    if (!client->state_due || now < client->state_due_us) {
        return;
    }
    Norikv__Internal__V1__StateRequest message;
    norikv__internal__v1__state_request__init(&message);
    (void)send_message(client, NK_FRAME_STATE_REQUEST, &message.base);

    /* The request is repeated unless the response arrives first. */
    client->state_due_us = now + round_trips_us(client, 2, RETRY_US);
}

uint64_t nk_gossip_client_tick(struct nk_gossip_client *client)
{
    uint64_t now = now_us(client);
    nk_bus_tick(client->context->bus);
    check_gossip_timeout(client, now);
    uint64_t next_us = run_gossip_search(client, now);
    if (!open_request_link(client)) {
        return nk_min_u64(next_us, now + RETRY_US);
    }
    renew_lease(client, now);
    next_us = nk_min_u64(next_us, client->send_due_us);
    if (client->publisher == 0) {
        return next_us;
    }
    send_reports(client, now);
    request_state(client, now);
    next_us = nk_min_u64(next_us, client->renewed_us + client->lease_us);
    if (client->report_due || !nk_list_empty(&client->unsent)) {
        next_us = nk_min_u64(next_us, client->report_due_us);
    }
    if (client->state_due) {
        next_us = nk_min_u64(next_us, client->state_due_us);
    }
    return next_us;
}

/* ---- Shard reports and accessors ---- */

void nk_gossip_client_report_shard(struct nk_gossip_client *client,
                                   const struct nk_cluster_shard *shard)
{
    struct nk_bytes key = nk_bytes_of(&shard->shard, sizeof shard->shard);
    struct shard_report *report = nk_map_get(&client->reports, key);
    if (report == NULL) {
        report = nk_alloc_zero(1, sizeof *report);
        nk_list_init(&report->unsent);
        (void)nk_map_put(&client->reports, key, report);
    }
    report->shard = *shard;
    if (!nk_list_linked(&report->unsent)) {
        nk_list_append(&client->unsent, &report->unsent);
    }
}

bool nk_gossip_client_registered(const struct nk_gossip_client *client)
{
    return client->accepted_once && now_us(client) - client->renewed_us < client->lease_us;
}

const struct nk_cluster *nk_gossip_client_cluster(const struct nk_gossip_client *client)
{
    return client->cluster;
}

uint64_t nk_gossip_client_generation(const struct nk_gossip_client *client)
{
    return client->generation;
}

enum nk_err nk_gossip_client_fault(const struct nk_gossip_client *client)
{
    return client->fault;
}

enum nk_err nk_gossip_client_check_version(const struct nk_gossip_client *client,
                                           struct nk_text *reason)
{
    return nk_cluster_check_releases(client->cluster, client->cluster_version, reason);
}

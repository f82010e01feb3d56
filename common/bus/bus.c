/* The bus state is stored under the key "bus" in the role's metadata store. Integers are
 * little-endian.
 *
 *    0  u8   format version: 1
 *    1  16   cluster ID
 *   17       for each remembered gossip process: 16 bytes of IP address and a u16 UDP port
 *
 * The record is written only once the cluster version is known, because a bootstrap can be
 * abandoned until then. */

#include "common/bus/bus.h"

#include "common/base/alloc.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/base/injected_bug.h"
#include "common/base/list.h"
#include "common/base/map.h"
#include "common/registry/cluster_registry.h"
#include "common/secret/secret.h"
#include "common/service/meta_writer.h"
#include "common/service/relocation.h"
#include "common/service/version.h"
#include "proto/norikv/internal/v1/recovery.pb-c.h"

#define STATE_VERSION 1
#define SAVE_RETRY_US (5 * NK_US_PER_SEC)
#define LOG_WINDOW_US (3600 * NK_US_PER_SEC)

static const char target[] = "bus";
static const char state_key[] = "bus";

/* The process at the other end of a connection. */
struct remote {
    struct nk_process_name name;
    /* True for a link that this process opened, and false for an incoming connection. */
    bool outgoing;
};

struct nk_bus {
    struct nk_service_context context;
    struct nk_env env;
    struct nk_net transport;

    /* The cluster ID and name of this process. The receiver is set for each outgoing frame. */
    struct nk_frame_identity self;

    /* Set once the cluster is known to have finished its bootstrap. */
    bool bootstrapped;
    struct nk_frame_identity last_accepted;

    /* The set of banned store IDs. */
    struct nk_map banned_stores;

    /* Maps an nk_peer to its struct remote. */
    struct nk_map remotes;
    size_t incoming_count;
    struct nk_buf frame;

    struct nk_endpoint gossip_addresses[NK_BUS_GOSSIP_ADDRESSES_MAX];
    size_t gossip_address_count;

    struct nk_meta_writer writer;
    struct nk_buf record;
    bool unsaved;
    /* The earliest time of the next attempt, or 0 if the last attempt succeeded. */
    uint64_t save_retry_us;

    struct nk_counter rejected[NK_BUS_REJECTION_COUNT];
    /* Hashes of the rejections that have been logged. */
    uint64_t logged[NK_BUS_LOGGED_MAX];
    size_t logged_count;
    /* The time at which `logged` is cleared and logging resumes, if the table is full. */
    uint64_t log_resume_us;
};

/* The last three rejection reasons are logged at info level, because they occur briefly whenever a
 * process starts or joins a cluster. */
static const struct {
    const char *label;
    enum nk_log_level level;
    const char *message;
} rejections[NK_BUS_REJECTION_COUNT] = {
    [NK_BUS_WRONG_CLUSTER] = {"wrong_cluster", NK_LOG_WARN, "rejected peer: cluster ID mismatch"},
    [NK_BUS_WRONG_RECEIVER] = {"wrong_receiver", NK_LOG_WARN,
                               "rejected peer: frame is addressed to another process"},
    [NK_BUS_WRONG_SENDER] = {"wrong_sender", NK_LOG_WARN,
                             "rejected peer: unexpected process at this address"},
    [NK_BUS_BANNED_STORE] = {"banned_store", NK_LOG_WARN,
                             "rejected peer: its store was declared lost; wipe its data directory"},
    [NK_BUS_NOT_JOINED] = {"not_joined", NK_LOG_INFO,
                           "dropped frame: sender or receiver has not joined a cluster yet"},
    [NK_BUS_UNKNOWN_STORE] = {"unknown_store", NK_LOG_INFO, "dropped frame from an unknown store"},
    [NK_BUS_STALE_INCARNATION] = {"stale_incarnation", NK_LOG_INFO,
                                  "dropped frame: addressed to an earlier incarnation"},
};

static bool is_zero(const uint8_t *bytes, size_t size)
{
    static const uint8_t zeros[NK_CLUSTER_ID_BYTES];
    return memcmp(bytes, zeros, size) == 0;
}

/* ---- The identity of this process ---- */

const uint8_t *nk_bus_cluster_id(const struct nk_bus *bus)
{
    return bus->self.cluster_id;
}

bool nk_bus_has_cluster(const struct nk_bus *bus)
{
    return !is_zero(bus->self.cluster_id, NK_CLUSTER_ID_BYTES);
}

bool nk_bus_is_foreign(const struct nk_bus *bus, const uint8_t cluster_id[NK_CLUSTER_ID_BYTES])
{
    return memcmp(cluster_id, bus->self.cluster_id, NK_CLUSTER_ID_BYTES) != 0 &&
           nk_bus_has_cluster(bus) && !is_zero(cluster_id, NK_CLUSTER_ID_BYTES);
}

void nk_bus_join(struct nk_bus *bus, const uint8_t cluster_id[NK_CLUSTER_ID_BYTES])
{
    if (!nk_bus_has_cluster(bus)) {
        memcpy(bus->self.cluster_id, cluster_id, NK_CLUSTER_ID_BYTES);
    }
}

void nk_bus_set_store(struct nk_bus *bus, uint64_t store,
                      const uint8_t cluster_id[NK_CLUSTER_ID_BYTES])
{
    bus->self.sender.store = store;
    if (memcmp(bus->self.cluster_id, cluster_id, NK_CLUSTER_ID_BYTES) != 0) {
        memcpy(bus->self.cluster_id, cluster_id, NK_CLUSTER_ID_BYTES);
        bus->bootstrapped = false;
    }
}

void nk_bus_set_cluster_version(struct nk_bus *bus, uint32_t version)
{
    if (!bus->bootstrapped && version != NK_VERSION_UNKNOWN && nk_bus_has_cluster(bus)) {
        bus->bootstrapped = true;
        bus->unsaved = true;
    }
}

bool nk_bus_ban_store(struct nk_bus *bus, uint64_t store)
{
    return store != 0 && !NK_BUG_INJECTED(ban_not_enforced) &&
           nk_map_put(&bus->banned_stores, nk_map_key_u64(&store), bus) == NULL;
}

void nk_bus_ban_stores(struct nk_bus *bus, const struct nk_cluster_registry *registry)
{
    for (size_t i = 0; i < registry->store_count; i++) {
        if (registry->stores[i].banned) {
            (void)nk_bus_ban_store(bus, registry->stores[i].store);
        }
    }
}

bool nk_bus_is_banned(const struct nk_bus *bus, uint64_t store)
{
    return bus->banned_stores.count > 0 &&
           nk_map_get(&bus->banned_stores, nk_map_key_u64(&store)) != NULL;
}

void nk_bus_remember_gossip(struct nk_bus *bus, const struct nk_endpoint *addresses, size_t count)
{
    NK_ASSERT(count <= NK_BUS_GOSSIP_ADDRESSES_MAX);
    size_t size = count * sizeof *addresses;
    if (count != bus->gossip_address_count || memcmp(bus->gossip_addresses, addresses, size) != 0) {
        memcpy(bus->gossip_addresses, addresses, size);
        bus->gossip_address_count = count;
        bus->unsaved = true;
    }
}

size_t nk_bus_remembered_gossip(const struct nk_bus *bus, const struct nk_endpoint **out_addresses)
{
    *out_addresses = bus->gossip_addresses;
    return bus->gossip_address_count;
}

/* ---- Reporting rejections ---- */

/* Appends, for example, "shardhost on node1, store 000000000000002a". */
static void format_process(struct nk_text *text, const struct nk_process_name *name)
{
    nk_text_add(text, name->role[0] != '\0' ? name->role : "unspecified process");
    if (name->node_id[0] != '\0') {
        nk_text_add(text, " on ");
        nk_text_add_escaped(text, nk_bytes_of_string(name->node_id));
    }
    if (name->store != 0) {
        nk_text_add(text, ", store ");
        nk_text_add_hex(text, name->store, 16);
    }
}

/* SWIM packets carry only the first half of the ID, so a second half of zeros is omitted. */
static void format_cluster(struct nk_text *text, const uint8_t *cluster_id)
{
    size_t size = NK_CLUSTER_ID_BYTES;
    if (is_zero(cluster_id, size)) {
        nk_text_add(text, "none");
        return;
    }
    if (is_zero(cluster_id + size / 2, size / 2)) {
        size /= 2;
    }
    char hex[2 * NK_CLUSTER_ID_BYTES + 1];
    nk_hex_encode(nk_bytes_of(cluster_id, size), hex);
    nk_text_add(text, hex);
}

static uint64_t hash_process(const struct nk_process_name *name, uint64_t seed)
{
    seed = nk_xxh64(nk_bytes_of_string(name->role), seed + name->store);
    return nk_xxh64(nk_bytes_of_string(name->node_id), seed);
}

/* Returns true if the rejection has not been logged yet and the rate limit allows it. */
static bool should_log(struct nk_bus *bus, enum nk_bus_rejection rejection,
                       const struct nk_frame_identity *claimed)
{
    uint64_t hash = nk_xxh64(nk_bytes_of(claimed->cluster_id, NK_CLUSTER_ID_BYTES), rejection);
    hash = hash_process(&claimed->receiver, hash_process(&claimed->sender, hash));
    for (size_t i = 0; i < bus->logged_count; i++) {
        if (bus->logged[i] == hash) {
            return false;
        }
    }
    uint64_t now_us = nk_mono_us(&bus->env.clock);
    if (bus->logged_count == NK_BUS_LOGGED_MAX) {
        if (now_us < bus->log_resume_us) {
            return false;
        }
        bus->logged_count = 0;
    }
    bus->logged[bus->logged_count++] = hash;
    if (bus->logged_count == NK_BUS_LOGGED_MAX) {
        bus->log_resume_us = now_us + LOG_WINDOW_US;
        nk_log_warn(&bus->env.log, target, "too many rejected peers; suppressing further messages",
                    NK_LOG_NUMBER("pause_s", LOG_WINDOW_US / NK_US_PER_SEC));
    }
    return true;
}

void nk_bus_reject(struct nk_bus *bus, enum nk_bus_rejection rejection,
                   const struct nk_frame_identity *claimed)
{
    nk_counter_add(&bus->rejected[rejection], 1);
    if (!should_log(bus, rejection, claimed)) {
        return;
    }
    char memory[5][160];
    struct nk_text texts[NK_COUNT_OF(memory)];
    for (size_t i = 0; i < NK_COUNT_OF(memory); i++) {
        nk_text_init(&texts[i], memory[i], sizeof memory[i]);
    }
    format_process(&texts[0], &claimed->sender);
    format_cluster(&texts[1], claimed->cluster_id);
    format_process(&texts[2], &claimed->receiver);
    format_process(&texts[3], &bus->self.sender);
    format_cluster(&texts[4], bus->self.cluster_id);
    NK_LOG_AT(&bus->env.log, rejections[rejection].level, target, rejections[rejection].message,
              NK_LOG_TEXT("sender", memory[0]), NK_LOG_TEXT("sender_cluster", memory[1]),
              NK_LOG_TEXT("intended_receiver", memory[2]), NK_LOG_TEXT("local", memory[3]),
              NK_LOG_TEXT("local_cluster", memory[4]));
}

void nk_bus_reject_process(struct nk_bus *bus, const uint8_t cluster_id[NK_CLUSTER_ID_BYTES],
                           struct nk_process_name name)
{
    struct nk_frame_identity claimed = {.sender = name};
    memcpy(claimed.cluster_id, cluster_id, NK_CLUSTER_ID_BYTES);
    nk_bus_reject(bus, NK_BUS_WRONG_CLUSTER, &claimed);
}

/* ---- Remote processes ---- */

static struct remote *find_remote(const struct nk_bus *bus, nk_peer peer)
{
    return nk_map_get(&bus->remotes, nk_map_key_u64(&peer));
}

static struct remote *add_remote(struct nk_bus *bus, nk_peer peer, bool outgoing)
{
    struct remote *remote = nk_alloc_zero(1, sizeof *remote);
    remote->outgoing = outgoing;
    bus->incoming_count += !outgoing;
    nk_free(nk_map_put(&bus->remotes, nk_map_key_u64(&peer), remote));
    return remote;
}

static void remove_remote(struct nk_bus *bus, nk_peer peer)
{
    struct remote *remote = nk_map_remove(&bus->remotes, nk_map_key_u64(&peer));
    bus->incoming_count -= remote != NULL && !remote->outgoing;
    nk_free(remote);
}

/* The transport does not report closed connections, so the table is cleared when it is full. A
 * process that is still connected is added again with its next frame. */
static void remove_incoming_remotes(struct nk_bus *bus)
{
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&bus->remotes, &position)) != NULL) {
        if (!((const struct remote *)entry->value)->outgoing) {
            nk_peer peer;
            memcpy(&peer, entry->key, sizeof peer);
            remove_remote(bus, peer);
        }
    }
}

/* Returns a copy of `frame` with an identity. The copy is valid until the next call. */
static struct nk_bytes add_identity(struct nk_bus *bus, const struct remote *remote,
                                    struct nk_bytes frame)
{
    static const struct nk_process_name any_process;
    bus->self.receiver = remote != NULL ? remote->name : any_process;
    nk_buf_recycle(&bus->frame);
    nk_frame_add_identity(frame, &bus->self, &bus->frame);
    return nk_buf_bytes(&bus->frame);
}

/* ---- Receiving ---- */

static bool texts_conflict(const char *a, const char *b)
{
    return a[0] != '\0' && b[0] != '\0' && strcmp(a, b) != 0;
}

static bool names_conflict(const struct nk_process_name *a, const struct nk_process_name *b)
{
    return texts_conflict(a->role, b->role) || texts_conflict(a->node_id, b->node_id) ||
           (a->store != 0 && b->store != 0 && a->store != b->store);
}

/* Returns true for the frames that a process needs in order to find and join a cluster. */
static bool is_discovery(enum nk_frame_type type)
{
    return type == NK_FRAME_REGISTER || type == NK_FRAME_REGISTERED || type == NK_FRAME_HEARTBEAT ||
           type == NK_FRAME_SHARD_REPORT || type == NK_FRAME_STATE_REQUEST ||
           type == NK_FRAME_STATE_UPDATE || type == NK_FRAME_GOSSIP_STATE_REQUEST;
}

/* Returns true if a frame with this identity must be rejected. `remote` may be NULL. */
static bool find_mismatch(const struct nk_bus *bus, const struct remote *remote,
                          enum nk_frame_type type, const struct nk_frame_identity *identity,
                          enum nk_bus_rejection *out_rejection)
{
    if (nk_bus_is_foreign(bus, identity->cluster_id)) {
        *out_rejection = NK_BUS_WRONG_CLUSTER;
    } else if (nk_bus_is_banned(bus, identity->sender.store)) {
        *out_rejection = NK_BUS_BANNED_STORE;
    } else if (names_conflict(&identity->receiver, &bus->self.sender)) {
        *out_rejection = NK_BUS_WRONG_RECEIVER;
    } else if (remote != NULL && remote->outgoing &&
               names_conflict(&identity->sender, &remote->name)) {
        *out_rejection = NK_BUS_WRONG_SENDER;
    } else if (!is_discovery(type) &&
               (!nk_bus_has_cluster(bus) || is_zero(identity->cluster_id, NK_CLUSTER_ID_BYTES))) {
        *out_rejection = NK_BUS_NOT_JOINED;
    } else {
        return false;
    }
    return true;
}

/* Records the sender's name, so that responses can be addressed to that process. If an outgoing
 * link was opened with only a role name, the link is bound to the first process that responds. */
static void record_sender(struct nk_bus *bus, nk_peer from, struct remote *remote,
                          const struct nk_process_name *sender)
{
    if (remote == NULL) {
        if (bus->incoming_count == NK_PEERS_MAX) {
            remove_incoming_remotes(bus);
        }
        remote = add_remote(bus, from, false);
    }
    if (!remote->outgoing || (remote->name.node_id[0] == '\0' && remote->name.store == 0)) {
        remote->name = *sender;
    }
}

static void send_ban_notice(struct nk_bus *bus, nk_peer peer, const struct nk_process_name *banned)
{
    struct nk_buf frame = {0};
    const Norikv__Internal__V1__Banned notice = NORIKV__INTERNAL__V1__BANNED__INIT;
    nk_frame_pack(&frame, NK_FRAME_BANNED, &notice.base);
    const struct remote receiver = {.name = *banned};

    /* If the notice is lost, the next frame from the store triggers another one. */
    (void)bus->transport.ops->send(bus->transport.ctx, peer,
                                   add_identity(bus, &receiver, nk_buf_bytes(&frame)));
    nk_buf_deinit(&frame);
}

enum nk_err nk_bus_accept(struct nk_bus *bus, nk_peer from, struct nk_bytes frame,
                          enum nk_frame_type *out_type, struct nk_bytes *out_message)
{
    struct nk_frame parsed;
    enum nk_err err = nk_frame_decode(frame, &parsed);
    struct remote *remote = find_remote(bus, from);
    if (err != NK_OK || !parsed.has_identity) {
        return err != NK_OK ? err : NK_CORRUPT;
    }
    enum nk_bus_rejection rejection;
    if (find_mismatch(bus, remote, parsed.type, &parsed.identity, &rejection)) {
        nk_bus_reject(bus, rejection, &parsed.identity);

        /* Two stores that have banned each other must not exchange notices forever. */
        if (rejection == NK_BUS_BANNED_STORE && parsed.type != NK_FRAME_BANNED) {
            send_ban_notice(bus, from, &parsed.identity.sender);
        }
        return NK_CONFLICT;
    }
    record_sender(bus, from, remote, &parsed.identity.sender);
    bus->last_accepted = parsed.identity;
    *out_type = parsed.type;
    *out_message = parsed.message;
    return NK_OK;
}

const struct nk_frame_identity *nk_bus_last_identity(const struct nk_bus *bus)
{
    return &bus->last_accepted;
}

/* ---- The network that the role uses ---- */

static enum nk_err net_open(void *ctx, const char *address, enum nk_link_kind kind,
                            nk_peer *out_peer)
{
    struct nk_bus *bus = ctx;
    enum nk_err err = bus->transport.ops->open(bus->transport.ctx, address, kind, out_peer);
    if (err == NK_OK) {
        (void)add_remote(bus, *out_peer, true);
    }
    return err;
}

static void net_set_receiver(void *ctx, nk_peer peer, const struct nk_process_name *receiver)
{
    find_remote(ctx, peer)->name = *receiver;
}

static void net_close(void *ctx, nk_peer peer)
{
    struct nk_bus *bus = ctx;
    remove_remote(bus, peer);
    bus->transport.ops->close(bus->transport.ctx, peer);
}

static enum nk_err net_send(void *ctx, nk_peer peer, struct nk_bytes frame)
{
    struct nk_bus *bus = ctx;
    return bus->transport.ops->send(bus->transport.ctx, peer,
                                    add_identity(bus, find_remote(bus, peer), frame));
}

static void net_publish(void *ctx, struct nk_bytes frame)
{
    struct nk_bus *bus = ctx;
    bus->transport.ops->publish(bus->transport.ctx, add_identity(bus, NULL, frame));
}

static const char *net_bus_address(void *ctx)
{
    const struct nk_bus *bus = ctx;
    return bus->transport.ops->bus_address(bus->transport.ctx);
}

static const char *net_publish_address(void *ctx)
{
    const struct nk_bus *bus = ctx;
    return bus->transport.ops->publish_address(bus->transport.ctx);
}

static uint16_t net_bus_port(void *ctx)
{
    const struct nk_bus *bus = ctx;
    return bus->transport.ops->bus_port(bus->transport.ctx);
}

static bool net_has_pending_frames(void *ctx)
{
    const struct nk_bus *bus = ctx;
    return bus->transport.ops->has_pending_frames(bus->transport.ctx);
}

static const struct nk_net_ops net_ops = {
    .open = net_open,
    .set_receiver = net_set_receiver,
    .close = net_close,
    .send = net_send,
    .publish = net_publish,
    .bus_address = net_bus_address,
    .publish_address = net_publish_address,
    .bus_port = net_bus_port,
    .has_pending_frames = net_has_pending_frames,
};

/* ---- Saved state ---- */

static void on_state_saved(void *ctx, enum nk_err err)
{
    struct nk_bus *bus = ctx;
    if (err == NK_OK) {
        bus->save_retry_us = 0;
        return;
    }
    if (bus->save_retry_us == 0) {
        nk_log_warn(&bus->env.log, target, "failed to save the cluster ID; will retry",
                    NK_LOG_TEXT("err", nk_err_name(err)));
    }
    bus->unsaved = true;
    bus->save_retry_us = nk_mono_us(&bus->env.clock) + SAVE_RETRY_US;
}

static void encode_state(struct nk_bus *bus)
{
    nk_buf_clear(&bus->record);
    nk_buf_append_u8(&bus->record, STATE_VERSION);
    nk_buf_append(&bus->record, nk_bytes_of(bus->self.cluster_id, NK_CLUSTER_ID_BYTES));
    for (size_t i = 0; i < bus->gossip_address_count; i++) {
        const struct nk_endpoint *address = &bus->gossip_addresses[i];
        nk_buf_append(&bus->record, nk_bytes_of(address->ip, sizeof address->ip));
        nk_put_u16(nk_buf_extend(&bus->record, 2), address->port);
    }
}

void nk_bus_tick(struct nk_bus *bus)
{
    if (!bus->unsaved || !bus->bootstrapped || nk_meta_writer_busy(&bus->writer) ||
        nk_mono_us(&bus->env.clock) < bus->save_retry_us) {
        return;
    }
    encode_state(bus);
    nk_meta_writer_put(&bus->writer, nk_bytes_of_string(state_key), nk_buf_bytes(&bus->record));
    bus->unsaved = !nk_meta_writer_flush(&bus->writer);
}

static enum nk_err decode_state(struct nk_bus *bus, struct nk_bytes record)
{
    struct nk_reader reader = nk_reader_of(record);
    uint8_t version = nk_read_u8(&reader);
    if (version > STATE_VERSION) {
        return NK_FORMAT_TOO_NEW;
    }
    struct nk_bytes cluster_id = nk_read_bytes(&reader, NK_CLUSTER_ID_BYTES);
    size_t count = nk_reader_remaining(&reader) / sizeof(struct nk_endpoint);
    if (reader.failed || version != STATE_VERSION || count > NK_BUS_GOSSIP_ADDRESSES_MAX ||
        nk_reader_remaining(&reader) % sizeof(struct nk_endpoint) != 0) {
        /* Everything in the record can be rediscovered from the cluster, so corruption is not
         * fatal. */
        nk_log_warn(&bus->env.log, target, "ignoring a corrupt saved cluster ID",
                    NK_LOG_NUMBER("bytes", record.size));
        return NK_OK;
    }
    nk_bus_join(bus, cluster_id.data);
    bus->bootstrapped = true;
    for (size_t i = 0; i < count; i++) {
        struct nk_endpoint *address = &bus->gossip_addresses[i];
        struct nk_bytes ip = nk_read_bytes(&reader, sizeof address->ip);
        NK_ASSERT(!reader.failed);
        memcpy(address->ip, ip.data, sizeof address->ip);
        address->port = nk_read_u16(&reader);
    }
    bus->gossip_address_count = count;
    return NK_OK;
}

static enum nk_err load_state(struct nk_bus *bus)
{
    const struct nk_meta *meta = &bus->env.meta;
    enum nk_err err = meta->ops->get(meta->ctx, nk_bytes_of_string(state_key), &bus->record);
    if (err == NK_OK) {
        return decode_state(bus, nk_buf_bytes(&bus->record));
    }
    return err == NK_NOT_FOUND ? NK_OK : err;
}

static enum nk_err forget_gossip_addresses(void *ctx)
{
    struct nk_bus *bus = ctx;
    if (bus->gossip_address_count == 0) {
        return NK_OK;
    }
    bus->gossip_address_count = 0;
    encode_state(bus);
    const struct nk_meta *meta = &bus->env.meta;
    return meta->ops->put(meta->ctx, nk_bytes_of_string(state_key), nk_buf_bytes(&bus->record));
}

/* ---- Open and close ---- */

enum nk_err nk_bus_open(const struct nk_service_context *context, const char *role,
                        struct nk_bus **out_bus, struct nk_text *reason)
{
    struct nk_bus *bus = nk_alloc_zero(1, sizeof *bus);
    bus->transport = context->env->net;
    bus->env = *context->env;
    bus->env.net = (struct nk_net){&net_ops, bus};
    bus->context = *context;
    bus->context.env = &bus->env;
    bus->context.bus = bus;
    bus->self.sender = nk_process_name_of(role, context->config->node_id, 0);
    nk_map_init(&bus->remotes);
    nk_map_init(&bus->banned_stores);
    nk_meta_writer_init(&bus->writer, &bus->env, NK_LANE_BACKGROUND, on_state_saved, bus);
    enum nk_err err = load_state(bus);
    if (err != NK_OK) {
        nk_text_printf(reason, "failed to read the saved cluster ID from data_dir/meta/%s: %s",
                       role, nk_err_name(err));
        nk_bus_close(&bus);
        return err;
    }
    nk_relocation_check(context, "bus-seeds", forget_gossip_addresses, bus);
    for (size_t i = 0; i < NK_BUS_REJECTION_COUNT; i++) {
        struct nk_metric metric = {
            .name = "norikv_bus_identity_rejections_total",
            .help = "Total number of frames and datagrams rejected because they did not identify "
                    "the expected cluster, sender or receiver.",
            .labels = {{"reason", rejections[i].label}},
        };
        (void)nk_registry_add_counter(context->metrics, &metric, &bus->rejected[i]);
    }
    *out_bus = bus;
    return NK_OK;
}

void nk_bus_close(struct nk_bus **bus)
{
    if (*bus == NULL) {
        return;
    }
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&(*bus)->remotes, &position)) != NULL) {
        nk_free(entry->value);
    }
    nk_map_deinit(&(*bus)->remotes);
    nk_map_deinit(&(*bus)->banned_stores);
    nk_buf_deinit(&(*bus)->frame);
    nk_buf_deinit(&(*bus)->record);
    nk_meta_writer_deinit(&(*bus)->writer);
    nk_free(*bus);
    *bus = NULL;
}

const struct nk_service_context *nk_bus_context(const struct nk_bus *bus)
{
    return &bus->context;
}

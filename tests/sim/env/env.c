#include "tests/sim/env/env.h"

#include "common/accounts/accounts.h"
#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "proto/frame.h"

/* ---- Connections ---- */

struct sim_peer *sim_net_peer(struct sim_net *net, nk_peer number)
{
    if (number == 0 || number >= net->next_number) {
        return NULL;
    }
    size_t i = net->positions[number - 1];
    return i < net->peer_count && net->peers[i].number == number ? &net->peers[i] : NULL;
}

static void move_peer(struct sim_net *net, size_t from, size_t to)
{
    if (from != to) {
        net->peers[to] = net->peers[from];
        net->positions[net->peers[to].number - 1] = to;
    }
}

static struct sim_peer *add_peer(struct sim_net *net)
{
    net->peers = nk_grow(net->peers, net->peer_count, &net->peer_capacity, sizeof *net->peers);
    net->positions = nk_grow(net->positions, net->next_number - 1, &net->position_capacity,
                             sizeof *net->positions);
    net->positions[net->next_number - 1] = net->peer_count;
    struct sim_peer *peer = &net->peers[net->peer_count++];
    *peer = (struct sim_peer){.number = net->next_number++};
    return peer;
}

nk_peer sim_net_inbound(struct sim_net *net, const void *from, uint64_t from_incarnation,
                        nk_peer from_number)
{
    const uint64_t origin[] = {(uintptr_t)from, from_incarnation, from_number};
    struct nk_bytes key = nk_bytes_of(origin, sizeof origin);
    nk_peer known = (uintptr_t)nk_map_get(&net->inbound, key);
    if (sim_net_peer(net, known) != NULL) {
        return known;
    }
    struct sim_peer *peer = add_peer(net);
    (void)nk_map_put(&net->inbound, key, (void *)(uintptr_t)peer->number);
    peer->from = from;
    peer->from_incarnation = from_incarnation;
    peer->from_number = from_number;
    return peer->number;
}

void sim_net_close_connections(struct sim_net *net, const void *from)
{
    size_t remaining = 0;
    for (size_t i = 0; i < net->peer_count; i++) {
        if (from != NULL && (net->peers[i].address[0] != '\0' || net->peers[i].from != from)) {
            move_peer(net, i, remaining++);
        }
    }
    net->peer_count = remaining;
}

static enum nk_err net_open(void *ctx, const char *address, enum nk_link_kind kind,
                            nk_peer *out_peer)
{
    struct sim_net *net = ctx;
    bool valid = address[0] != '\0' && strlen(address) < sizeof net->peers->address;
    enum nk_err err = valid ? net->ops->open(net->ctx, address) : NK_INVALID;
    if (err != NK_OK) {
        return err;
    }
    struct sim_peer *peer = add_peer(net);
    peer->kind = kind;
    peer->opened_us = net->clock_us != NULL ? *net->clock_us : 0;
    memcpy(peer->address, address, strlen(address) + 1);
    *out_peer = peer->number;
    return NK_OK;
}

static void net_close(void *ctx, nk_peer number)
{
    struct sim_net *net = ctx;
    struct sim_peer *peer = sim_net_peer(net, number);
    if (peer != NULL && peer->address[0] != '\0') {
        move_peer(net, --net->peer_count, (size_t)(peer - net->peers));
    }
}

void sim_net_add_identity(const struct sim_net *net, struct nk_buf *frame)
{
    struct nk_frame_identity identity = {.cluster_id = {0}};
    struct nk_buf identified = {0};
    memcpy(identity.cluster_id, net->cluster_id, NK_CLUSTER_ID_BYTES);
    nk_frame_add_identity(nk_buf_bytes(frame), &identity, &identified);
    nk_buf_deinit(frame);
    *frame = identified;
}

static void record_cluster_id(struct sim_net *net, struct nk_bytes frame)
{
    struct nk_frame decoded;
    if (nk_frame_decode(frame, &decoded) == NK_OK) {
        memcpy(net->cluster_id, decoded.identity.cluster_id, NK_CLUSTER_ID_BYTES);
    }
}

static enum nk_err net_send(void *ctx, nk_peer number, struct nk_bytes frame)
{
    struct sim_net *net = ctx;
    struct sim_peer *peer = sim_net_peer(net, number);
    record_cluster_id(net, frame);
    bool receive_only = peer != NULL && peer->address[0] != '\0' && peer->kind == NK_LINK_SUBSCRIBE;
    return peer == NULL || receive_only ? NK_UNAVAILABLE : net->ops->send(net->ctx, peer, frame);
}

static void net_publish(void *ctx, struct nk_bytes frame)
{
    struct sim_net *net = ctx;
    record_cluster_id(net, frame);
    if (net->publish_address[0] != '\0') {
        net->ops->publish(net->ctx, frame);
    }
}

static const char *net_bus_address(void *ctx)
{
    const struct sim_net *net = ctx;
    return net->bus_address;
}

static const char *net_publish_address(void *ctx)
{
    const struct sim_net *net = ctx;
    return net->publish_address;
}

static uint16_t net_bus_port(void *ctx)
{
    return ((const struct sim_net *)ctx)->bus_port;
}

static bool net_has_pending_frames(void *ctx)
{
    return ((const struct sim_net *)ctx)->has_pending_frames;
}

void sim_net_init(struct sim_net *net, const struct sim_net_ops *ops, void *ctx)
{
    *net = (struct sim_net){.ops = ops, .ctx = ctx, .next_number = 1};
    nk_map_init(&net->inbound);
}

void sim_net_deinit(struct sim_net *net)
{
    nk_free(net->peers);
    net->peers = NULL;
    nk_free(net->positions);
    net->positions = NULL;
    nk_map_deinit(&net->inbound);
}

struct nk_net sim_net_handle(struct sim_net *net)
{
    static const struct nk_net_ops ops = {
        .open = net_open,
        .close = net_close,
        .send = net_send,
        .publish = net_publish,
        .bus_address = net_bus_address,
        .publish_address = net_publish_address,
        .bus_port = net_bus_port,
        .has_pending_frames = net_has_pending_frames,
    };
    return (struct nk_net){&ops, net};
}

/* ---- Metadata ---- */

static enum nk_err begin_call(struct sim_meta *meta, enum sim_meta_call call, bool *out_applied)
{
    *out_applied = true;
    return meta->fault != NULL ? meta->fault(meta->ctx, call, out_applied) : NK_OK;
}

static void free_value(struct nk_buf *value)
{
    if (value != NULL) {
        nk_buf_deinit(value);
        nk_free(value);
    }
}

static enum nk_err meta_get(void *ctx, struct nk_bytes key, struct nk_buf *out_value)
{
    struct sim_meta *meta = ctx;
    bool applied;
    enum nk_err err = begin_call(meta, SIM_META_GET, &applied);
    const struct nk_buf *value = nk_map_get(&meta->entries, key);
    if (err != NK_OK || value == NULL) {
        return err != NK_OK ? err : NK_NOT_FOUND;
    }
    nk_buf_clear(out_value);
    nk_buf_append(out_value, nk_buf_bytes(value));
    return NK_OK;
}

static enum nk_err meta_put(void *ctx, struct nk_bytes key, struct nk_bytes bytes)
{
    struct sim_meta *meta = ctx;
    bool applied;
    enum nk_err err = begin_call(meta, SIM_META_PUT, &applied);
    if (applied) {
        struct nk_buf *value = nk_alloc_zero(1, sizeof *value);
        nk_buf_append(value, bytes);
        free_value(nk_map_put(&meta->entries, key, value));
    }
    return err;
}

static enum nk_err meta_remove(void *ctx, struct nk_bytes key)
{
    struct sim_meta *meta = ctx;
    bool applied;
    enum nk_err err = begin_call(meta, SIM_META_REMOVE, &applied);
    if (applied) {
        free_value(nk_map_remove(&meta->entries, key));
    }
    return err;
}

/* Returns the smallest key after `after` that has the prefix. A linear scan is sufficient because
 * there are few keys. */
static struct nk_map_entry *next_in_order(struct nk_map *entries, struct nk_bytes prefix,
                                          const struct nk_map_entry *after)
{
    struct nk_map_entry *best = NULL;
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(entries, &position)) != NULL) {
        struct nk_bytes key = nk_bytes_of(entry->key, entry->key_size);
        bool already_visited =
            after != NULL && nk_bytes_compare(key, nk_bytes_of(after->key, after->key_size)) <= 0;
        if (nk_bytes_starts_with(key, prefix) && !already_visited &&
            (best == NULL || nk_bytes_compare(key, nk_bytes_of(best->key, best->key_size)) < 0)) {
            best = entry;
        }
    }
    return best;
}

static enum nk_err
meta_list(void *ctx, struct nk_bytes prefix,
          void (*visit)(void *visitor, struct nk_bytes key, struct nk_bytes value), void *visitor)
{
    struct sim_meta *meta = ctx;
    bool applied;
    enum nk_err err = begin_call(meta, SIM_META_LIST, &applied);
    struct nk_map_entry *entry = err == NK_OK ? next_in_order(&meta->entries, prefix, NULL) : NULL;
    while (entry != NULL) {
        visit(visitor, nk_bytes_of(entry->key, entry->key_size), nk_buf_bytes(entry->value));
        entry = next_in_order(&meta->entries, prefix, entry);
    }
    return err;
}

void sim_meta_init(struct sim_meta *meta)
{
    *meta = (struct sim_meta){0};
    nk_map_init(&meta->entries);
}

void sim_meta_deinit(struct sim_meta *meta)
{
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&meta->entries, &position)) != NULL) {
        free_value(entry->value);
    }
    nk_map_deinit(&meta->entries);
}

void sim_meta_clear(struct sim_meta *meta)
{
    sim_meta_deinit(meta);
    nk_map_init(&meta->entries);
}

void sim_meta_copy(struct sim_meta *from, struct sim_meta *to)
{
    sim_meta_clear(to);
    size_t position = 0;
    struct nk_map_entry *entry;
    while ((entry = nk_map_next(&from->entries, &position)) != NULL) {
        struct nk_buf *value = nk_alloc_zero(1, sizeof *value);
        nk_buf_append(value, nk_buf_bytes(entry->value));
        (void)nk_map_put(&to->entries, nk_bytes_of(entry->key, entry->key_size), value);
    }
}

struct nk_meta sim_meta_handle(struct sim_meta *meta)
{
    static const struct nk_meta_ops ops = {meta_get, meta_put, meta_remove, meta_list};
    return (struct nk_meta){&ops, meta};
}

/* ---- Service context ---- */

void sim_context_open(struct nk_service_context *context, const char *role)
{
    context->budget = nk_budget_new(NK_GATEWAY_CLIENT_BYTES_MAX, UINT16_MAX, NULL);
    nk_registry_open(&context->metrics);
    nk_health_open(&context->env->clock, role, context->config->node_id,
                   context->config->cluster.total_shards, &context->health);
}

void sim_context_close(struct nk_service_context *context)
{
    if (context->metrics != NULL) {
        nk_registry_close(&context->metrics);
        nk_health_close(&context->health);
        nk_budget_free(&context->budget);
    }
}

#include "services/gateway/watch_kinds.h"

#include <stdio.h>

#include "services/gateway/request/status.h"
#include "services/gateway/state.h"
#include "services/gateway/watch/messages.h"

static enum nk_err authorize_cluster_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    struct nk_text text;
    nk_text_init(&text, watch->text, sizeof watch->text);
    return gateway_authorizer_check(gateway->authorizer, &watch->caller, GATEWAY_PERMISSION_VIEW,
                                    (struct nk_bytes){0}, &text);
}

static enum nk_err add_cluster_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    cluster_watches_add(gateway->cluster_watches, watch);
    return NK_OK;
}

static void remove_cluster_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    cluster_watches_remove(gateway->cluster_watches, watch);
}

static void reclaim_key_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    key_watches_fail(gateway->key_watches, watch, NK_BUSY, GATEWAY_RECLAIMED_TEXT);
}

static bool consume_key_watch(struct gateway *gateway, struct gateway_watch *watch, size_t size)
{
    return key_watches_consumed(gateway->key_watches, watch, size);
}

static enum nk_err add_key_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    return key_watches_add(gateway->key_watches, watch, gateway_now_us(gateway));
}

static void remove_key_watch(struct gateway *gateway, struct gateway_watch *watch)
{
    key_watches_remove(gateway->key_watches, watch);
}

static enum nk_err add_lock_wait(struct gateway *gateway, struct gateway_watch *watch)
{
    return lock_waits_add(gateway->lock_waits, watch);
}

static void remove_lock_wait(struct gateway *gateway, struct gateway_watch *watch)
{
    lock_waits_remove(gateway->lock_waits, watch);
}

/* Validates and authorizes a Heartbeat stream. A missing or stale user list is no evidence against
 * the credentials, and the stream is checked again when the list arrives. */
static enum nk_err authorize_heartbeat_stream(struct gateway *gateway, struct gateway_watch *watch)
{
    char message[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, message, sizeof message);
    enum nk_err err = heartbeat_request_validate(watch->message, &text);
    if (err == NK_OK) {
        err = gateway_authorizer_check(gateway->authorizer, &watch->caller, GATEWAY_PERMISSION_VIEW,
                                       (struct nk_bytes){0}, &text);
    }
    if (err == NK_OK || err == NK_UNAVAILABLE) {
        return NK_OK;
    }
    nk_text_init(&text, watch->text, sizeof watch->text);
    gateway_status_text(gateway_status_of(err), message, &text);
    return err;
}

static enum nk_err add_heartbeat_stream(struct gateway *gateway, struct gateway_watch *watch)
{
    watch->entry = gateway;
    nk_gauge_add(&gateway->metrics.heartbeat_streams, 1);
    return NK_OK;
}

static void remove_heartbeat_stream(struct gateway *gateway, struct gateway_watch *watch)
{
    watch->entry = NULL;
    nk_gauge_add(&gateway->metrics.heartbeat_streams, -1);
}

static bool consume_etcd_stream(struct gateway *gateway, struct gateway_watch *watch, size_t size)
{
    return etcd_watches_consumed(gateway->etcd_watches, watch, size);
}

static enum nk_err add_etcd_stream(struct gateway *gateway, struct gateway_watch *watch)
{
    return etcd_watches_add(gateway->etcd_watches, watch);
}

static void remove_etcd_stream(struct gateway *, struct gateway_watch *watch)
{
    etcd_watches_remove(watch);
}

static const struct watch_kind watch_kinds[] = {
    [GATEWAY_WATCH_CLUSTER] = {NK_UNAVAILABLE, "NOT_LEADER: the gateway is shutting down",
                               .authorize = authorize_cluster_watch, .add = add_cluster_watch,
                               .remove = remove_cluster_watch},
    [GATEWAY_WATCH_KEYS] = {NK_INTERRUPTED, KEY_WATCHES_STOPPING_TEXT, .is_rate_limited = true,
                            .permission = GATEWAY_PERMISSION_READ, .reclaim = reclaim_key_watch,
                            .consumed = consume_key_watch, .add = add_key_watch,
                            .remove = remove_key_watch},
    [GATEWAY_WATCH_LOCK] = {NK_INTERRUPTED, GATEWAY_STOPPING_TEXT,
                            .permission = GATEWAY_PERMISSION_READ,
                            .heartbeat = lock_waits_heartbeat, .add = add_lock_wait,
                            .remove = remove_lock_wait},
    [GATEWAY_WATCH_HEARTBEAT] = {NK_INTERRUPTED, GATEWAY_STOPPING_TEXT, .ignores_user_list = true,
                                 .authorize = authorize_heartbeat_stream,
                                 .add = add_heartbeat_stream, .remove = remove_heartbeat_stream},
    [GATEWAY_WATCH_ETCD] = {NK_INTERRUPTED, GATEWAY_STOPPING_TEXT,
                            .permission = GATEWAY_PERMISSION_KEYSPACE,
                            .consumed = consume_etcd_stream, .add = add_etcd_stream,
                            .remove = remove_etcd_stream},
};
static_assert(NK_COUNT_OF(watch_kinds) == GATEWAY_WATCH_KIND_COUNT, "every kind needs a row");

const struct watch_kind *watch_kind_of(const struct gateway_watch *watch)
{
    return &watch_kinds[watch->kind];
}

enum nk_err watch_set_stopping(struct gateway_watch *watch)
{
    (void)snprintf(watch->text, sizeof watch->text, "%s", watch_kind_of(watch)->stopping_text);
    return watch_kind_of(watch)->stopping_err;
}

enum nk_err watch_set_overloaded(struct gateway_watch *watch, const char *message)
{
    struct nk_text text;
    nk_text_init(&text, watch->text, sizeof watch->text);
    gateway_status_text(gateway_status_of(NK_BUSY), message, &text);
    return NK_BUSY;
}

/* A watcher follows all keys, so it must receive every revision. It resumes after its last revision
 * when its stream ends, and sometimes goes back to an earlier one. */

#include "proto/binary.h"
#include "tests/sim/cluster/swarm/keyspace.h"

static struct sim_process *gateway_of(const struct keyspace_watcher *watcher)
{
    return &watcher->via->node->processes[SIM_GATEWAY];
}

static void check_events(struct keyspace_watcher *watcher,
                         const Etcdserverpb__WatchResponse *response)
{
    struct keyspace *keyspace = watcher->keyspace;
    for (size_t i = 0; i < response->n_events;) {
        int64_t revision = response->events[i]->kv->mod_revision;
        struct keyspace_changes changes = {0};
        for (; i < response->n_events && response->events[i]->kv->mod_revision == revision; i++) {
            const Mvccpb__Event *event = response->events[i];
            bool is_imported = nk_bytes_equal(nk_bytes_of_binary(event->kv->key),
                                              nk_bytes_of_string(IMPORTED_KEY));
            if (!is_imported && !lockers_observe_event(keyspace, event)) {
                keyspace_add_change(keyspace, event->kv,
                                    event->type == MVCCPB__EVENT__EVENT_TYPE__DELETE, &changes);
            }
        }
        if (revision != watcher->revision + 1) {
            sim_fail(keyspace->swarm->scenario.world, SIM_CHECK_WATCH,
                     "a watch received revision %" PRId64 " after revision %" PRId64, revision,
                     watcher->revision);
        }
        watcher->revision = revision;
        keyspace_learn(keyspace, revision, &changes);
        keyspace_observe(keyspace, (struct keyspace_moment){0}, revision);
        keyspace->swarm->coverage->counts[EVENT_KEYSPACE_EVENT_VERIFIED]++;
    }
}

static void check_progress(struct keyspace_watcher *watcher, int64_t revision)
{
    struct swarm *swarm = watcher->keyspace->swarm;
    if (revision > watcher->revision) {
        sim_fail(swarm->scenario.world, SIM_CHECK_WATCH,
                 "a watch received progress up to revision %" PRId64
                 ", but events only up to revision %" PRId64,
                 revision, watcher->revision);
    }
    swarm->coverage->counts[EVENT_KEYSPACE_PROGRESS_VERIFIED]++;
}

static void close_stream(struct keyspace_watcher *watcher)
{
    if (watcher->via != NULL && !watcher->is_closing) {
        watcher->is_closing = true;
        gateway_watch_close(gateway_of(watcher)->role, &watcher->stream);
    }
}

static void on_etcd_response(struct gateway_watch *stream, struct nk_bytes packed)
{
    struct keyspace_watcher *watcher = NK_CONTAINER_OF(stream, struct keyspace_watcher, stream);
    if (watcher->is_closing || gateway_of(watcher)->terminating) {
        return;
    }
    watcher->unconsumed_bytes += packed.size;
    Etcdserverpb__WatchResponse *response =
        etcdserverpb__watch_response__unpack(NULL, packed.size, packed.data);
    NK_ASSERT(response != NULL);
    if (response->canceled) {
        swarm_count(watcher->keyspace->swarm, EVENT_KEYSPACE_WATCH_COMPACTED);
        watcher->revision = 0;
        close_stream(watcher);
    } else if (response->created) {
        keyspace_observe(watcher->keyspace, watcher->sent, response->header->revision);
        watcher->revision = watcher->revision != 0 ? watcher->revision : response->header->revision;
    } else if (response->n_events > 0) {
        check_events(watcher, response);
    } else {
        check_progress(watcher, response->header->revision);
    }
    etcdserverpb__watch_response__free_unpacked(response, NULL);
}

static void on_etcd_stream_closed(struct gateway_watch *stream, enum nk_err)
{
    struct keyspace_watcher *watcher = NK_CONTAINER_OF(stream, struct keyspace_watcher, stream);
    frontend_watch_closed(gateway_of(watcher), &watcher->connection, stream);
    watcher->via = NULL;
}

static void open_etcd_stream(struct keyspace_watcher *watcher)
{
    struct swarm *swarm = watcher->keyspace->swarm;
    struct machine *via = machines_draw_running(&swarm->scenario);
    if (via == NULL || via->node->processes[SIM_GATEWAY].role == NULL) {
        return;
    }
    int64_t revision = watcher->revision;
    if (swarm_chance(swarm, 20) && revision > 1) {
        int64_t earlier = revision - (int64_t)nk_prng_below(swarm->scenario.prng,
                                                            nk_min_u64((uint64_t)revision, 100));

        /* An unknown revision may be a floor, which has no event and no predecessor. */
        revision = keyspace_knows(watcher->keyspace, earlier + 1) ? earlier : revision;
    }
    *watcher = (struct keyspace_watcher){
        .keyspace = watcher->keyspace,
        .via = via,
        .stream = {.kind = GATEWAY_WATCH_ETCD,
                   .changed = on_etcd_response,
                   .closed = on_etcd_stream_closed},
        .revision = revision,
    };
    frontend_open_watch(gateway_of(watcher), &watcher->connection, &watcher->stream);
}

/* Requests the watch, and from then on its progress. */
static void send_request(struct keyspace_watcher *watcher)
{
    Etcdserverpb__WatchRequest request = ETCDSERVERPB__WATCH_REQUEST__INIT;
    Etcdserverpb__WatchProgressRequest progress = ETCDSERVERPB__WATCH_PROGRESS_REQUEST__INIT;
    Etcdserverpb__WatchCreateRequest create = ETCDSERVERPB__WATCH_CREATE_REQUEST__INIT;
    if (watcher->has_requested_watch) {
        request.request_union_case = ETCDSERVERPB__WATCH_REQUEST__REQUEST_UNION_PROGRESS_REQUEST;
        request.progress_request = &progress;
    } else {
        create.key = nk_binary_of(nk_bytes_of_string("a"));
        create.range_end = nk_binary_of(nk_bytes_of_string(IMPORTED_KEY "0"));
        create.start_revision = watcher->revision != 0 ? watcher->revision + 1 : 0;
        create.progress_notify = true;
        create.prev_kv = swarm_chance(watcher->keyspace->swarm, 50);
        request.request_union_case = ETCDSERVERPB__WATCH_REQUEST__REQUEST_UNION_CREATE_REQUEST;
        request.create_request = &create;
    }
    watcher->has_requested_watch = true;
    watcher->sent = keyspace_now(watcher->keyspace);
    watcher->call = call_on_stream(watcher->via, &watcher->stream, &request.base);
}

void keyspace_watcher_step(struct keyspace_watcher *watcher)
{
    struct swarm *swarm = watcher->keyspace->swarm;
    if (watcher->call != NULL && call_result(watcher->call) != CALL_PENDING) {
        if (call_result(watcher->call) == CALL_FAILED) {
            close_stream(watcher);
        }
        call_close(&watcher->call);
    }

    /* The stream is reused only after its last request has completed. */
    if (watcher->via == NULL && watcher->call == NULL && swarm_chance(swarm, 3)) {
        open_etcd_stream(watcher);
    }
    if (watcher->via == NULL || watcher->is_closing) {
        return;
    }
    if (watcher->unconsumed_bytes > 0) {
        gateway_watch_consumed(gateway_of(watcher)->role, &watcher->stream,
                               watcher->unconsumed_bytes);
        watcher->unconsumed_bytes = 0;
    }
    if (nk_prng_chance(swarm->scenario.prng, 5000)) {
        close_stream(watcher);
    } else if (watcher->call == NULL && (!watcher->has_requested_watch || swarm_chance(swarm, 3))) {
        send_request(watcher);
    }
}

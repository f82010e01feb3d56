/* The clients of etcd's Lock service, which contend for one lock. Each acquisition has its own
 * lease, and therefore its own key. After a successful Lock and Unlock, the lease stays alive as
 * that of a session would, and its key must never be put again. After a failure, the client revokes
 * its lease, because its key may have remained in the queue. */

#include "common/base/alloc.h"
#include "proto/binary.h"
#include "proto/etcd/v3/lock.pb-c.h"
#include "tests/sim/cluster/swarm/keyspace.h"

/* The TTL, less an allowance for the drift of the clocks. */
#define LEASE_LIFETIME_US (LOCK_TTL_S * NK_US_PER_SEC / 10 * 9)

/* Each field is 0 until the revision is known. */
struct lock_acquisition {
    int64_t last_put_revision;
    int64_t unlock_revision;
};

static struct sim_world *world_of(const struct keyspace *keyspace)
{
    return keyspace->swarm->scenario.world;
}

/* An event and the response to Unlock may arrive in either order, so both call this function. */
static void check_release(struct keyspace *keyspace, const struct lock_acquisition *acquisition)
{
    if (acquisition->unlock_revision != 0 &&
        acquisition->last_put_revision > acquisition->unlock_revision) {
        sim_fail(world_of(keyspace), SIM_CHECK_LOCK,
                 "a lock that was released at revision %" PRId64 " came back at revision %" PRId64,
                 acquisition->unlock_revision, acquisition->last_put_revision);
    }
}

bool lockers_observe_event(struct keyspace *keyspace, const Mvccpb__Event *event)
{
    if (!nk_bytes_starts_with(nk_bytes_of_binary(event->kv->key),
                              nk_bytes_of_string(LOCK_PREFIX))) {
        return false;
    }
    if (event->type == MVCCPB__EVENT__EVENT_TYPE__PUT) {
        NK_ASSERT(event->kv->lease > 0 && (size_t)event->kv->lease <= keyspace->acquisition_count);
        struct lock_acquisition *acquisition = &keyspace->acquisitions[event->kv->lease - 1];
        if (event->kv->mod_revision > acquisition->last_put_revision) {
            acquisition->last_put_revision = event->kv->mod_revision;
        }
        check_release(keyspace, acquisition);
    }
    return true;
}

/* A client holds the lock from the response to Lock until it sends Unlock, unless its lease may
 * have expired or its key may have been discarded. */
static bool holds_lock(const struct keyspace *keyspace, const struct locker *locker)
{
    return locker->next_op == GATEWAY_OP_ETCD_UNLOCK && locker->call == NULL &&
           !keyspace->is_replaced && locker->granted_us > keyspace->unstable_us &&
           world_of(keyspace)->now_us < locker->granted_us + LEASE_LIFETIME_US;
}

static void send_locker_request(struct keyspace *keyspace, struct locker *locker)
{
    struct machine *via = machines_draw_running(&keyspace->swarm->scenario);
    locker->sent = keyspace_now(keyspace);
    if (locker->next_op == GATEWAY_OP_ETCD_LEASE_GRANT) {
        keyspace->acquisitions =
            nk_grow(keyspace->acquisitions, keyspace->acquisition_count,
                    &keyspace->acquisition_capacity, sizeof *keyspace->acquisitions);
        keyspace->acquisitions[keyspace->acquisition_count++] = (struct lock_acquisition){0};
        Etcdserverpb__LeaseGrantRequest grant = ETCDSERVERPB__LEASE_GRANT_REQUEST__INIT;
        grant.id = locker->lease = (int64_t)keyspace->acquisition_count;
        grant.ttl = LOCK_TTL_S;
        locker->granted_us = locker->sent.time_us;
        locker->call = call_submit(via, locker->next_op, &grant.base);
    } else if (locker->next_op == GATEWAY_OP_ETCD_LOCK) {
        V3lockpb__LockRequest lock = V3LOCKPB__LOCK_REQUEST__INIT;
        lock.name = nk_binary_of(nk_bytes_of_string(LOCK_NAME));
        lock.lease = locker->lease;
        locker->call = call_submit(via, locker->next_op, &lock.base);
    } else if (locker->next_op == GATEWAY_OP_ETCD_UNLOCK) {
        char key[32];
        (void)snprintf(key, sizeof key, LOCK_PREFIX "%" PRIx64, (uint64_t)locker->lease);
        V3lockpb__UnlockRequest unlock = V3LOCKPB__UNLOCK_REQUEST__INIT;
        unlock.key = nk_binary_of(nk_bytes_of_string(key));
        locker->call = call_submit(via, locker->next_op, &unlock.base);
    } else {
        Etcdserverpb__LeaseRevokeRequest revocation = ETCDSERVERPB__LEASE_REVOKE_REQUEST__INIT;
        revocation.id = locker->lease;
        locker->call = call_submit(via, locker->next_op, &revocation.base);
    }
}

static void handle_lock(struct keyspace *keyspace, struct locker *locker, struct nk_arena *arena)
{
    const V3lockpb__LockResponse *lock =
        call_unpack(locker->call, &v3lockpb__lock_response__descriptor, arena);
    keyspace_observe(keyspace, locker->sent, lock->header->revision);
    locker->lock_revision = lock->header->revision;

    /* A response may be delayed, so only the revisions show which client was the later one. */
    for (const struct locker *other = keyspace->lockers;
         other < keyspace->lockers + KEYSPACE_LOCKERS; other++) {
        if (holds_lock(keyspace, other) && other->lock_revision <= locker->lock_revision) {
            sim_fail(world_of(keyspace), SIM_CHECK_LOCK,
                     "a lock was granted at revision %" PRId64 " while it was held",
                     locker->lock_revision);
        }
    }
    keyspace->locked_us = nk_max_u64(keyspace->locked_us, locker->sent.time_us);
}

static void handle_unlock(struct keyspace *keyspace, struct locker *locker, struct nk_arena *arena)
{
    const V3lockpb__UnlockResponse *unlock =
        call_unpack(locker->call, &v3lockpb__unlock_response__descriptor, arena);
    keyspace_observe(keyspace, locker->sent, unlock->header->revision);
    struct lock_acquisition *acquisition = &keyspace->acquisitions[locker->lease - 1];
    acquisition->unlock_revision = unlock->header->revision;
    check_release(keyspace, acquisition);
    keyspace->swarm->coverage->counts[EVENT_LOCK_RELEASED]++;
}

/* Handles a call that has completed or is about to be canceled, and returns the next method. */
static enum gateway_op finish_locker_call(struct keyspace *keyspace, struct locker *locker)
{
    if (call_result(locker->call) != CALL_SUCCEEDED) {
        bool has_no_lease = locker->next_op == GATEWAY_OP_ETCD_LEASE_GRANT ||
                            call_error(locker->call) == NK_NOT_FOUND;
        return has_no_lease ? GATEWAY_OP_ETCD_LEASE_GRANT : GATEWAY_OP_ETCD_LEASE_REVOKE;
    }
    struct nk_arena arena;
    nk_arena_init(&arena, NK_KIB, 0);
    enum gateway_op next_op = GATEWAY_OP_ETCD_LEASE_GRANT;
    if (locker->next_op == GATEWAY_OP_ETCD_LEASE_GRANT) {
        next_op = GATEWAY_OP_ETCD_LOCK;
    } else if (locker->next_op == GATEWAY_OP_ETCD_LOCK) {
        handle_lock(keyspace, locker, &arena);
        next_op = GATEWAY_OP_ETCD_UNLOCK;
    } else if (locker->next_op == GATEWAY_OP_ETCD_UNLOCK) {
        handle_unlock(keyspace, locker, &arena);
    }
    nk_arena_deinit(&arena);
    return next_op;
}

void locker_step(struct keyspace *keyspace, struct locker *locker)
{
    struct nk_prng *prng = keyspace->swarm->scenario.prng;
    if (locker->call != NULL &&
        (call_result(locker->call) != CALL_PENDING || nk_prng_chance(prng, 2000))) {
        locker->next_op = finish_locker_call(keyspace, locker);
        call_close(&locker->call);
    } else if (locker->call == NULL && !keyspace->lockers_are_idle &&
               swarm_chance(keyspace->swarm, 10)) {
        send_locker_request(keyspace, locker);
    }
}

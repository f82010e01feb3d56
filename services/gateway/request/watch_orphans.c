#include "services/gateway/request/watch_orphans.h"

#include "common/base/assert.h"
#include "common/base/units.h"

/* The approximate size of a frontend's record of a response, including a status message. */
#define ORPHAN_OVERHEAD_BYTES ((size_t)384)

/* An owner with no more than this size is never aborted, because the limits on calls and streams
 * bound the memory of such owners. */
#define OWNER_SMALL_BYTES     ((size_t)(16 * NK_KIB))

void watch_orphans_init(struct watch_orphans *orphans, size_t bytes_max)
{
    *orphans = (struct watch_orphans){.lock = PTHREAD_MUTEX_INITIALIZER, .bytes_max = bytes_max};
    nk_list_init(&orphans->owners);
}

void watch_orphans_deinit(struct watch_orphans *orphans)
{
    NK_ASSERT(orphans->bytes == 0);
    (void)pthread_mutex_destroy(&orphans->lock);
}

void watch_orphans_remove_limit(struct watch_orphans *orphans)
{
    (void)pthread_mutex_lock(&orphans->lock);
    orphans->bytes_max = SIZE_MAX;
    (void)pthread_mutex_unlock(&orphans->lock);
}

void watch_orphan_owner_init(struct watch_orphan_owner *owner, struct watch_orphans *all,
                             void (*abort)(struct watch_orphan_owner *owner))
{
    *owner = (struct watch_orphan_owner){.all = all, .abort = abort};
    nk_list_init(&owner->link);
    nk_list_init(&owner->orphans);
}

static void charge_orphan(struct watch_orphan *orphan)
{
    struct watch_orphan_owner *owner = orphan->owner;
    nk_list_append(&owner->orphans, &orphan->link);
    owner->bytes += ORPHAN_OVERHEAD_BYTES + orphan->body->size;
    owner->all->bytes += ORPHAN_OVERHEAD_BYTES;
    for (size_t i = 0; i < orphan->body->part_count; i++) {
        struct watch_buffer *part = orphan->body->parts[i];
        owner->all->bytes += sizeof part + (part->orphan_count++ == 0 ? part->size : 0);
    }
}

static void uncharge_orphan(struct watch_orphan *orphan)
{
    struct watch_orphan_owner *owner = orphan->owner;
    nk_list_remove(&orphan->link);
    owner->bytes -= ORPHAN_OVERHEAD_BYTES + orphan->body->size;
    owner->all->bytes -= ORPHAN_OVERHEAD_BYTES;
    for (size_t i = 0; i < orphan->body->part_count; i++) {
        struct watch_buffer *part = orphan->body->parts[i];
        owner->all->bytes -= sizeof part + (--part->orphan_count == 0 ? part->size : 0);
    }
}

/* Aborts owners until the orphans fit. Their memory counts as free at once, because further owners
 * would otherwise be aborted until the frontend has reacted. */
static void enforce_orphan_limit(struct watch_orphans *orphans)
{
    NK_LIST_FOR_EACH_SAFE (struct watch_orphan_owner, owner, &orphans->owners, link) {
        if (orphans->bytes <= orphans->bytes_max) {
            break;
        }
        if (owner->bytes > OWNER_SMALL_BYTES) {
            NK_LIST_FOR_EACH_SAFE (struct watch_orphan, orphan, &owner->orphans, link) {
                uncharge_orphan(orphan);
            }
            nk_list_remove(&owner->link);
            owner->is_aborted = true;
            owner->abort(owner);
        }
    }
}

void watch_orphan_add(struct watch_orphan *orphan, struct watch_orphan_owner *owner,
                      const struct watch_response *body)
{
    struct watch_orphans *orphans = owner->all;
    *orphan = (struct watch_orphan){.owner = owner, .body = body};
    nk_list_init(&orphan->link);
    (void)pthread_mutex_lock(&orphans->lock);
    if (!owner->is_aborted) {
        if (!nk_list_linked(&owner->link)) {
            nk_list_append(&orphans->owners, &owner->link);
        }
        charge_orphan(orphan);
        enforce_orphan_limit(orphans);
    }
    (void)pthread_mutex_unlock(&orphans->lock);
}

void watch_orphan_remove(struct watch_orphan *orphan)
{
    struct watch_orphan_owner *owner = orphan->owner;
    if (owner == NULL) {
        return;
    }
    (void)pthread_mutex_lock(&owner->all->lock);
    if (!owner->is_aborted) {
        uncharge_orphan(orphan);
        nk_list_remove(&owner->link);
        if (!nk_list_empty(&owner->orphans)) {
            nk_list_append(&owner->all->owners, &owner->link);
        }
    }
    (void)pthread_mutex_unlock(&owner->all->lock);
    orphan->owner = NULL;
}

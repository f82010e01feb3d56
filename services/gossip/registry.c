#include "registry.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/text.h"

#define LEASE_US        (GOSSIP_LEASE_MS * NK_US_PER_MS)
#define FORGET_AFTER_US (GOSSIP_FORGET_AFTER_MS * NK_US_PER_MS)

#define NAME_BYTES_MAX                                                                             \
    (sizeof((struct nk_cluster_member *)0)->node_id + sizeof((struct nk_cluster_member *)0)->role)

/* "node_id/role": neither part can hold a slash. */
static struct nk_bytes name_of(const char *node_id, const char *role, char *memory)
{
    struct nk_text name;
    nk_text_init(&name, memory, NAME_BYTES_MAX);
    nk_text_add(&name, node_id);
    nk_text_add(&name, "/");
    nk_text_add(&name, role);
    return nk_bytes_of(name.data, name.size);
}

void gossip_registry_init(struct gossip_registry *registry)
{
    nk_map_init(&registry->registrations);
}

void gossip_registry_deinit(struct gossip_registry *registry)
{
    size_t position = 0;
    for (struct gossip_registration *registration = gossip_registry_next(registry, &position);
         registration != NULL; registration = gossip_registry_next(registry, &position)) {
        nk_free(registration);
    }
    nk_map_deinit(&registry->registrations);
}

struct gossip_registration *gossip_registry_find(struct gossip_registry *registry,
                                                 const char *node_id, const char *role)
{
    char memory[NAME_BYTES_MAX];
    return nk_map_get(&registry->registrations, name_of(node_id, role, memory));
}

struct gossip_registration *gossip_registry_next(const struct gossip_registry *registry,
                                                 size_t *position)
{
    struct nk_map_entry *entry = nk_map_next(&registry->registrations, position);
    return entry != NULL ? entry->value : NULL;
}

void gossip_registry_remove(struct gossip_registry *registry,
                            struct gossip_registration *registration)
{
    char memory[NAME_BYTES_MAX];
    (void)nk_map_remove(&registry->registrations,
                        name_of(registration->member.node_id, registration->member.role, memory));
    nk_free(registration);
}

/* ---- Registering ---- */

/* NULL: too many. */
static struct gossip_registration *add(struct gossip_registry *registry,
                                       const struct nk_cluster_member *member)
{
    if (registry->registrations.count >= NK_MEMBERS_MAX - 1) { /* gossip itself is one more */
        return NULL;
    }
    struct gossip_registration *registration = nk_alloc_zero(1, sizeof *registration);
    registration->member = *member;
    char memory[NAME_BYTES_MAX];
    (void)nk_map_put(&registry->registrations, name_of(member->node_id, member->role, memory),
                     registration);
    return registration;
}

/* What `member` means for a registration that is here, in the order of what matters most. */
static enum gossip_registered compare(const struct gossip_registration *registration,
                                      const struct nk_cluster_member *member)
{
    const struct nk_cluster_member *known = &registration->member;
    if (known->incarnation != member->incarnation) {
        return GOSSIP_REGISTERED_REBORN;
    }
    if (memcmp(known, member, sizeof *known) == 0) {
        return GOSSIP_REGISTERED_SAME;
    }
    bool back = known->state == NK_MEMBER_FAILED && member->state != NK_MEMBER_FAILED;
    return back ? GOSSIP_REGISTERED_BACK : GOSSIP_REGISTERED_CHANGED;
}

/* Whether a new process may replace one whose lease runs.  One process at a time can lock the same
 * data, so with the same data the new process is the later one.  With other data it is another
 * process, whatever its incarnation, and must not replace the one that serves. */
static bool may_replace(const struct nk_cluster_member *known,
                        const struct nk_cluster_member *member)
{
    return known->store == member->store && known->incarnation <= member->incarnation;
}

static bool is_local_address(const char *bus_address)
{
    return strncmp(bus_address, "ipc:", 4) == 0;
}

/* Returns the length of a bus address without its port. */
static size_t host_length(const char *bus_address)
{
    const char *colon = strrchr(bus_address, ':');
    return colon != NULL ? (size_t)(colon - bus_address) : 0;
}

/* The lock on a data directory excludes only processes on the same machine. A shardhost with the
 * same store on another machine may be a clone, so it must wait until the lease has expired. */
static bool may_be_clone(const struct nk_cluster_member *known,
                         const struct nk_cluster_member *member)
{
    size_t length = host_length(member->bus_address);

    /* A clone advertises the same host as the original, so the source addresses are compared
     * too. */
    bool other_source = nk_endpoint_has_ip(&known->host_ip) &&
                        nk_endpoint_has_ip(&member->host_ip) &&
                        !nk_endpoint_equal(&known->host_ip, &member->host_ip);
    return member->store != 0 && known->incarnation != member->incarnation &&
           !is_local_address(member->bus_address) &&
           (other_source || length != host_length(known->bus_address) ||
            memcmp(known->bus_address, member->bus_address, length) != 0);
}

/* A gateway or admin has no store.  Its predecessor is known to be gone if it has the same HTTP
 * address, or if norikv-server has started it.  Any other one may belong to a second node. */
static bool is_same_node(const struct nk_cluster_member *known,
                         const struct nk_cluster_member *member)
{
    return member->store != 0 || member->supervised || known->incarnation == member->incarnation ||
           strcmp(known->http_address, member->http_address) == 0;
}

enum nk_err gossip_registry_register(struct gossip_registry *registry,
                                     const struct nk_cluster_member *member, uint64_t now_us,
                                     enum gossip_registered *out_what)
{
    NK_ASSERT(member->state == NK_MEMBER_ALIVE);
    struct gossip_registration *registration =
        gossip_registry_find(registry, member->node_id, member->role);
    enum gossip_registered what = GOSSIP_REGISTERED_NEW;
    if (registration == NULL) {
        registration = add(registry, member);
        if (registration == NULL) {
            return NK_BUSY;
        }
    } else {
        /* A process that is known only from meta may have ended long ago, so any claim replaces
         * it. */
        if (registration->here && registration->member.state == NK_MEMBER_ALIVE &&
            !(may_replace(&registration->member, member) &&
              is_same_node(&registration->member, member) &&
              !may_be_clone(&registration->member, member))) {
            return NK_CONFLICT;
        }
        what = compare(registration, member);
    }
    if (!registration->here || what == GOSSIP_REGISTERED_REBORN) {
        registration->reported = false;
        registration->reports = 0;
        registration->report_lost = false;
    }
    registration->unsaved |= what != GOSSIP_REGISTERED_SAME && what != GOSSIP_REGISTERED_BACK;
    registration->member = *member;
    registration->removed = false;
    registration->home[0] = '\0';
    registration->here = true;
    registration->due_us = now_us + LEASE_US;
    *out_what = what;
    return NK_OK;
}

/* A process that lives has moved to a new home if that says that it lives, too. */
static bool may_move(const struct gossip_registration *registration, const char *home,
                     const struct nk_cluster_member *member)
{
    return strcmp(registration->home, home) == 0 || !registration->here ||
           registration->member.state == NK_MEMBER_FAILED ||
           (member->state != NK_MEMBER_FAILED && may_replace(&registration->member, member));
}

enum nk_err gossip_registry_learn(struct gossip_registry *registry, const char *home,
                                  const struct nk_cluster_member *member, uint64_t now_us,
                                  enum gossip_registered *out_what)
{
    struct gossip_registration *registration =
        gossip_registry_find(registry, member->node_id, member->role);
    *out_what = GOSSIP_REGISTERED_NEW;
    if (registration == NULL) {
        registration = add(registry, member);
        if (registration == NULL) {
            return NK_BUSY;
        }
    } else if (!may_move(registration, home, member)) {
        return NK_CONFLICT;
    } else {
        *out_what = compare(registration, member);
    }
    registration->unsaved |=
        *out_what != GOSSIP_REGISTERED_SAME && *out_what != GOSSIP_REGISTERED_BACK;
    registration->member = *member;
    memcpy(registration->home, home, strlen(home) + 1);
    registration->here = true;
    registration->reported = true; /* its shards come with it */
    bool failed = member->state == NK_MEMBER_FAILED;
    if (!failed) {
        registration->due_us = UINT64_MAX;
        registration->removed = false;
    } else if (*out_what != GOSSIP_REGISTERED_SAME) {
        registration->due_us = now_us + FORGET_AFTER_US;
    }
    return NK_OK;
}

void gossip_registry_leave(struct gossip_registration *registration, uint64_t now_us)
{
    if (registration->member.state != NK_MEMBER_FAILED) {
        registration->due_us = nk_min_u64(registration->due_us, now_us + LEASE_US);
    }
}

enum nk_err gossip_registry_heartbeat(struct gossip_registry *registry, const char *node_id,
                                      const char *role, uint64_t incarnation, uint64_t now_us)
{
    struct gossip_registration *registration = gossip_registry_find(registry, node_id, role);
    if (registration == NULL || !registration->here || registration->home[0] != '\0' ||
        registration->member.state != NK_MEMBER_ALIVE ||
        registration->member.incarnation < incarnation) {
        return NK_NOT_FOUND;
    }
    if (registration->member.incarnation > incarnation) {
        return NK_CONFLICT;
    }
    registration->due_us = now_us + LEASE_US;
    return NK_OK;
}

enum nk_err gossip_registry_remember(struct gossip_registry *registry,
                                     const struct nk_cluster_member *member, uint64_t now_us)
{
    struct gossip_registration *registration = add(registry, member);
    if (registration == NULL) {
        return NK_BUSY;
    }
    registration->due_us = now_us + LEASE_US;
    return NK_OK;
}

/* ---- Nodes that are down ---- */

static bool is_shardhost(const struct gossip_registration *registration)
{
    return strcmp(registration->member.role, "shardhost") == 0;
}

static bool was_removed(const struct gossip_registry *registry, uint64_t store)
{
    size_t position = 0;
    for (const struct gossip_registration *other = gossip_registry_next(registry, &position);
         other != NULL; other = gossip_registry_next(registry, &position)) {
        for (size_t i = 0; i < other->member.removed_count; i++) {
            if (other->member.removed_stores[i] == store) {
                return true;
            }
        }
    }
    return false;
}

void gossip_registry_dismiss(struct gossip_registry *registry, uint64_t now_us)
{
    size_t position = 0;
    for (struct gossip_registration *owner = gossip_registry_next(registry, &position);
         owner != NULL; owner = gossip_registry_next(registry, &position)) {
        if (!is_shardhost(owner) || owner->member.state != NK_MEMBER_FAILED || owner->removed ||
            !was_removed(registry, owner->member.store)) {
            continue;
        }
        owner->removed = true;
        size_t at = 0;
        for (struct gossip_registration *process = gossip_registry_next(registry, &at);
             process != NULL; process = gossip_registry_next(registry, &at)) {
            if (process->member.state == NK_MEMBER_FAILED &&
                strcmp(process->member.node_id, owner->member.node_id) == 0) {
                process->due_us = now_us;
            }
        }
    }
}

static bool is_expected_back(struct gossip_registry *registry, const char *node_id)
{
    static const uint8_t none[sizeof((struct nk_cluster_member *)0)->cluster_id];
    const struct gossip_registration *owner = gossip_registry_find(registry, node_id, "shardhost");
    return owner != NULL && owner->member.state == NK_MEMBER_FAILED && !owner->removed &&
           memcmp(owner->member.cluster_id, none, sizeof none) != 0;
}

/* ---- Time ---- */

void gossip_registry_expire(struct gossip_registry *registry, uint64_t now_us,
                            void (*changed)(void *ctx,
                                            const struct gossip_registration *registration,
                                            bool forgotten),
                            void *ctx)
{
    size_t position = 0;
    for (struct gossip_registration *registration = gossip_registry_next(registry, &position);
         registration != NULL; registration = gossip_registry_next(registry, &position)) {
        if (now_us < registration->due_us) {
            continue;
        }
        bool forgotten = registration->member.state == NK_MEMBER_FAILED;
        if (forgotten && is_expected_back(registry, registration->member.node_id)) {
            registration->due_us = now_us + FORGET_AFTER_US;
            continue;
        }
        registration->member.state = NK_MEMBER_FAILED;
        registration->due_us = now_us + FORGET_AFTER_US;
        changed(ctx, registration, forgotten);
        if (forgotten) {
            gossip_registry_remove(registry, registration);
        }
    }
}

void gossip_registry_extend(struct gossip_registry *registry, uint64_t span_us)
{
    size_t position = 0;
    for (struct gossip_registration *registration = gossip_registry_next(registry, &position);
         registration != NULL; registration = gossip_registry_next(registry, &position)) {
        if (registration->due_us != UINT64_MAX) {
            registration->due_us += span_us;
        }
    }
}

void gossip_registry_keep_remembered(struct gossip_registry *registry, uint64_t until_us)
{
    size_t position = 0;
    struct gossip_registration *registration;
    while ((registration = gossip_registry_next(registry, &position)) != NULL) {
        if (!registration->here && registration->member.state != NK_MEMBER_FAILED) {
            registration->due_us = nk_max_u64(registration->due_us, until_us);
        }
    }
}

uint64_t gossip_registry_next_us(const struct gossip_registry *registry)
{
    uint64_t next_us = UINT64_MAX;
    size_t position = 0;
    for (struct gossip_registration *registration = gossip_registry_next(registry, &position);
         registration != NULL; registration = gossip_registry_next(registry, &position)) {
        next_us = nk_min_u64(next_us, registration->due_us);
    }
    return next_us;
}

bool gossip_registry_incomplete(const struct gossip_registry *registry)
{
    size_t position = 0;
    for (struct gossip_registration *registration = gossip_registry_next(registry, &position);
         registration != NULL; registration = gossip_registry_next(registry, &position)) {
        if (is_shardhost(registration) && !registration->reported) {
            return true;
        }
    }
    return false;
}

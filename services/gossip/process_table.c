#include "process_table.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/text.h"

#define LEASE_US        (GOSSIP_LEASE_MS * NK_US_PER_MS)
#define FORGET_AFTER_US (GOSSIP_FORGET_AFTER_MS * NK_US_PER_MS)

#define NAME_BYTES_MAX                                                                             \
    (sizeof((struct nk_cluster_member *)0)->node_id + sizeof((struct nk_cluster_member *)0)->role)

/* Formats the key "node_id/role", which is unambiguous because neither part can contain a slash. */
static struct nk_bytes format_key(const char *node_id, const char *role, char *memory)
{
    struct nk_text name;
    nk_text_init(&name, memory, NAME_BYTES_MAX);
    nk_text_add(&name, node_id);
    nk_text_add(&name, "/");
    nk_text_add(&name, role);
    return nk_bytes_of(name.data, name.size);
}

void gossip_process_table_init(struct gossip_process_table *table)
{
    nk_map_init(&table->registrations);
}

void gossip_process_table_deinit(struct gossip_process_table *table)
{
    size_t position = 0;
    for (struct gossip_registration *registration = gossip_process_table_next(table, &position);
         registration != NULL; registration = gossip_process_table_next(table, &position)) {
        nk_free(registration);
    }
    nk_map_deinit(&table->registrations);
}

struct gossip_registration *gossip_process_table_find(struct gossip_process_table *table,
                                                      const char *node_id, const char *role)
{
    char memory[NAME_BYTES_MAX];
    return nk_map_get(&table->registrations, format_key(node_id, role, memory));
}

struct gossip_registration *gossip_process_table_next(const struct gossip_process_table *table,
                                                      size_t *position)
{
    struct nk_map_entry *entry = nk_map_next(&table->registrations, position);
    return entry != NULL ? entry->value : NULL;
}

void gossip_process_table_remove(struct gossip_process_table *table,
                                 struct gossip_registration *registration)
{
    char memory[NAME_BYTES_MAX];
    (void)nk_map_remove(&table->registrations, format_key(registration->member.node_id,
                                                          registration->member.role, memory));
    nk_free(registration);
}

/* ---- Registering ---- */

/* Adds a registration. Returns NULL if the table is full. */
static struct gossip_registration *add_registration(struct gossip_process_table *table,
                                                    const struct nk_cluster_member *member)
{
    /* One slot in the view is reserved for this gossip process. */
    if (table->registrations.count >= NK_MEMBERS_MAX - 1) {
        return NULL;
    }
    struct gossip_registration *registration = nk_alloc_zero(1, sizeof *registration);
    registration->member = *member;
    char memory[NAME_BYTES_MAX];
    (void)nk_map_put(&table->registrations, format_key(member->node_id, member->role, memory),
                     registration);
    return registration;
}

bool gossip_member_unchanged(const struct nk_cluster_member *known,
                             const struct nk_cluster_member *member)
{
    /* Comparing bytes cannot miss a field. Different padding only causes an extra update. */
    /* NOLINTNEXTLINE(bugprone-suspicious-memory-comparison) */
    return memcmp(known, member, sizeof *known) == 0;
}

/* Returns the most significant difference between `member` and the existing registration. */
static enum gossip_registered classify_change(const struct gossip_registration *registration,
                                              const struct nk_cluster_member *member)
{
    const struct nk_cluster_member *known = &registration->member;
    if (known->incarnation != member->incarnation) {
        return GOSSIP_REGISTERED_RESTARTED;
    }
    if (gossip_member_unchanged(known, member)) {
        return GOSSIP_REGISTERED_UNCHANGED;
    }
    bool recovered = known->state == NK_MEMBER_FAILED && member->state != NK_MEMBER_FAILED;
    return recovered ? GOSSIP_REGISTERED_RECOVERED : GOSSIP_REGISTERED_CHANGED;
}

/* Returns whether a new process may replace a process whose lease is still valid. Only one process
 * can lock a data directory, so a newer process with the same store must be the successor. A
 * process with a different store must not displace the live process, regardless of its
 * incarnation. */
static bool may_replace(const struct nk_cluster_member *known,
                        const struct nk_cluster_member *member)
{
    return known->store == member->store && known->incarnation <= member->incarnation;
}

static bool is_local_address(const char *bus_address)
{
    return strncmp(bus_address, "ipc:", 4) == 0;
}

uint64_t gossip_local_store(const struct nk_cluster *cluster, const char *node_id)
{
    const struct nk_cluster_member *shardhost = nk_cluster_member(cluster, node_id, "shardhost");
    return shardhost != NULL && is_local_address(shardhost->bus_address) ? shardhost->store : 0;
}

/* Returns the length of a bus address without its port. */
static size_t host_length(const char *bus_address)
{
    const char *colon = strrchr(bus_address, ':');
    return colon != NULL ? (size_t)(colon - bus_address) : 0;
}

/* Returns whether a new shardhost may be running on a copy of the known shardhost's data directory.
 * The data directory lock excludes only processes on the same machine, so a shardhost with the same
 * store ID on another machine may be a clone. Such a shardhost cannot register until the existing
 * lease has expired. */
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

/* Returns whether a new process runs on the same node as the known process. Gateway and admin
 * processes have no store ID to compare. For them, the known process must have exited if both
 * processes have the same HTTP address or if norikv-server started the new process. Otherwise, the
 * new process may belong to a different node. */
static bool is_same_node(const struct nk_cluster_member *known,
                         const struct nk_cluster_member *member)
{
    return member->store != 0 || member->supervised || known->incarnation == member->incarnation ||
           strcmp(known->http_address, member->http_address) == 0;
}

enum nk_err gossip_process_table_register(struct gossip_process_table *table,
                                          const struct nk_cluster_member *member, uint64_t now_us,
                                          enum gossip_registered *out_change)
{
    NK_ASSERT(member->state == NK_MEMBER_ALIVE);
    struct gossip_registration *registration =
        gossip_process_table_find(table, member->node_id, member->role);
    enum gossip_registered change = GOSSIP_REGISTERED_NEW;
    if (registration == NULL) {
        registration = add_registration(table, member);
        if (registration == NULL) {
            return NK_BUSY;
        }
    } else {
        /* A process that was only restored from disk may have exited long ago, so any registration
         * replaces it. */
        if (registration->seen_since_start && registration->member.state == NK_MEMBER_ALIVE &&
            !(may_replace(&registration->member, member) &&
              is_same_node(&registration->member, member) &&
              !may_be_clone(&registration->member, member))) {
            return NK_CONFLICT;
        }
        change = classify_change(registration, member);
    }
    if (!registration->seen_since_start || change == GOSSIP_REGISTERED_RESTARTED) {
        registration->reported = false;
        registration->reports = 0;
        registration->report_lost = false;
    }
    registration->unsaved |=
        change != GOSSIP_REGISTERED_UNCHANGED && change != GOSSIP_REGISTERED_RECOVERED;
    registration->member = *member;
    registration->removed = false;
    registration->owner[0] = '\0';
    registration->seen_since_start = true;
    registration->due_us = now_us + LEASE_US;
    *out_change = change;
    return NK_OK;
}

/* Returns whether the record from the gossip process on node `owner` may replace the existing
 * registration. The registration of a live process is not moved to another gossip process that
 * reports it as failed. */
static bool may_move(const struct gossip_registration *registration, const char *owner,
                     const struct nk_cluster_member *member)
{
    return strcmp(registration->owner, owner) == 0 || !registration->seen_since_start ||
           registration->member.state == NK_MEMBER_FAILED ||
           (member->state != NK_MEMBER_FAILED && may_replace(&registration->member, member));
}

enum nk_err gossip_process_table_learn(struct gossip_process_table *table, const char *owner,
                                       const struct nk_cluster_member *member, uint64_t now_us,
                                       enum gossip_registered *out_change)
{
    struct gossip_registration *registration =
        gossip_process_table_find(table, member->node_id, member->role);
    *out_change = GOSSIP_REGISTERED_NEW;
    if (registration == NULL) {
        registration = add_registration(table, member);
        if (registration == NULL) {
            return NK_BUSY;
        }
    } else if (!may_move(registration, owner, member)) {
        return NK_CONFLICT;
    } else {
        *out_change = classify_change(registration, member);
    }
    registration->unsaved |=
        *out_change != GOSSIP_REGISTERED_UNCHANGED && *out_change != GOSSIP_REGISTERED_RECOVERED;
    registration->member = *member;
    memcpy(registration->owner, owner, strlen(owner) + 1);
    registration->seen_since_start = true;

    /* No separate shard report is expected, because the remote gossip process sends the shards
     * together with the registration. */
    registration->reported = true;
    bool failed = member->state == NK_MEMBER_FAILED;
    if (!failed) {
        registration->due_us = UINT64_MAX;
        registration->removed = false;
    } else if (*out_change != GOSSIP_REGISTERED_UNCHANGED) {
        registration->due_us = now_us + FORGET_AFTER_US;
    }
    return NK_OK;
}

void gossip_process_table_orphan(struct gossip_registration *registration, uint64_t now_us)
{
    if (registration->member.state != NK_MEMBER_FAILED) {
        registration->due_us = nk_min_u64(registration->due_us, now_us + LEASE_US);
    }
}

enum nk_err gossip_process_table_heartbeat(struct gossip_process_table *table, const char *node_id,
                                           const char *role, uint64_t incarnation, uint64_t now_us)
{
    struct gossip_registration *registration = gossip_process_table_find(table, node_id, role);
    if (registration == NULL || !registration->seen_since_start || registration->owner[0] != '\0' ||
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

enum nk_err gossip_process_table_restore(struct gossip_process_table *table,
                                         const struct nk_cluster_member *member, uint64_t now_us)
{
    struct gossip_registration *registration = add_registration(table, member);
    if (registration == NULL) {
        return NK_BUSY;
    }
    registration->due_us = now_us + LEASE_US;
    return NK_OK;
}

/* ---- Offline nodes ---- */

static bool is_shardhost(const struct gossip_registration *registration)
{
    return strcmp(registration->member.role, "shardhost") == 0;
}

static bool was_removed(const struct gossip_process_table *table, uint64_t store)
{
    size_t position = 0;
    for (const struct gossip_registration *other = gossip_process_table_next(table, &position);
         other != NULL; other = gossip_process_table_next(table, &position)) {
        for (size_t i = 0; i < other->member.removed_count; i++) {
            if (other->member.removed_stores[i] == store) {
                return true;
            }
        }
    }
    return false;
}

void gossip_process_table_mark_removed(struct gossip_process_table *table, uint64_t now_us)
{
    size_t position = 0;
    for (struct gossip_registration *shardhost = gossip_process_table_next(table, &position);
         shardhost != NULL; shardhost = gossip_process_table_next(table, &position)) {
        if (shardhost->member.state != NK_MEMBER_FAILED || !is_shardhost(shardhost) ||
            shardhost->removed || !was_removed(table, shardhost->member.store)) {
            continue;
        }
        shardhost->removed = true;
        size_t at = 0;
        for (struct gossip_registration *process = gossip_process_table_next(table, &at);
             process != NULL; process = gossip_process_table_next(table, &at)) {
            if (process->member.state == NK_MEMBER_FAILED &&
                strcmp(process->member.node_id, shardhost->member.node_id) == 0) {
                process->due_us = now_us;
            }
        }
    }
}

static bool is_offline_cluster_node(struct gossip_process_table *table, const char *node_id)
{
    const struct gossip_registration *shardhost =
        gossip_process_table_find(table, node_id, "shardhost");
    return shardhost != NULL && shardhost->member.state == NK_MEMBER_FAILED &&
           !shardhost->removed && nk_cluster_member_has_joined(&shardhost->member);
}

/* ---- Lease expiry ---- */

void gossip_process_table_expire(struct gossip_process_table *table, uint64_t now_us,
                                 void (*changed)(void *ctx,
                                                 const struct gossip_registration *registration,
                                                 bool forgotten),
                                 void *ctx)
{
    size_t position = 0;
    for (struct gossip_registration *registration = gossip_process_table_next(table, &position);
         registration != NULL; registration = gossip_process_table_next(table, &position)) {
        if (now_us < registration->due_us) {
            continue;
        }
        bool forgotten = registration->member.state == NK_MEMBER_FAILED;
        if (forgotten && is_offline_cluster_node(table, registration->member.node_id)) {
            registration->due_us = now_us + FORGET_AFTER_US;
            continue;
        }
        registration->member.state = NK_MEMBER_FAILED;
        registration->due_us = now_us + FORGET_AFTER_US;
        changed(ctx, registration, forgotten);
        if (forgotten) {
            gossip_process_table_remove(table, registration);
        }
    }
}

void gossip_process_table_extend(struct gossip_process_table *table, uint64_t span_us)
{
    size_t position = 0;
    for (struct gossip_registration *registration = gossip_process_table_next(table, &position);
         registration != NULL; registration = gossip_process_table_next(table, &position)) {
        if (registration->due_us != UINT64_MAX) {
            registration->due_us += span_us;
        }
    }
}

void gossip_process_table_extend_restored(struct gossip_process_table *table, uint64_t until_us)
{
    size_t position = 0;
    struct gossip_registration *registration;
    while ((registration = gossip_process_table_next(table, &position)) != NULL) {
        if (!registration->seen_since_start && registration->member.state != NK_MEMBER_FAILED) {
            registration->due_us = nk_max_u64(registration->due_us, until_us);
        }
    }
}

uint64_t gossip_process_table_next_us(const struct gossip_process_table *table)
{
    uint64_t next_us = UINT64_MAX;
    size_t position = 0;
    for (struct gossip_registration *registration = gossip_process_table_next(table, &position);
         registration != NULL; registration = gossip_process_table_next(table, &position)) {
        next_us = nk_min_u64(next_us, registration->due_us);
    }
    return next_us;
}

bool gossip_process_table_incomplete(const struct gossip_process_table *table)
{
    size_t position = 0;
    for (struct gossip_registration *registration = gossip_process_table_next(table, &position);
         registration != NULL; registration = gossip_process_table_next(table, &position)) {
        if (is_shardhost(registration) && !registration->reported) {
            return true;
        }
    }
    return false;
}

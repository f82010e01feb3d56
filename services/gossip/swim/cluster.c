/* Keeps members of other clusters out of the member table, even if the seed list spans two
 * clusters. Packets from such members are dropped, and reports about them are ignored.
 *
 * A process that has not joined a cluster yet accepts the cluster of any seed that has responded.
 * Until a seed reports a cluster, the process accepts the first cluster that it discovers. It
 * rejects all other clusters, because it may have reached them only through an address that used to
 * belong to a member, and must not join them.
 *
 * The members of banned stores are kept out in the same way, so that they cannot compete for the
 * node IDs of their replacements. */
#include "internal.h"

bool swim_accepts_cluster(const struct swim *swim, uint64_t cluster)
{
    if (cluster == 0 || swim->cluster != 0) {
        return cluster == 0 || cluster == swim->cluster;
    }
    bool accepted = swim->candidate == 0 || cluster == swim->candidate;
    for (size_t i = 0; i < swim->seed_count; i++) {
        accepted = accepted || cluster == swim->seeds[i].cluster;
    }
    return accepted;
}

static bool is_banned(const struct swim *swim, const struct swim_member *member)
{
    bool banned = false;
    for (size_t i = 0; i < swim->banned_count; i++) {
        banned |= swim->banned_stores[i] == member->store;
    }
    return banned;
}

static bool is_foreign(const struct swim *swim, const struct swim_member *member)
{
    return !swim_accepts_cluster(swim, member->cluster) || is_banned(swim, member);
}

static void remove_foreign_members(struct swim *swim)
{
    for (size_t i = swim->entry_count; i > 0; i--) {
        struct swim_entry *entry = swim->entries[i - 1];
        if (entry != swim->self && is_foreign(swim, &entry->member)) {
            swim_members_remove(swim, entry);
        }
    }
}

void swim_cluster_record_seed(struct swim *swim, const struct swim_header *header)
{
    for (size_t i = 0; i < swim->seed_count; i++) {
        if (swim->seeds[i].sequence == header->sequence && header->sequence != 0) {
            swim->seeds[i].cluster = header->sender.cluster;

            /* The members of the previous candidate must be removed, because they may use the same
             * node IDs as the members of the seed's cluster, and would hide those members. */
            if (header->sender.cluster != 0 && header->sender.cluster != swim->candidate) {
                swim->candidate = header->sender.cluster;
                remove_foreign_members(swim);
            }
        }
    }
}

bool swim_cluster_rejects(struct swim *swim, const struct swim_member *member, bool direct)
{
    if (swim->candidate == 0) {
        swim->candidate = member->cluster;
    }
    if (!is_foreign(swim, member)) {
        return false;
    }
    bool banned = is_banned(swim, member);
    if (direct && !banned) {
        swim->counts.foreign++;
        swim->foreign = *member;
        swim->foreign.state = SWIM_STATE_ALIVE;
    }
    /* The process may have been added before its cluster or its store was known. */
    struct swim_entry *known = swim_members_find(swim, member->node_id);
    if (known != NULL && known != swim->self &&
        (banned ? known->member.store : known->member.cluster) == 0 &&
        known->member.incarnation == member->incarnation) {
        swim_members_remove(swim, known);
    }
    return true;
}

void swim_cluster_join(struct swim *swim)
{
    swim->cluster_changed = false;
    if (swim->self != NULL) {
        struct swim_member self = swim->self->member;
        self.cluster = swim->cluster;
        self.store = swim->store;

        /* Increment the refutation count, so that this record supersedes the copies on other
         * members. */
        self.refutations++;
        (void)swim_members_put(swim, &self);
    }
    remove_foreign_members(swim);
}

/* Members of other clusters are kept out, also where seeds name nodes of two: each process drops
 * their packets, and what others tell about them.
 *
 * A process that has no cluster yet accepts the first cluster that it learns of, and every cluster
 * that responds at one of its seeds. It rejects any other cluster, because it may reach one through
 * the former address of a member and must not join it. */
#include "group.h"

bool swim_accepts_cluster(const struct swim *swim, uint64_t cluster)
{
    if (cluster == 0 || swim->cluster != 0) {
        return cluster == 0 || cluster == swim->cluster;
    }

    /* If the cluster was just set, swim_cluster_join removes foreign members at the next tick. */
    bool accepted =
        swim->cluster_next != 0 || swim->first_cluster == 0 || cluster == swim->first_cluster;
    for (size_t i = 0; i < swim->seed_count; i++) {
        accepted = accepted || cluster == swim->seeds[i].cluster;
    }
    return accepted;
}

static bool is_foreign(const struct swim *swim, const struct swim_member *member)
{
    return !swim_accepts_cluster(swim, member->cluster);
}

void swim_cluster_note_seed(struct swim *swim, const struct swim_head *head)
{
    for (size_t i = 0; i < swim->seed_count; i++) {
        if (swim->seeds[i].number == head->number && head->number != 0) {
            swim->seeds[i].cluster = head->sender.cluster;
        }
    }
}

bool swim_cluster_refuses(struct swim *swim, const struct swim_member *member, bool heard)
{
    if (swim->first_cluster == 0) {
        swim->first_cluster = member->cluster;
    }
    if (!is_foreign(swim, member)) {
        return false;
    }
    if (heard) {
        swim->counts.foreign++;
        swim->foreign = *member;
        swim->foreign.state = SWIM_STATE_ALIVE;
    }
    /* It was a member while it belonged to no cluster. */
    struct swim_entry *known = swim_members_find(swim, member->node_id);
    if (known != NULL && known != swim->self && known->member.incarnation == member->incarnation) {
        swim_members_remove(swim, known);
    }
    return true;
}

void swim_cluster_join(struct swim *swim)
{
    swim->cluster = swim->cluster_next;
    if (swim->self != NULL) {
        struct swim_member self = swim->self->member;
        self.cluster = swim->cluster;
        self.refutations++; /* newer than what others know */
        (void)swim_members_put(swim, &self);
    }
    for (size_t i = swim->entry_count; i > 0; i--) {
        struct swim_entry *entry = swim->entries[i - 1];
        if (entry != swim->self && is_foreign(swim, &entry->member)) {
            swim_members_remove(swim, entry);
        }
    }
}

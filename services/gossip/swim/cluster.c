/* Members of other clusters are kept out, also where seeds name nodes of two: each process drops
 * their packets, and what others tell about them.  A process that belongs to no cluster yet talks
 * with all. */
#include "group.h"

static bool is_foreign(const struct swim *swim, const struct swim_member *member)
{
    return swim->cluster != 0 && member->cluster != 0 && member->cluster != swim->cluster;
}

bool swim_cluster_refuses(struct swim *swim, const struct swim_member *member, bool heard)
{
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

#pragma once

/* Reads the detached shards of a group of subscriptions from the history. The group has one feed,
 * which reads the union of their ranges from the lowest of their cursors. Each member receives the
 * entries after its own cursors, and leaves the group as soon as it has caught up or would delay
 * the other members. This header is private to the watch directory. */

#include "services/gateway/watch/backfill.h"

/* Limits the time that one poll response takes, which is proportional to the number of members
 * multiplied by the number of shards. */
#define CATCH_UP_MEMBERS_MAX ((size_t)256)

struct catch_up {
    struct subscription_context *context;

    /* The borrowed pool of jobs, which lists the subscriptions that wait for a group. */
    struct backfill_jobs *jobs;

    /* The members, linked by subscription.backfill_link. */
    struct nk_list members;
    struct range_index index;
    struct range_cover cover;
    struct feed *feed;

    /* Set if the feed must be replaced by one that starts at the cursors of the remaining members.
     * The entries and cursors of the old feed are then ignored. */
    bool must_restart;

    /* Whether the current feed, and any earlier feed, started before the oldest entry of a history
     * although some members did not need it to. */
    bool misses_history;
    bool has_missed_history;

    /* The borrowed list of all groups, and this group's link in it. */
    struct nk_list *groups;
    struct nk_list link;
};

/* Creates a group without members, and appends it to `groups`. */
struct catch_up *catch_up_open(struct subscription_context *context, struct nk_list *groups,
                               struct backfill_jobs *jobs);

/* Cancels the polls and frees the group, which must have no members. */
void catch_up_close(struct catch_up *group);

/* Adds a subscription that has detached shards, and charges the job to its user until the user's
 * last member leaves. Must be called before the first catch_up_tick. */
void catch_up_add(struct catch_up *group, struct subscription *subscription);

/* Removes a subscription from its group and returns the group, or NULL if it has none. */
struct catch_up *catch_up_remove(struct subscription *subscription);

/* Delivers the entries that have arrived, and sends the next polls. A member that is too far behind
 * the others returns to the waiting list. Any other member that leaves the group is moved to
 * `out_finished`. Returns false if no member remains. */
bool catch_up_tick(struct catch_up *group, struct nk_list *out_finished);

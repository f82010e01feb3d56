#include "services/gateway/watch/catch_up.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

enum member_state {
    MEMBER_READING,

    /* The subscription has rejected an entry, so it must not receive any later entry. */
    MEMBER_FULL,

    /* The history may not reach back to the subscription's cursors, so it waits for another group
     * while the other members continue. */
    MEMBER_DEFERRED,
};

struct catch_up_member {
    struct catch_up *group;
    struct subscription *subscription;
    struct range_node index_node;
    enum member_state state;

    /* The value of subscription.overflowed at the start. An overflow moves the subscription's
     * cursors back, so the member cannot continue after one. */
    bool overflowed;

    /* Links the members that are receiving the current entry. */
    struct nk_list entry_link;
};

struct catch_up *catch_up_open(struct subscription_context *context, struct nk_list *groups,
                               struct backfill_jobs *jobs)
{
    struct catch_up *group = nk_alloc_zero(1, sizeof *group);
    group->context = context;
    group->groups = groups;
    group->jobs = jobs;
    group->must_restart = true;
    nk_list_init(&group->members);
    nk_list_append(groups, &group->link);
    range_index_init(&group->index, context->feeds.now_us);
    return group;
}

void catch_up_close(struct catch_up *group)
{
    NK_ASSERT(nk_list_empty(&group->members));
    nk_list_remove(&group->link);
    feed_close(&group->feed);
    range_cover_clear(&group->cover);
    nk_free(group);
}

static bool has_member_of(const struct catch_up *group, const struct watch_user *user)
{
    NK_LIST_FOR_EACH (const struct subscription, subscription, &group->members, backfill_link) {
        if (subscription->user == user) {
            return true;
        }
    }
    return false;
}

void catch_up_add(struct catch_up *group, struct subscription *subscription)
{
    NK_ASSERT(group->feed == NULL);
    struct catch_up_member *member = subscription->member = nk_alloc(sizeof *member);
    *member = (struct catch_up_member){
        .group = group,
        .subscription = subscription,
        .index_node.range = subscription->request.range,
        .overflowed = subscription->overflowed,
    };
    nk_list_init(&member->entry_link);
    subscription->user->jobs[JOB_FEED].running_count += !has_member_of(group, subscription->user);
    nk_list_append(&group->members, &subscription->backfill_link);
    range_index_insert(&group->index, &member->index_node);
}

struct catch_up *catch_up_remove(struct subscription *subscription)
{
    struct catch_up_member *member = subscription->member;
    if (member == NULL) {
        return NULL;
    }
    struct catch_up *group = member->group;
    nk_list_remove(&subscription->backfill_link);
    range_index_remove(&group->index, &member->index_node);
    subscription->user->jobs[JOB_FEED].running_count -= !has_member_of(group, subscription->user);
    subscription->member = NULL;
    nk_free(member);
    return group;
}

/* ---- Entries ---- */

static bool accepts_entries(const struct catch_up_member *member)
{
    return member->state == MEMBER_READING &&
           member->overflowed == member->subscription->overflowed &&
           member->subscription->state != SUBSCRIPTION_FAILED;
}

/* Returns the cursor of any shard, or FEED_CURSOR_NONE if the subscription is attached to the shard
 * or does not watch it. */
static uint64_t cursor_of(const struct subscription *subscription, uint32_t shard)
{
    return shard - subscription->shards.first < subscription->shards.count
               ? subscription_cursor(subscription, shard)
               : FEED_CURSOR_NONE;
}

/* Returns the cursor after which a member needs the entries of a shard, or FEED_CURSOR_NONE. */
static uint64_t needed_cursor(const struct catch_up_member *member, uint32_t shard)
{
    return accepts_entries(member) ? cursor_of(member->subscription, shard) : FEED_CURSOR_NONE;
}

/* Records that the subscription has received a shard's entries up to `cursor`, and attaches the
 * shard if the cursor has reached the live feed. A detached shard is therefore always behind the
 * live feed, so that a later group can make progress. */
static void move_cursor(struct subscription *subscription, uint32_t shard, uint64_t cursor)
{
    bool caught_up = cursor >= feed_cursor(subscription->context->live, shard);
    subscription_set_cursor(subscription, shard, caught_up ? FEED_CURSOR_NONE : cursor);
}

/* Adds an event to a member that needs it, and records the member in `receivers`. */
static void offer_event(struct catch_up_member *member, struct offered_event *offered,
                        size_t entry_size, struct nk_list *receivers)
{
    if (offered->index <= needed_cursor(member, offered->shard)) {
        return;
    }
    if (!nk_list_linked(&member->entry_link)) {
        if (!subscription_begin_entry(member->subscription, entry_size)) {
            member->state = MEMBER_FULL;
            return;
        }
        nk_list_append(receivers, &member->entry_link);
    }
    subscription_add_event(member->subscription, offered);
}

/* Delivers an entry unless the live feed has yet to reach it. In that case, the shard is attached
 * after this response, and the live feed delivers the entry. */
static void deliver_entry(void *ctx, uint32_t shard, uint64_t index, struct nk_bytes events)
{
    struct catch_up *group = ctx;
    if (group->must_restart || index > feed_cursor(group->context->live, shard)) {
        return;
    }
    struct nk_list receivers;
    nk_list_init(&receivers);
    size_t position = 0;
    struct offered_event offered = {.shard = shard, .index = index};
    while (watch_event_next(events, &position, &offered.event) == NK_OK) {
        struct nk_bytes key = offered.event.key;
        for (struct range_node *node = range_index_first(&group->index, key); node != NULL;
             node = range_index_next(node, key)) {
            group->context->feeds.work -= FEED_MATCH_WORK;
            offer_event(NK_CONTAINER_OF(node, struct catch_up_member, index_node), &offered,
                        events.size, &receivers);
        }
        offered_event_release(&offered);
    }
    NK_LIST_FOR_EACH_SAFE (struct catch_up_member, member, &receivers, entry_link) {
        nk_list_remove(&member->entry_link);
        if (accepts_entries(member)) {
            move_cursor(member->subscription, shard, index);
        }
    }
}

static void advance_shard(void *ctx, uint32_t shard, uint64_t cursor)
{
    struct catch_up *group = ctx;
    if (group->must_restart) {
        return;
    }
    bool is_needed = false;
    NK_LIST_FOR_EACH (struct subscription, subscription, &group->members, backfill_link) {
        if (needed_cursor(subscription->member, shard) < cursor) {
            move_cursor(subscription, shard, cursor);
        }
        is_needed = is_needed || needed_cursor(subscription->member, shard) != FEED_CURSOR_NONE;
    }
    if (!is_needed) {
        feed_remove_shard(group->feed, shard);
    }
}

/* ---- Missing history ---- */

/* Lets the members that are ahead of the feed continue without the others, because the history of
 * a shard does not reach back to the feed's cursor. If that has happened to the group before, also
 * defers the older half of the cursors. The group would otherwise need one poll for each expired
 * token. */
static void defer_oldest_members(void *ctx, uint32_t shard)
{
    struct catch_up *group = ctx;
    uint64_t lowest = feed_cursor(group->feed, shard);
    uint64_t highest = lowest;
    NK_LIST_FOR_EACH (struct subscription, subscription, &group->members, backfill_link) {
        uint64_t cursor = needed_cursor(subscription->member, shard);
        highest = cursor != FEED_CURSOR_NONE ? nk_max_u64(highest, cursor) : highest;
    }
    if (highest == lowest) {
        return;
    }
    bool bisects = group->has_missed_history && !group->misses_history;
    uint64_t deferred_max = bisects ? lowest + (highest - lowest) / 2 : lowest;
    NK_LIST_FOR_EACH (struct subscription, subscription, &group->members, backfill_link) {
        if (needed_cursor(subscription->member, shard) <= deferred_max) {
            subscription->member->state = MEMBER_DEFERRED;
        }
    }
    group->misses_history = true;
    group->must_restart = true;
}

/* Fails the subscriptions in a list that have detached a shard at or before `cursor`. */
static void fail_up_to(struct nk_list *list, uint32_t shard, uint64_t cursor, enum nk_err err)
{
    NK_LIST_FOR_EACH (struct subscription, subscription, list, backfill_link) {
        if (subscription->state != SUBSCRIPTION_FAILED &&
            cursor_of(subscription, shard) <= cursor) {
            subscription_fail_shard(subscription, shard, err);
        }
    }
}

static void fail_shard(void *ctx, uint32_t shard, enum nk_err err)
{
    struct catch_up *group = ctx;
    uint64_t cursor = feed_cursor(group->feed, shard);
    if (cursor == FEED_CURSOR_NONE) {
        /* The shard has failed earlier in this tick. */
        return;
    }
    if (err == NK_OUT_OF_RANGE) {
        /* Other subscriptions need not repeat this poll. They can be numerous, so they are searched
         * for only one shard per feed. */
        if (!group->must_restart) {
            NK_LIST_FOR_EACH (struct job_queue, queue, &group->jobs->queues, link) {
                fail_up_to(&queue->ready, shard, cursor, err);
            }
            NK_LIST_FOR_EACH (struct catch_up, other, group->groups, link) {
                fail_up_to(&other->members, shard, cursor, err);
            }
        }
        fail_up_to(&group->members, shard, cursor, err);
        defer_oldest_members(group, shard);
    } else {
        fail_up_to(&group->members, shard, FEED_CURSOR_NONE - 1, err);
    }
    group->must_restart = true;
}

/* ---- Ticks ---- */

static void restart_feed(struct catch_up *group)
{
    struct feed_context *feeds = &group->context->feeds;
    feed_close(&group->feed);
    range_cover_clear(&group->cover);
    group->must_restart = false;
    group->has_missed_history = group->has_missed_history || group->misses_history;
    group->misses_history = false;
    uint32_t total_shards = feeds->total_shards;
    uint64_t *lowest = nk_alloc(total_shards * sizeof *lowest);
    for (uint32_t shard = 0; shard < total_shards; shard++) {
        lowest[shard] = FEED_CURSOR_NONE;
    }
    NK_LIST_FOR_EACH (struct subscription, subscription, &group->members, backfill_link) {
        range_cover_add(&group->cover, subscription->request.range);
        for (uint32_t i = 0; i < subscription->shards.count; i++) {
            uint32_t shard = subscription->shards.first + i;
            lowest[shard] = nk_min_u64(lowest[shard], subscription_cursor(subscription, shard));
        }
    }
    struct feed_options options = {
        .context = feeds,
        .cover = &group->cover,
        .entry = deliver_entry,
        .advanced = advance_shard,
        .history_missing = defer_oldest_members,
        .failed = fail_shard,
        .ctx = group,
    };
    feed_open(&options, &group->feed);
    for (uint32_t shard = 0; shard < total_shards; shard++) {
        if (lowest[shard] != FEED_CURSOR_NONE) {
            feed_add_shard(group->feed, shard, lowest[shard]);
        }
    }
    nk_free(lowest);
    (void)feed_tick(group->feed);
}

bool catch_up_tick(struct catch_up *group, struct nk_list *out_finished)
{
    /* Shards that were detached after the feed had started may be left to the next group. */
    bool is_finished = false;
    if (group->feed != NULL) {
        (void)feed_tick(group->feed);
        is_finished = !group->must_restart && feed_shard_count(group->feed) == 0;
    }
    NK_LIST_FOR_EACH_SAFE (struct subscription, subscription, &group->members, backfill_link) {
        bool is_behind = subscription->detached_count > 0;
        if (is_behind && !is_finished && accepts_entries(subscription->member)) {
            continue;
        }
        bool is_deferred = subscription->member->state == MEMBER_DEFERRED;
        (void)catch_up_remove(subscription);
        if (is_deferred) {
            backfill_enqueue(group->jobs, JOB_FEED, subscription);
        } else {
            nk_list_append(out_finished, &subscription->backfill_link);
        }

        /* The remaining members must not wait for the range and the cursors of this member. */
        group->must_restart = group->must_restart || is_behind;
    }
    if (nk_list_empty(&group->members)) {
        return false;
    }
    if (group->must_restart) {
        restart_feed(group);
    }
    return true;
}

/* The member table. Reports about a member are ordered by incarnation, then by refutation count,
 * and then by the severity of the state (SWIM, section 4.2). A report that a member has failed only
 * makes it a suspect. See "Failures are confirmed locally" in README.md. */
#include "internal.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

size_t swim_members_upper_bound(const struct swim *swim, const char *node_id)
{
    size_t first = 0;
    size_t limit = swim->entry_count;
    while (first < limit) {
        size_t middle = first + (limit - first) / 2;
        if (strcmp(swim->entries[middle]->member.node_id, node_id) <= 0) {
            first = middle + 1;
        } else {
            limit = middle;
        }
    }
    return first;
}

struct swim_entry *swim_members_find(const struct swim *swim, const char *node_id)
{
    size_t after = swim_members_upper_bound(swim, node_id);
    struct swim_entry *entry = after > 0 ? swim->entries[after - 1] : NULL;
    return entry != NULL && strcmp(entry->member.node_id, node_id) == 0 ? entry : NULL;
}

/* Emits an event for a member. A step produces at most one event per member. */
static void emit_event(struct swim *swim, const struct swim_member *member)
{
    size_t i = 0;
    while (i < swim->event_count && strcmp(swim->events[i].node_id, member->node_id) != 0) {
        i++;
    }
    if (i == swim->event_count) {
        swim->events =
            nk_grow(swim->events, swim->event_count, &swim->event_capacity, sizeof *swim->events);
        swim->event_count++;
    }
    swim->events[i] = *member;
}

static struct swim_entry *add_entry(struct swim *swim, const char *node_id)
{
    size_t position = swim_members_upper_bound(swim, node_id);
    swim->entries =
        nk_grow(swim->entries, swim->entry_count, &swim->entry_capacity, sizeof *swim->entries);
    memmove(swim->entries + position + 1, swim->entries + position,
            (swim->entry_count - position) * sizeof *swim->entries);
    swim->entry_count++;
    struct swim_entry *entry = nk_alloc_zero(1, sizeof *entry);
    nk_list_init(&entry->broadcasts);
    swim->entries[position] = entry;
    return entry;
}

/* Returns whether the update raises a suspicion, or ends one by a refutation or a restart. */
static bool is_urgent(const struct swim_member *update, const struct swim_member *known)
{
    bool refutes =
        update->incarnation == known->incarnation && update->refutations > known->refutations;
    return update->state == SWIM_STATE_SUSPECT || refutes ||
           (update->state == SWIM_STATE_ALIVE && known->state == SWIM_STATE_SUSPECT);
}

struct swim_entry *swim_members_put(struct swim *swim, const struct swim_member *member)
{
    struct swim_entry *entry = swim_members_find(swim, member->node_id);
    if (entry == NULL) {
        entry = add_entry(swim, member->node_id);
    }
    if (!nk_endpoint_same_host(&entry->member.address, &member->address)) {
        entry->round_trip = (struct nk_round_trip){0};
    }
    if (member->state == SWIM_STATE_SUSPECT) {
        swim->suspicion_due_us = nk_min_u64(swim->suspicion_due_us,
                                            swim->now_us + swim_suspicion_timeout_us(swim, entry));
    }
    if (swim->self != NULL && is_urgent(member, &entry->member)) {
        swim_broadcast_expedite(swim);
    }
    entry->member = *member;
    entry->since_us = swim->now_us;
    emit_event(swim, member);
    swim_broadcast_enqueue(swim, entry);
    return entry;
}

void swim_members_remove(struct swim *swim, struct swim_entry *entry)
{
    struct swim_member removed = entry->member;
    removed.state = SWIM_STATE_REMOVED;
    emit_event(swim, &removed);
    size_t after = swim_members_upper_bound(swim, removed.node_id);
    memmove(swim->entries + after - 1, swim->entries + after,
            (swim->entry_count - after) * sizeof *swim->entries);
    swim->entry_count--;
    if (swim->probe.target == entry) {
        swim->probe.target = NULL;
    }
    nk_list_remove(&entry->broadcasts);
    nk_free(entry);
}

static bool is_newer(const struct swim_member *report, const struct swim_member *known)
{
    if (report->incarnation != known->incarnation) {
        return report->incarnation > known->incarnation;
    }
    if (report->refutations != known->refutations) {
        return report->refutations > known->refutations;
    }
    return report->state > known->state;
}

void swim_members_merge(struct swim *swim, const struct swim_member *report, bool direct)
{
    struct swim_member member = *report;
    if (member.state == SWIM_STATE_FAILED) {
        member.state = SWIM_STATE_SUSPECT;
    }
    struct swim_entry *entry = swim_members_find(swim, member.node_id);
    if (entry == NULL) {
        if (report->state == SWIM_STATE_FAILED) {
            return;
        }
        if (swim->entry_count < NK_MEMBERS_MAX) {
            (void)swim_members_put(swim, &member);
        } else {
            swim->counts.rejected++;
        }
        return;
    }
    struct swim_member *known = &entry->member;
    bool same_process = member.incarnation == known->incarnation;
    if (same_process && !direct) {
        /* Keep the known address, because the reporter may reach the member at a different
         * address. */
        member.address = known->address;
    }
    if (same_process && member.store == 0) {
        /* The report may have passed through a packet without stores. */
        member.store = known->store;
    } else if (same_process && known->store == 0) {
        known->store = member.store;
    }
    if (is_newer(&member, known)) {
        (void)swim_members_put(swim, &member);
    } else if (same_process && !nk_endpoint_equal(&member.address, &known->address)) {
        known->address = member.address;
        emit_event(swim, known);
    }
}

/* Uses selection sampling (Knuth, "The Art of Computer Programming", section 3.4.2, Algorithm
 * S). */
size_t swim_members_pick(struct swim *swim,
                         bool (*matches)(const struct swim *swim, const struct swim_entry *entry),
                         struct swim_entry **out_entries, size_t count)
{
    size_t left = 0;
    for (size_t i = 0; i < swim->entry_count; i++) {
        left += matches(swim, swim->entries[i]);
    }
    size_t picked = 0;
    for (size_t i = 0; picked < count && left > 0; i++) {
        if (!matches(swim, swim->entries[i])) {
            continue;
        }
        if (nk_prng_below(&swim->prng, left) < count - picked) {
            out_entries[picked++] = swim->entries[i];
        }
        left--;
    }
    return picked;
}

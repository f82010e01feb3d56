/* The table.  Of two reports about a member the one with the greater incarnation counts, then the
 * one with more refutations, then the worse one (paper, 4.2).  A member that is reported to have
 * failed is only suspected here: see README.md, D3. */
#include "group.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"

size_t swim_members_behind(const struct swim *swim, const char *node_id)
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
    size_t behind = swim_members_behind(swim, node_id);
    struct swim_entry *entry = behind > 0 ? swim->entries[behind - 1] : NULL;
    return entry != NULL && strcmp(entry->member.node_id, node_id) == 0 ? entry : NULL;
}

/* One event for each member that a step changes. */
static void tell_host(struct swim *swim, const struct swim_member *member)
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

static struct swim_entry *add(struct swim *swim, const char *node_id)
{
    size_t position = swim_members_behind(swim, node_id);
    swim->entries =
        nk_grow(swim->entries, swim->entry_count, &swim->entry_capacity, sizeof *swim->entries);
    memmove(swim->entries + position + 1, swim->entries + position,
            (swim->entry_count - position) * sizeof *swim->entries);
    swim->entry_count++;
    struct swim_entry *entry = nk_alloc_zero(1, sizeof *entry);
    nk_list_init(&entry->news);
    swim->entries[position] = entry;
    return entry;
}

struct swim_entry *swim_members_put(struct swim *swim, const struct swim_member *member)
{
    struct swim_entry *entry = swim_members_find(swim, member->node_id);
    if (entry == NULL) {
        entry = add(swim, member->node_id);
    }
    if (!nk_endpoint_same_host(&entry->member.address, &member->address)) {
        entry->round_trip = (struct nk_round_trip){0};
    }
    entry->member = *member;
    entry->since_us = swim->now_us;
    tell_host(swim, member);
    swim_news_add(swim, entry);
    return entry;
}

void swim_members_remove(struct swim *swim, struct swim_entry *entry)
{
    struct swim_member gone = entry->member;
    gone.state = SWIM_STATE_FORGOTTEN;
    tell_host(swim, &gone);
    size_t behind = swim_members_behind(swim, gone.node_id);
    memmove(swim->entries + behind - 1, swim->entries + behind,
            (swim->entry_count - behind) * sizeof *swim->entries);
    swim->entry_count--;
    if (swim->probe.target == entry) {
        swim->probe.target = NULL;
    }
    nk_list_remove(&entry->news);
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

void swim_members_learn(struct swim *swim, const struct swim_member *report, bool heard)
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
            swim->counts.refused++;
        }
        return;
    }
    struct swim_member *known = &entry->member;
    bool same_process = member.incarnation == known->incarnation;
    if (same_process && !heard) {
        member.address = known->address; /* others may reach it by another one */
    }
    if (is_newer(&member, known)) {
        (void)swim_members_put(swim, &member);
    } else if (same_process && !nk_endpoint_equal(&member.address, &known->address)) {
        known->address = member.address;
        tell_host(swim, known);
    }
}

/* Knuth, "The Art of Computer Programming", 3.4.2, algorithm S. */
size_t swim_members_pick(struct swim *swim,
                         bool (*fits)(const struct swim *swim, const struct swim_entry *entry),
                         struct swim_entry **out_entries, size_t count)
{
    size_t left = 0;
    for (size_t i = 0; i < swim->entry_count; i++) {
        left += fits(swim, swim->entries[i]);
    }
    size_t picked = 0;
    for (size_t i = 0; picked < count && left > 0; i++) {
        if (!fits(swim, swim->entries[i])) {
            continue;
        }
        if (nk_prng_below(&swim->prng, left) < count - picked) {
            out_entries[picked++] = swim->entries[i];
        }
        left--;
    }
    return picked;
}

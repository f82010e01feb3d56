#include "tests/sim/raft/invariants.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/bytes.h"
#include "common/base/units.h"

struct version {
    /* The checker owns the payload of the entry. */
    struct raft_entry entry;
    raft_term previous_term;
};

/* Every entry that was ever appended at one index. */
struct slot {
    struct version *versions;
    size_t count;
    size_t capacity;

    /* The term of the committed entry, or 0. */
    raft_term committed;

    /* The term of the leader that committed the entry. */
    raft_term commit_term;
    bool applied;

    /* The hash of the state after the entry. It is valid if `applied` is set. */
    uint64_t hash;
};

struct commit {
    uint64_t time_ms;
    raft_index index;
};

struct leader {
    /* The ID of the leader, or 0 if the term has had no leader. */
    raft_id id;
    uint64_t process;
};

/* The entries that the leader of `term` has sent to a follower in `stream`. */
struct sent {
    raft_id to;
    raft_term term;
    uint64_t stream;
    raft_index last;

    /* Entries up to this index may be retransmitted. */
    raft_index resend_limit;

    /* The epoch in the follower's last reply. */
    uint64_t epoch;
};

struct invariants {
    /* The slot of log index i is at position i - 1. */
    struct slot *slots;
    size_t slot_count;
    size_t slot_capacity;
    raft_index commit_max;

    /* The history of the commit index, ordered by time. */
    struct commit *commits;
    size_t commit_count;
    size_t commit_capacity;

    /* The leader of each term, indexed by term. */
    struct leader *leaders;
    size_t leader_count;
    size_t leader_capacity;

    /* The array has one element per follower. */
    struct sent *sent;
    size_t sent_count;
    size_t sent_capacity;
    char violation[192];
};

struct invariants *invariants_open(void)
{
    return nk_alloc_zero(1, sizeof(struct invariants));
}

void invariants_close(struct invariants **invariants)
{
    struct invariants *t = *invariants;
    for (size_t i = 0; i < t->slot_count; i++) {
        for (size_t j = 0; j < t->slots[i].count; j++) {
            nk_free((void *)t->slots[i].versions[j].entry.payload.data);
        }
        nk_free(t->slots[i].versions);
    }
    nk_free(t->slots);
    nk_free(t->commits);
    nk_free(t->leaders);
    nk_free(t->sent);
    nk_free(t);
    *invariants = NULL;
}

void invariants_record_violation(struct invariants *invariants, uint64_t now_ms, raft_id id,
                                 const char *description, uint64_t number)
{
    if (invariants->violation[0] != '\0') {
        return;
    }
    struct nk_text text;
    nk_text_init(&text, invariants->violation, sizeof invariants->violation);
    nk_text_printf(&text, "%" PRIu64 " ms, replica %" PRIu64 ": %s %" PRIu64, now_ms, id,
                   description, number);
}

const char *invariants_violation(const struct invariants *invariants)
{
    return invariants->violation[0] == '\0' ? NULL : invariants->violation;
}

/* ---- Logs ---- */

static struct slot *slot_at(struct invariants *invariants, raft_index index)
{
    while (invariants->slot_count < index) {
        invariants->slots = nk_grow(invariants->slots, invariants->slot_count,
                                    &invariants->slot_capacity, sizeof *invariants->slots);
        invariants->slots[invariants->slot_count++] = (struct slot){0};
    }
    return &invariants->slots[index - 1];
}

static struct version *find_version(const struct slot *slot, raft_term term)
{
    for (size_t i = 0; i < slot->count; i++) {
        if (slot->versions[i].entry.term == term) {
            return &slot->versions[i];
        }
    }
    return NULL;
}

void invariants_record_append(struct invariants *invariants, uint64_t now_ms, raft_id id,
                              const struct raft_entry *entry, raft_term previous_term)
{
    struct slot *slot = slot_at(invariants, entry->index);
    const struct version *version = find_version(slot, entry->term);
    if (version != NULL) {
        if (version->entry.kind != entry->kind ||
            !nk_bytes_equal(version->entry.payload, entry->payload) ||
            version->previous_term != previous_term) {
            invariants_record_violation(
                invariants, now_ms, id,
                "log matching: two different entries have the same term at index", entry->index);
        }
        return;
    }
    slot->versions = nk_grow(slot->versions, slot->count, &slot->capacity, sizeof *slot->versions);
    struct version *added = &slot->versions[slot->count++];
    *added = (struct version){.entry = *entry, .previous_term = previous_term};
    uint8_t *payload = nk_alloc(entry->payload.size);
    if (entry->payload.size > 0) {
        memcpy(payload, entry->payload.data, entry->payload.size);
    }
    added->entry.payload.data = payload;
}

struct raft_entry invariants_entry(const struct invariants *invariants, raft_index index,
                                   raft_term term)
{
    NK_ASSERT(index >= 1);
    NK_ASSERT(index <= invariants->slot_count);
    const struct version *version = find_version(&invariants->slots[index - 1], term);
    NK_ASSERT(version != NULL);
    return version->entry;
}

/* ---- Appends ---- */

static struct sent *sent_to(struct invariants *invariants, raft_id to)
{
    for (size_t i = 0; i < invariants->sent_count; i++) {
        if (invariants->sent[i].to == to) {
            return &invariants->sent[i];
        }
    }
    invariants->sent = nk_grow(invariants->sent, invariants->sent_count, &invariants->sent_capacity,
                               sizeof *invariants->sent);
    invariants->sent[invariants->sent_count] = (struct sent){.to = to};
    return &invariants->sent[invariants->sent_count++];
}

void invariants_record_send(struct invariants *invariants, uint64_t now_ms, raft_id to,
                            raft_term term, uint64_t stream, const struct raft_entry *entries,
                            size_t count)
{
    struct sent *sent = sent_to(invariants, to);
    if (count == 0 || term < sent->term) {
        return;
    }
    if (sent->term != term || sent->stream != stream) {
        *sent = (struct sent){.to = to, .term = term, .stream = stream, .epoch = sent->epoch};
    }
    raft_index first = entries[0].index;
    if (first <= sent->last && first > sent->resend_limit) {
        invariants_record_violation(invariants, now_ms, to,
                                    "no frame was lost, but the leader retransmitted entry", first);
    }
    sent->last = nk_max_u64(sent->last, entries[count - 1].index);
}

void invariants_record_reply(struct invariants *invariants, raft_id from, uint64_t epoch,
                             bool requests_append)
{
    struct sent *sent = sent_to(invariants, from);
    if (requests_append || (sent->epoch != 0 && epoch != sent->epoch)) {
        sent->resend_limit = sent->last;
    }
    sent->epoch = epoch;
}

/* ---- Commits ---- */

void invariants_record_commit(struct invariants *invariants, uint64_t now_ms, raft_id id,
                              raft_index index, raft_term term, raft_term commit_term)
{
    struct slot *slot = slot_at(invariants, index);
    if (slot->committed != 0 && slot->committed != term) {
        invariants_record_violation(invariants, now_ms, id,
                                    "a committed entry was replaced at index", index);
    }
    slot->committed = term;
    if (index <= invariants->commit_max) {
        return;
    }
    NK_ASSERT(index == invariants->commit_max + 1);
    invariants->commit_max = index;
    slot->commit_term = commit_term;
    invariants->commits = nk_grow(invariants->commits, invariants->commit_count,
                                  &invariants->commit_capacity, sizeof *invariants->commits);
    invariants->commits[invariants->commit_count++] = (struct commit){now_ms, index};
}

raft_index invariants_commit_max(const struct invariants *invariants)
{
    return invariants->commit_max;
}

raft_term invariants_committed_before(const struct invariants *invariants, raft_index index,
                                      raft_term limit)
{
    const struct slot *slot =
        index <= invariants->commit_max ? &invariants->slots[index - 1] : NULL;
    return slot != NULL && slot->commit_term < limit ? slot->committed : 0;
}

raft_index invariants_commit_at(const struct invariants *invariants, uint64_t time_ms)
{
    size_t count = invariants->commit_count;
    while (count > 0 && invariants->commits[count - 1].time_ms > time_ms) {
        count--;
    }
    return count == 0 ? 0 : invariants->commits[count - 1].index;
}

void invariants_record_apply(struct invariants *invariants, uint64_t now_ms, raft_id id,
                             raft_index index, raft_term term, uint64_t hash)
{
    struct slot *slot = slot_at(invariants, index);
    if (slot->committed != term) {
        invariants_record_violation(invariants, now_ms, id, "applied an uncommitted entry at index",
                                    index);
    }
    if (slot->applied && slot->hash != hash) {
        invariants_record_violation(
            invariants, now_ms, id,
            "state machine safety: the state differs from other replicas at index", index);
    }
    slot->applied = true;
    slot->hash = hash;
}

/* ---- Leaders ---- */

void invariants_record_leader(struct invariants *invariants, uint64_t now_ms, raft_id id,
                              uint64_t process, raft_term term)
{
    while (invariants->leader_count <= term) {
        invariants->leaders = nk_grow(invariants->leaders, invariants->leader_count,
                                      &invariants->leader_capacity, sizeof *invariants->leaders);
        invariants->leaders[invariants->leader_count++] = (struct leader){0};
    }
    struct leader *leader = &invariants->leaders[term];
    if (leader->id != 0 && (leader->id != id || leader->process != process)) {
        invariants_record_violation(invariants, now_ms, id,
                                    "election safety: a second leader in term", term);
    }
    *leader = (struct leader){id, process};
}

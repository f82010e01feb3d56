#include "tests/sim/raft/invariants.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/bytes.h"
#include "common/base/units.h"

struct version {
    struct raft_entry entry; /* owns its payload */
    raft_term previous_term;
};

/* All that was ever appended at one index, and which of it was committed. */
struct place {
    struct version *versions;
    size_t count;
    size_t capacity;
    raft_term committed; /* 0: not yet */
    raft_term known_in;  /* term of the leader that committed it */
    bool applied;
    uint64_t hash; /* of the state after it, once applied */
};

struct commit {
    uint64_t time_ms;
    raft_index index;
};

struct leader {
    raft_id id; /* 0: this term has had none */
    uint64_t process;
};

/* What the leader of `term` has sent to a follower in `stream`. */
struct sent {
    raft_id to;
    raft_term term;
    uint64_t stream;
    raft_index last;
    raft_index excused; /* it may get entries up to here again */
    uint64_t epoch;     /* in its last reply */
};

struct truth {
    struct place *places; /* by index - 1 */
    size_t place_count;
    size_t place_capacity;
    raft_index commit_max;
    struct commit *commits; /* in order */
    size_t commit_count;
    size_t commit_capacity;
    struct leader *leaders; /* by term */
    size_t leader_count;
    size_t leader_capacity;
    struct sent *sent; /* one for each follower */
    size_t sent_count;
    size_t sent_capacity;
    char violation[192];
};

struct truth *truth_open(void)
{
    return nk_alloc_zero(1, sizeof(struct truth));
}

void truth_close(struct truth **truth)
{
    struct truth *t = *truth;
    for (size_t i = 0; i < t->place_count; i++) {
        for (size_t j = 0; j < t->places[i].count; j++) {
            nk_free((void *)t->places[i].versions[j].entry.payload.data);
        }
        nk_free(t->places[i].versions);
    }
    nk_free(t->places);
    nk_free(t->commits);
    nk_free(t->leaders);
    nk_free(t->sent);
    nk_free(t);
    *truth = NULL;
}

void truth_violate(struct truth *truth, uint64_t now_ms, raft_id id, const char *what,
                   uint64_t number)
{
    if (truth->violation[0] != '\0') {
        return;
    }
    struct nk_text text;
    nk_text_init(&text, truth->violation, sizeof truth->violation);
    nk_text_add_u64(&text, now_ms);
    nk_text_add(&text, " ms, replica ");
    nk_text_add_u64(&text, id);
    nk_text_add(&text, ": ");
    nk_text_add(&text, what);
    nk_text_add(&text, " ");
    nk_text_add_u64(&text, number);
}

const char *truth_violation(const struct truth *truth)
{
    return truth->violation[0] == '\0' ? NULL : truth->violation;
}

/* ---- Logs ---- */

static struct place *place_at(struct truth *truth, raft_index index)
{
    while (truth->place_count < index) {
        truth->places = nk_grow(truth->places, truth->place_count, &truth->place_capacity,
                                sizeof *truth->places);
        truth->places[truth->place_count++] = (struct place){0};
    }
    return &truth->places[index - 1];
}

static struct version *find(const struct place *place, raft_term term)
{
    for (size_t i = 0; i < place->count; i++) {
        if (place->versions[i].entry.term == term) {
            return &place->versions[i];
        }
    }
    return NULL;
}

void truth_append(struct truth *truth, uint64_t now_ms, raft_id id, const struct raft_entry *entry,
                  raft_term previous_term)
{
    struct place *place = place_at(truth, entry->index);
    const struct version *version = find(place, entry->term);
    if (version != NULL) {
        if (version->entry.kind != entry->kind ||
            !nk_bytes_equal(version->entry.payload, entry->payload) ||
            version->previous_term != previous_term) {
            truth_violate(truth, now_ms, id, "log matching: another entry of the same term at",
                          entry->index);
        }
        return;
    }
    place->versions =
        nk_grow(place->versions, place->count, &place->capacity, sizeof *place->versions);
    struct version *added = &place->versions[place->count++];
    *added = (struct version){.entry = *entry, .previous_term = previous_term};
    uint8_t *payload = nk_alloc(entry->payload.size);
    if (entry->payload.size > 0) {
        memcpy(payload, entry->payload.data, entry->payload.size);
    }
    added->entry.payload.data = payload;
}

struct raft_entry truth_entry(const struct truth *truth, raft_index index, raft_term term)
{
    NK_ASSERT(index >= 1);
    NK_ASSERT(index <= truth->place_count);
    const struct version *version = find(&truth->places[index - 1], term);
    NK_ASSERT(version != NULL);
    return version->entry;
}

/* ---- Appends ---- */

static struct sent *sent_to(struct truth *truth, raft_id to)
{
    for (size_t i = 0; i < truth->sent_count; i++) {
        if (truth->sent[i].to == to) {
            return &truth->sent[i];
        }
    }
    truth->sent =
        nk_grow(truth->sent, truth->sent_count, &truth->sent_capacity, sizeof *truth->sent);
    truth->sent[truth->sent_count] = (struct sent){.to = to};
    return &truth->sent[truth->sent_count++];
}

void truth_send(struct truth *truth, uint64_t now_ms, raft_id to, raft_term term, uint64_t stream,
                const struct raft_entry *entries, size_t count)
{
    struct sent *sent = sent_to(truth, to);
    if (count == 0 || term < sent->term) {
        return;
    }
    if (sent->term != term || sent->stream != stream) {
        *sent = (struct sent){.to = to, .term = term, .stream = stream, .epoch = sent->epoch};
    }
    raft_index first = entries[0].index;
    if (first <= sent->last && first > sent->excused) {
        truth_violate(truth, now_ms, to, "is sent again, without a loss, entry", first);
    }
    sent->last = nk_max_u64(sent->last, entries[count - 1].index);
}

void truth_reply(struct truth *truth, raft_id from, uint64_t epoch, bool asks)
{
    struct sent *sent = sent_to(truth, from);
    if (asks || (sent->epoch != 0 && epoch != sent->epoch)) {
        sent->excused = sent->last;
    }
    sent->epoch = epoch;
}

/* ---- Commits ---- */

void truth_commit(struct truth *truth, uint64_t now_ms, raft_id id, raft_index index,
                  raft_term term, raft_term known_in)
{
    struct place *place = place_at(truth, index);
    if (place->committed != 0 && place->committed != term) {
        truth_violate(truth, now_ms, id, "a committed entry was replaced at", index);
    }
    place->committed = term;
    if (index <= truth->commit_max) {
        return;
    }
    NK_ASSERT(index == truth->commit_max + 1);
    truth->commit_max = index;
    place->known_in = known_in;
    truth->commits = nk_grow(truth->commits, truth->commit_count, &truth->commit_capacity,
                             sizeof *truth->commits);
    truth->commits[truth->commit_count++] = (struct commit){now_ms, index};
}

raft_index truth_commit_max(const struct truth *truth)
{
    return truth->commit_max;
}

raft_term truth_committed_before(const struct truth *truth, raft_index index, raft_term limit)
{
    const struct place *place = index <= truth->commit_max ? &truth->places[index - 1] : NULL;
    return place != NULL && place->known_in < limit ? place->committed : 0;
}

raft_index truth_commit_at(const struct truth *truth, uint64_t time_ms)
{
    size_t count = truth->commit_count;
    while (count > 0 && truth->commits[count - 1].time_ms > time_ms) {
        count--;
    }
    return count == 0 ? 0 : truth->commits[count - 1].index;
}

void truth_apply(struct truth *truth, uint64_t now_ms, raft_id id, raft_index index, raft_term term,
                 uint64_t hash)
{
    struct place *place = place_at(truth, index);
    if (place->committed != term) {
        truth_violate(truth, now_ms, id, "applied what was not committed, at", index);
    }
    if (place->applied && place->hash != hash) {
        truth_violate(truth, now_ms, id, "another state than that of others at", index);
    }
    place->applied = true;
    place->hash = hash;
}

/* ---- Leaders ---- */

void truth_lead(struct truth *truth, uint64_t now_ms, raft_id id, uint64_t process, raft_term term)
{
    while (truth->leader_count <= term) {
        truth->leaders = nk_grow(truth->leaders, truth->leader_count, &truth->leader_capacity,
                                 sizeof *truth->leaders);
        truth->leaders[truth->leader_count++] = (struct leader){0};
    }
    struct leader *leader = &truth->leaders[term];
    if (leader->id != 0 && (leader->id != id || leader->process != process)) {
        truth_violate(truth, now_ms, id, "election safety: a second leader in term", term);
    }
    *leader = (struct leader){id, process};
}

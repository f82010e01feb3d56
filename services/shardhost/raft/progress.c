#include "progress.h"

#include "common/base/assert.h"
#include "common/base/units.h"

static void found(struct raft_progress *progress, raft_index index);

void raft_progress_init(struct raft_progress *progress, raft_id id, uint64_t store, uint64_t stream,
                        raft_index next)
{
    NK_ASSERT(next > 0);
    *progress = (struct raft_progress){.id = id, .store = store, .stream = stream, .next = next};
}

void raft_progress_restart(struct raft_progress *progress, uint64_t stream)
{
    progress->stream = stream;
    progress->next = progress->match + 1;
    progress->told = 0;
    progress->answered = false;
    progress->probing = true;
    progress->probed = true;
    progress->probe_last = 0;
    progress->no_room = false;
    progress->older = false;
    progress->gone = false; /* its host may have restarted, and have another replica now */
}

void raft_progress_sent(struct raft_progress *progress, raft_index previous, size_t count)
{
    progress->previous = previous;
    if (previous >= progress->next) { /* the log begins later: does the follower have that? */
        progress->probing = true;
        progress->probed = true;
    } else if (progress->probing) {
        progress->probed |= count > 0;
        progress->probe_last = count > 0 ? previous + count : progress->probe_last;
    } else {
        progress->next += count;
    }
}

void raft_progress_agreed(struct raft_progress *progress, raft_index index)
{
    bool known_before = progress->probing && index + 1 < progress->next;
    progress->next = nk_max_u64(progress->next, index + 1);
    if (!known_before) {
        /* If the reply is to something else, the probe will be accepted all the same. */
        progress->next = nk_max_u64(progress->next, progress->probe_last + 1);
        found(progress, index);
    }
}

void raft_progress_resume(struct raft_progress *progress, raft_index index)
{
    progress->next = nk_max_u64(progress->match, index) + 1;
    progress->previous = 0;
    progress->probe_last = 0;
    progress->no_room = false;
    progress->asked = true;
    found(progress, index);
}

/* The logs agree up to `index`, unless a checkpoint is still missing. */
static void found(struct raft_progress *progress, raft_index index)
{
    if (progress->behind && index < progress->needs) {
        return;
    }
    progress->probing = false;
    progress->probe_last = 0;
    progress->needs = progress->behind ? 0 : progress->needs;
    progress->behind = false;
}

void raft_progress_refused(struct raft_progress *progress, raft_index refused, raft_index meeting,
                           raft_index base, bool older)
{
    bool late = progress->probing
                    ? refused != progress->previous
                    : refused <= progress->match || refused > progress->previous || progress->older;
    if (progress->behind && meeting >= progress->needs) {
        progress->needs = base; /* it had no use for the checkpoint, and the log begins later now */
        progress->asked = true;
    }
    if (progress->older && progress->probed && meeting >= progress->previous) {
        /* Another append was refused, and the probe may never be answered: the follower took it and
         * lost its leader before it could say so, or was closed when it came. */
        progress->probed = false;
        progress->probe_last = 0;
        return;
    }
    if (progress->behind || late) {
        return; /* nothing new: another append was refused for the same reason */
    }
    NK_ASSERT(meeting < refused);
    if (refused <= progress->match) {
        progress->match = 0; /* the end of its log was damaged, and its start has cut that off */
    }
    progress->next = nk_max_u64(meeting, progress->match) + 1;
    progress->probing = true;
    progress->probed = false;
    progress->probe_last = 0;
    progress->previous = 0;
    if (refused > base) {
        progress->asked = true;
    } else if (older) {
        progress->older = true; /* the oldest entry in memory was tried */
    } else {
        raft_progress_needs_checkpoint(progress, base);
    }
}

void raft_progress_needs_checkpoint(struct raft_progress *progress, raft_index base)
{
    progress->older = false;
    progress->behind = true;
    progress->needs = base;
    progress->asked = true;
}

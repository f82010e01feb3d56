#pragma once

/* Operations, schedules and users: one record of the system shard, of which this is a copy.  It is
 * written by compare-and-set, so of two admin processes that both take themselves for the active
 * one only one can change it.  The other one notices, and its copy is replaced.  Loop thread. */

#include "common/service/calls.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/admin/state/messages.h"

struct journal {
    /* Its parts are from malloc.  NULL: not read yet.  The owner changes it, then calls
     * journal_changed. */
    Norikv__Internal__V1__AdminState *record;
    uint64_t epoch; /* grows when the record is replaced: changes that were not saved are lost */

    /* Of journal.c. */
    struct nk_calls *calls;
    const struct nk_clock *clock;
    uint32_t system_shard;
    uint64_t writer;
    uint64_t term; /* the version of the key; 0, 0: it is missing */
    uint64_t index;
    bool changed;
    uint64_t
        asked; /* tickets: the last one, that of the call under way, the last that is through */
    uint64_t sent;
    uint64_t through;
    struct nk_call call;
    bool calling;
    struct nk_buf request;
    struct nk_buf written; /* the value of a write whose outcome is not known; empty: none */
    bool refused;          /* that write was: a read tells whether an earlier attempt got through */
    uint64_t retry_us;
};

/* `writer` is different for each process. */
void journal_init(struct journal *journal, struct nk_calls *calls, const struct nk_clock *clock,
                  uint32_t system_shard, uint64_t writer);

/* Drops the record, and ends the call.  The journal can be used again. */
void journal_forget(struct journal *journal);

/* Both return a ticket.  Once it is through in the same epoch, the record was current at some
 * moment after the call, and has been saved with all changes until the call. */
uint64_t journal_check(struct journal *journal);
uint64_t journal_changed(struct journal *journal);

static inline bool journal_through(const struct journal *journal, uint64_t ticket)
{
    return journal->through >= ticket;
}

/* The place of the order with that id in the record; NULL: there is none. */
Norikv__Internal__V1__JobRecord **journal_find(const struct journal *journal, uint64_t id);

/* Reads or writes if a ticket waits.  Returns when it wants to be called again. */
uint64_t journal_tick(struct journal *journal);

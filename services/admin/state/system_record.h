#pragma once

/* A cached copy of one protobuf message that is stored under a key of the system shard.
 *
 * Every write is a compare-and-set on the version that was last read or written. If two admin
 * processes both consider themselves active, only one of them can therefore change a given version.
 * The other process detects the conflict, discards its unsaved changes and loads the stored value.
 *
 * Reads and writes are asynchronous. Each request returns a ticket, which the caller polls with
 * system_record_is_complete. All functions must be called on the event loop thread. */

#include "services/admin/state/context.h"

struct system_record_type {
    const char *key;
    const ProtobufCMessageDescriptor *descriptor;

    /* Adds a unique stamp to the value before each write. If the response to a write is lost, the
     * outcome can then be determined by reading the key. `writer` identifies this process. */
    void (*stamp)(void *value, uint64_t writer);

    /* Returns whether a decoded value is usable. May be NULL. */
    bool (*is_valid)(const void *value);

    /* Set for the user list, which is divided among several keys if it is long (user_pager.h). */
    bool is_paged;
};

/* Creates a record that is not loaded yet. Borrows both arguments. Tickets may be requested only
 * after the cluster's identity is known, because the identity determines the system shard. */
struct system_record *system_record_new(const struct admin *admin,
                                        const struct system_record_type *type);

/* Frees the record and sets *record to NULL. Freeing NULL is a no-op. */
void system_record_free(struct system_record **record);

/* Discards the value, cancels the call in progress and completes all tickets. */
void system_record_unload(struct system_record *record);

/* Returns the message, or NULL if it is not loaded. A missing key is loaded as an empty message.
 * The caller may modify the message with the functions in messages.h, and must then call
 * system_record_save. The pointer is valid until the epoch changes. */
void *system_record_value(const struct system_record *record);

/* Returns a number that increases whenever the value is replaced or discarded, which loses any
 * unsaved changes. The epoch of a loaded record is never 0. */
uint64_t system_record_epoch(const struct system_record *record);

/* Requests a check that the value is current, and returns a ticket. */
uint64_t system_record_refresh(struct system_record *record);

/* Requests a write of the modified value, and returns a ticket. */
uint64_t system_record_save(struct system_record *record);

/* Returns the index of a paged value, which must be loaded. The index is valid until the epoch
 * changes or system_record_save is called. */
struct user_index *system_record_index(struct system_record *record);

/* Works like system_record_save if all changes to users and records have been made through the
 * index. The write then encodes only the affected pages. */
uint64_t system_record_save_indexed(struct system_record *record);

/* Returns the most recent ticket, which covers all changes so far. */
uint64_t system_record_last_ticket(const struct system_record *record);

/* Returns whether a ticket is complete. If so, and if the epoch has not changed, the value was
 * current at some time after the ticket was issued, and all earlier changes are durable. */
bool system_record_is_complete(const struct system_record *record, uint64_t ticket);

/* Starts a read or a write if a ticket is pending. Returns the deadline for the next call. */
uint64_t system_record_tick(struct system_record *record);

#pragma once

/* The result of a call that can fail. The values appear in logs and in the internal protocol, so
 * add new codes at the end of their range and never renumber existing ones.
 *
 * Codes 1 to 99 are expected results of normal operation, and the caller must handle each of them.
 * Codes 100 to 199 are faults, such as I/O errors and corruption. They propagate to the role, which
 * quarantines the shard or exits. */

enum [[nodiscard]] nk_err {
    NK_OK = 0,
    NK_NOT_FOUND = 1,
    /* This replica is not the leader. Nothing was proposed. */
    NK_NOT_LEADER = 2,
    /* The version does not match if_match, the file already exists, or the lock is held. */
    NK_CONFLICT = 3,
    /* A bounded queue is full or a system resource is exhausted. Clients see OVERLOADED. */
    NK_BUSY = 4,
    /* A size limit, such as one in common/base/limits.h, was exceeded. */
    NK_TOO_LARGE = 5,
    /* A create-only write found an existing key. */
    NK_EXISTS = 6,
    /* A request or other external input is malformed. */
    NK_INVALID = 7,
    /* The deadline passed, and the outcome is unknown. */
    NK_TIMEOUT = 8,
    /* No server is reachable. The request had no effect. */
    NK_UNAVAILABLE = 9,
    /* The disk is full. */
    NK_NO_SPACE = 10,
    /* The caller canceled the request or disconnected. */
    NK_CANCELLED = 11,
    /* The call requires disk I/O, but the caller requested a non-blocking call. */
    NK_WOULD_BLOCK = 12,
    /* This build does not implement the method. */
    NK_UNSUPPORTED = 13,
    /* The caller is authenticated but lacks permission. */
    NK_DENIED = 14,
    NK_UNAUTHENTICATED = 15,
    /* A majority of the replicas is down. The request had no effect. */
    NK_NO_QUORUM = 16,
    /* The deadline passed before processing began. The request had no effect. */
    NK_EXPIRED = 17,
    /* The local replica is corrupt. The request had no effect. */
    NK_QUARANTINED = 18,
    /* The shard is being restored from a backup. The request had no effect. */
    NK_RESTORING = 19,
    /* The history that a watch needs is no longer available. */
    NK_OUT_OF_RANGE = 20,
    /* The result does not fit into the response. The request had no effect. */
    NK_RESPONSE_FULL = 21,
    /* A stream cannot continue on this server. The client may resume it. */
    NK_INTERRUPTED = 22,
    /* A recovery has closed the shard until an operator restores or accepts it. The request had no
     * effect. */
    NK_AWAITING_RESTORE = 23,
    /* The retry window of a write has ended or is too long. The attempt had no effect. */
    NK_RETRY_WINDOW = 24,
    /* An error of the etcd API that clients recognize only by its message. */
    NK_UNCLASSIFIED = 25,
    NK_IO = 100,
    NK_CORRUPT = 101,
    NK_FORMAT_TOO_NEW = 102,
};

static inline bool nk_err_is_fault(enum nk_err err)
{
    return err >= 100;
}

/* Returns whether a file system call failed for lack of disk space, file descriptors or memory.
 * Such an error does not indicate corruption, and the call may succeed if it is retried. */
static inline bool nk_err_is_shortage(enum nk_err err)
{
    return err == NK_NO_SPACE || err == NK_BUSY;
}

/* Returns the lowercase name of an error, such as "not_found", or "unknown" for an invalid code. */
const char *nk_err_name(enum nk_err err);

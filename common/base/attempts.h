#pragma once

/* Prevents a late attempt of an administrative call from undoing a later call, such as the removal
 * of a user. A kernel keeps retransmitting the data of a closed connection, so an attempt can
 * arrive minutes after its call has ended, and after another process has executed its retry.
 *
 * A receiver executes an attempt only if the attempt carries a nonce that this receiver has issued.
 * Otherwise, it returns a new nonce, with which the caller repeats the attempt. A nonce becomes
 * invalid when the receiver executes an attempt with a newer nonce, or when another process may
 * have executed a call.
 *
 * A stream of calls from a nearby caller would invalidate every nonce of a distant one. A caller
 * that has been overtaken therefore gets priority, and the callers with newer nonces must repeat
 * their attempts until it has returned. */

#include <stdint.h>

struct nk_attempt {
    /* The nonce that the caller has last received for this call, or 0. */
    uint64_t nonce;

    /* Increases with each attempt of a call. */
    uint32_t number;
};

/* A zeroed struct has issued no nonce. The fields are private. */
struct nk_attempts {
    /* Nonces have consecutive sequence numbers, starting at 1. */
    uint64_t issued_sequence;

    /* Identifies the attempt that was admitted last. */
    uint64_t admitted_sequence;
    uint32_t admitted_number;

    /* No newer nonce than this one is admitted before that monotonic time. */
    uint64_t priority_sequence;
    uint64_t priority_until_us;
};

/* Returns whether the receiver may execute `attempt` now. If not, sets *out_nonce to the nonce that
 * the receiver must send to the caller.
 *
 * `receiver` is a random number that identifies this process. `term` must change whenever another
 * process may have modified the state on which the call operates. */
[[nodiscard]] bool nk_attempts_admit(struct nk_attempts *attempts, uint64_t receiver, uint64_t term,
                                     uint64_t now_us, struct nk_attempt attempt,
                                     uint64_t *out_nonce);

#include "common/base/attempts.h"

#include "common/base/hash.h"

bool nk_attempts_admit(struct nk_attempts *attempts, uint64_t receiver, uint64_t term,
                       struct nk_attempt attempt, uint64_t *out_nonce)
{
    /* A nonce is its sequence number plus this offset, so the nonce of another receiver or term
     * yields a sequence number that has not been issued. */
    uint64_t offset = nk_xxh64(nk_bytes_of(&term, sizeof term), receiver);
    uint64_t sequence = attempt.nonce - offset;
    bool is_late =
        sequence < attempts->admitted_sequence ||
        (sequence == attempts->admitted_sequence && attempt.number <= attempts->admitted_number);
    if (is_late || sequence > attempts->issued_sequence) {
        *out_nonce = offset + ++attempts->issued_sequence;
        return false;
    }
    attempts->admitted_sequence = sequence;
    attempts->admitted_number = attempt.number;
    return true;
}

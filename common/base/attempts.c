#include "common/base/attempts.h"

#include "common/base/hash.h"
#include "common/base/units.h"

/* A caller that has not used its priority within this time is assumed to be gone. */
constexpr uint64_t PRIORITY_US = NK_US_PER_SEC;

bool nk_attempts_admit(struct nk_attempts *attempts, uint64_t receiver, uint64_t term,
                       uint64_t now_us, struct nk_attempt attempt, uint64_t *out_nonce)
{
    /* A nonce is its sequence number plus this offset, so the nonce of another receiver or term
     * yields a sequence number that has not been issued. */
    uint64_t offset = nk_xxh64(nk_bytes_of(&term, sizeof term), receiver);
    uint64_t sequence = attempt.nonce - offset;
    bool is_overtaken = sequence < attempts->admitted_sequence;
    bool is_repeated =
        sequence == attempts->admitted_sequence && attempt.number <= attempts->admitted_number;
    bool has_priority_call = attempts->priority_sequence > attempts->admitted_sequence &&
                             now_us < attempts->priority_until_us;
    if (is_overtaken || is_repeated || sequence > attempts->issued_sequence) {
        *out_nonce = offset + ++attempts->issued_sequence;
        if (is_overtaken && !has_priority_call) {
            attempts->priority_sequence = attempts->issued_sequence;
            attempts->priority_until_us = now_us + PRIORITY_US;
        }
        return false;
    }
    if (has_priority_call && sequence > attempts->priority_sequence) {
        *out_nonce = attempt.nonce;
        return false;
    }
    attempts->admitted_sequence = sequence;
    attempts->admitted_number = attempt.number;
    return true;
}

#include "common/base/attempts.h"

bool nk_attempts_admit(struct nk_attempts *attempts, uint64_t token, uint32_t attempt)
{
    if (token == 0) {
        return true;
    }
    for (size_t i = 0; i < NK_ATTEMPTS_CALLS_MAX; i++) {
        struct nk_latest_attempt *latest = &attempts->calls[i];
        if (latest->token == token) {
            latest->attempt = attempt > latest->attempt ? attempt : latest->attempt;
            return attempt == latest->attempt;
        }
    }
    if (attempt > 0) {
        attempts->calls[attempts->oldest] = (struct nk_latest_attempt){token, attempt};
        attempts->oldest = (attempts->oldest + 1) % NK_ATTEMPTS_CALLS_MAX;
    }
    return true;
}

/* Delays are accumulated in a leaky bucket. The duration of each slow call is added, and the bucket
 * drains at half the rate of real time. A symptom is recorded when the bucket reaches
 * CONDITION_US. */

#include "services/shardhost/store/condition.h"

#include "common/base/backoff.h"
#include "common/base/units.h"

#define CONDITION_US  NK_US_PER_SEC
#define DRAIN_DIVISOR 2

void condition_observe(struct condition *condition, uint64_t now_us, bool bad)
{
    if (bad) {
        condition->last_symptom_us = now_us;
    } else if (condition_awaits_recovery(condition, now_us)) {
        condition->last_symptom_us = 0;
    }
}

void condition_observe_delay(struct condition *condition, uint64_t now_us, uint64_t took_us,
                             uint64_t slow_us)
{
    uint64_t drained_us = (now_us - condition->updated_us) / DRAIN_DIVISOR;
    bool slow = took_us >= slow_us;
    condition->updated_us = now_us;
    condition->delay_us -= nk_min_u64(condition->delay_us, drained_us);
    condition->delay_us = nk_min_u64(condition->delay_us + (slow ? took_us : 0), CONDITION_US);
    if (condition->delay_us == CONDITION_US || !slow) {
        condition_observe(condition, now_us, condition->delay_us == CONDITION_US);
    }
}

bool condition_awaits_recovery(const struct condition *condition, uint64_t now_us)
{
    return condition_is_active(condition) &&
           now_us - condition->last_symptom_us >= NK_CALM_PERIOD_MS * NK_US_PER_MS;
}

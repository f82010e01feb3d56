#include "common/base/consistency.h"

#include "common/base/units.h"

bool nk_consistency_parse(struct nk_bytes name, enum nk_consistency *out_level)
{
    static const struct {
        const char *name;
        enum nk_consistency level;
    } levels[] = {
        {"", NK_CONSISTENCY_LEASE},
        {"lease", NK_CONSISTENCY_LEASE},
        {"linearizable", NK_CONSISTENCY_LINEARIZABLE},
        {"strong", NK_CONSISTENCY_LINEARIZABLE},
        {"bounded_staleness", NK_CONSISTENCY_BOUNDED_STALENESS},
        {"stale_ok", NK_CONSISTENCY_STALE},
        {"eventual", NK_CONSISTENCY_STALE},
    };
    for (size_t i = 0; i < NK_COUNT_OF(levels); i++) {
        if (nk_bytes_equal(name, nk_bytes_of_string(levels[i].name))) {
            *out_level = levels[i].level;
            return true;
        }
    }
    return false;
}

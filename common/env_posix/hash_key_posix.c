/* Provides the key of the process's hash tables. */

#include "common/base/table_hash.h"

#include <errno.h>
#include <sys/random.h>

#include "common/base/assert.h"

static struct nk_siphash_key process_key;

/* Runs before main, so the key is set before any table or thread exists. */
__attribute__((constructor)) static void generate_table_hash_key(void)
{
    /* getrandom() never returns a partial result for such a small request. */
    while (getrandom(&process_key, sizeof process_key, 0) < 0) {
        NK_ASSERT(errno == EINTR);
    }
}

const struct nk_siphash_key *nk_table_hash_key(void)
{
    return &process_key;
}

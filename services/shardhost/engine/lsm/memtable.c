/* A skip list whose links embed part of the next node's key.
 *
 * Memtable performance is dominated by CPU cache misses, and an ordinary skip list incurs one for
 * every key comparison. To avoid most of them, each link is a 64-bit word with this layout:
 *
 *   bits 63..32  reference to the next node
 *   bits 31..24  shared: the length of the common prefix of this key and the next key,
 *                capped at 255
 *   bits 23..0   the three bytes of the next key that follow the common prefix
 *
 * A search tracks `match`, the length of the common prefix of the search key and the current node's
 * key, which is the smaller of the two. This usually determines the next move without loading the
 * next node:
 *
 *   - If shared > match, the next key contains the same byte that makes the current key smaller
 *     than the search key, so the search advances.
 *   - If shared < match, the next key exceeds the current key at a byte that the search key shares
 *     with the current key, so the search descends a level.
 *   - If shared = match, the three embedded bytes are compared. The next node is loaded only if
 *     they are equal too.
 *
 * For example, suppose that a search for "carpet" is at "cargo", so match is 3. If the next key is
 * "cart" (shared = 3, and "t" > "p") or "dog" (shared = 0), the search descends. If it is "cargos"
 * (shared = 5), the search advances.
 *
 * Keys are compared as if they were padded with infinitely many zeros, and ties are broken by
 * length. Records with the same key are ordered by decreasing index. The head has no key, so its
 * links have shared = 0 and a search starts with match = 0.
 *
 * Nodes are allocated from chunks. A reference is (chunk number << 16) | (offset / 16), and 0 is
 * the null reference because every chunk starts with a header. A node's links precede it in memory,
 * with level 0 closest to the node.
 *
 * For concurrent readers, a node is fully initialized before the first link to it is stored with
 * release semantics, and links are loaded with acquire semantics. A link is a single word, so its
 * reference and key bytes are always consistent.
 *
 * Sources: Pugh, "Skip Lists: A Probabilistic Alternative to Balanced Trees", 1990, and for the use
 * of common prefixes, Grossi and Italiano, "Efficient Techniques for Maintaining Multidimensional
 * Keys in Linked Data Structures", 1999. */

#include "services/shardhost/engine/lsm/memtable.h"

#include <stdatomic.h>
#include <string.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/limits.h"
#include "common/base/prng.h"
#include "common/base/warm.h"

#define HEIGHT_MAX        20
#define UNIT_BYTES        ((size_t)16)
#define UNITS_MAX         ((size_t)65536)
#define CHUNKS_MAX        ((size_t)65536)
#define CHUNKS_INLINE     8
#define SHARED_MAX        255
#define LINK_KEY_BYTES    3

/* A cursor steps over at most this many versions of a key, and then searches for the end of the
 * versions instead. A search costs about as much as this number of steps. */
#define VERSION_STEPS_MAX 8

/* The match length of two keys that are equal when padded with zeros. It exceeds any real key
 * length. */
#define MATCH_ALL         ((size_t)8192)
#define KEY_BYTES_LIMIT   NK_TREE_KEY_BYTES_MAX

static_assert(MATCH_ALL > KEY_BYTES_LIMIT + LINK_KEY_BYTES,
              "MATCH_ALL must exceed any real match length");
static_assert(LSM_CHUNK_BYTES_MAX / UNIT_BYTES <= UNITS_MAX, "an offset fits in 16 bits");

struct lsm_memtable_node {
    uint64_t index;
    uint64_t term;
    uint64_t expire_at_ms;
    uint32_t value_size;
    uint16_t key_size;
    uint8_t height;
    bool tombstone : 1;
    bool has_origin : 1;

    /* The key, the value and, if `has_origin` is set, an unaligned struct lsm_sequence. */
    uint8_t bytes[];
};

static_assert(sizeof(struct lsm_memtable_node) == 32, "the node header must be compact");
static_assert(KEY_BYTES_LIMIT <= UINT16_MAX, "key_size holds every key");

struct lsm_memtable {
    /* The fields up to `tails` are used only by the writer. */
    struct lsm_chunk_pool *pool;
    struct lsm_chunk *chunks_held;

    /* The unused range of the current regular chunk. */
    uint8_t *next;
    uint8_t *end;
    size_t bytes;
    size_t count;
    struct lsm_memtable_totals totals;
    uint32_t references;

    /* The number of the current regular chunk. */
    uint32_t chunk_number;
    uint32_t chunk_count;
    uint32_t chunk_capacity;
    struct nk_prng heights;
    struct lsm_retention retention;

    /* The last node on each level, or NULL if the level is empty. */
    const struct lsm_memtable_node *tails[HEIGHT_MAX];

    /* The remaining fields are shared with readers. */
    _Atomic uint64_t skipped_count;

    /* The chunks, indexed by number. The array grows by copying, and the old array remains
     * valid. */
    _Atomic(uint8_t **) chunks;

    /* The number of levels in use, from 1 to HEIGHT_MAX. */
    _Atomic uint32_t height;
    uint8_t *chunks_inline[CHUNKS_INLINE];

    /* The head's links. As in a node, they are stored in reverse order, with level 0 last. */
    _Atomic uint64_t head[HEIGHT_MAX];
};

/* An insertion point on one level, between the last node before the search key and its
 * successor. */
struct splice {
    /* The link from the predecessor to the successor, and the value that was loaded from it. */
    _Atomic uint64_t *link;
    uint64_t word;

    /* The length of the prefix that the search key shares with the predecessor and with the
     * successor. match_next is undefined if `word` is 0. */
    size_t match;
    size_t match_next;
};

/* ---- Nodes and links ---- */

static _Atomic uint64_t *link_of(const struct lsm_memtable_node *node, size_t level)
{
    return (_Atomic uint64_t *)(uintptr_t)node - 1 - level;
}

static _Atomic uint64_t *head_link(const struct lsm_memtable *memtable, size_t level)
{
    return (_Atomic uint64_t *)&memtable->head[HEIGHT_MAX - 1 - level];
}

static const struct lsm_memtable_node *node_at(const struct lsm_memtable *memtable, uint32_t ref)
{
    /* Use acquire semantics, because the chunk array may have been reallocated since the link to
     * this node was stored. */
    uint8_t **chunks = atomic_load_explicit(&memtable->chunks, memory_order_acquire);
    return (const void *)(chunks[ref >> 16] + (size_t)(ref & 0xffff) * UNIT_BYTES);
}

static const struct lsm_memtable_node *next_of(const struct lsm_memtable *memtable, uint64_t word)
{
    return word == 0 ? NULL : node_at(memtable, (uint32_t)(word >> 32));
}

static struct nk_bytes key_of(const struct lsm_memtable_node *node)
{
    return nk_bytes_of(node->bytes, node->key_size);
}

static struct nk_bytes value_of(const struct lsm_memtable_node *node)
{
    return nk_bytes_of(node->bytes + node->key_size, node->value_size);
}

static struct lsm_entry entry_of(const struct lsm_memtable_node *node)
{
    struct lsm_entry entry = {
        .sequence = {node->term, node->index},
        .expire_at_ms = node->expire_at_ms,
        .tombstone = node->tombstone,
    };
    if (node->has_origin) {
        memcpy(&entry.origin, node->bytes + node->key_size + node->value_size, sizeof entry.origin);
    }
    return entry;
}

/* Returns the three bytes of `key` at offset `at` as a big-endian integer, padded with zeros. */
static uint32_t key_bytes_at(struct nk_bytes key, size_t at)
{
    uint32_t bytes = 0;
    if (at + LINK_KEY_BYTES <= key.size) {
        const uint8_t *from = key.data + at;
        return (uint32_t)from[0] << 16 | (uint32_t)from[1] << 8 | from[2];
    }
    for (size_t i = at; i < at + LINK_KEY_BYTES; i++) {
        bytes = bytes << 8 | (i < key.size ? key.data[i] : 0);
    }
    return bytes;
}

static uint64_t make_link(uint32_t ref, size_t shared, struct nk_bytes next_key)
{
    size_t stored = shared < SHARED_MAX ? shared : SHARED_MAX;
    return (uint64_t)ref << 32 | (uint64_t)stored << 24 | key_bytes_at(next_key, stored);
}

/* Returns the length of the common prefix of two zero-padded keys. The first `from` bytes are known
 * to be equal. */
static size_t match_of(struct nk_bytes a, struct nk_bytes b, size_t from)
{
    size_t common = a.size < b.size ? a.size : b.size;
    size_t i = from;
    for (; i + 8 <= common; i += 8) {
        uint64_t difference = nk_get_u64(a.data + i) ^ nk_get_u64(b.data + i);
        if (difference != 0) {
            return i + (size_t)__builtin_ctzll(difference) / 8;
        }
    }
    while (i < common && a.data[i] == b.data[i]) {
        i++;
    }
    if (i < common) {
        return i;
    }
    struct nk_bytes longer = a.size > b.size ? a : b;
    while (i < longer.size && longer.data[i] == 0) {
        i++;
    }
    return i < longer.size ? i : MATCH_ALL;
}

/* Returns whether `node` sorts before (key, index), given the length of their common prefix. */
static bool comes_before(const struct lsm_memtable_node *node, struct nk_bytes key, uint64_t index,
                         size_t match)
{
    struct nk_bytes node_key = key_of(node);
    if (match < MATCH_ALL) {
        uint8_t a = match < node_key.size ? node_key.data[match] : 0;
        uint8_t b = match < key.size ? key.data[match] : 0;
        return a < b;
    }
    if (node_key.size != key.size) {
        return node_key.size < key.size;
    }
    return node->index > index;
}

/* ---- Search ---- */

/* Returns whether the search should advance to the next node. If so, updates *match for that
 * node. */
static inline bool should_advance(const struct lsm_memtable *memtable, uint64_t word,
                                  struct nk_bytes key, uint64_t index, size_t *match,
                                  size_t *match_next)
{
    size_t shared = (size_t)(word >> 24) & 0xff;
    size_t known = *match < SHARED_MAX ? *match : SHARED_MAX;
    if (shared != known) {
        *match_next = shared;

        /* If the search advances, its match length is unchanged. */
        return shared > known;
    }
    size_t from = shared;
    if (shared < SHARED_MAX) {
        uint32_t next_bytes = (uint32_t)word & 0xffffff;
        uint32_t search_bytes = key_bytes_at(key, shared);
        if (next_bytes != search_bytes) {
            *match_next = shared + (size_t)__builtin_clz((next_bytes ^ search_bytes) << 8) / 8;
            if (next_bytes < search_bytes) {
                *match = *match_next;
                return true;
            }
            return false;
        }
        from = shared + LINK_KEY_BYTES;
    }
    const struct lsm_memtable_node *next = next_of(memtable, word);
    *match_next = match_of(key_of(next), key, from);
    if (comes_before(next, key, index, *match_next)) {
        *match = *match_next;
        return true;
    }
    return false;
}

/* Finds the insertion point of (key, index) on every level in use, and stores them in `splices`
 * unless it is NULL. Returns the insertion point on level 0, whose successor is the first node at
 * or after (key, index). */
static struct splice find_splice(const struct lsm_memtable *memtable, struct nk_bytes key,
                                 uint64_t index, struct splice *splices)
{
    size_t height = atomic_load_explicit(&memtable->height, memory_order_relaxed);
    const struct lsm_memtable_node *node = NULL;
    struct splice splice = {.match = 0};
    for (size_t level = height; level-- > 0;) {
        for (;;) {
            splice.link = node == NULL ? head_link(memtable, level) : link_of(node, level);
            splice.word = atomic_load_explicit(splice.link, memory_order_acquire);
            if (splice.word == 0 || !should_advance(memtable, splice.word, key, index,
                                                    &splice.match, &splice.match_next)) {
                break;
            }
            node = next_of(memtable, splice.word);
        }
        if (splices != NULL) {
            splices[level] = splice;
        }
    }
    return splice;
}

bool lsm_memtable_get(const struct lsm_memtable *memtable, struct nk_bytes key, uint64_t index_max,
                      struct lsm_entry *out_entry, struct nk_bytes *out_value)
{
    struct splice splice = find_splice(memtable, key, index_max, NULL);
    if (splice.word == 0 || splice.match_next < key.size) {
        return false;
    }
    const struct lsm_memtable_node *node = next_of(memtable, splice.word);
    if (!nk_bytes_equal(key_of(node), key)) {
        return false;
    }
    *out_entry = entry_of(node);
    *out_value = value_of(node);
    return true;
}

/* ---- Warming ---- */

/* A search that is suspended whenever it needs another node, so that several searches can wait for
 * memory at the same time. */
struct warm_search {
    const struct lsm_memtable *memtable;
    struct nk_bytes key;

    /* The next link to examine, and its level. */
    const _Atomic uint64_t *link;
    size_t level;
    size_t match;

    /* The node that was requested last. */
    const struct lsm_memtable_node *requested;
};

static void start_warm_search(struct warm_search *search, const struct lsm_memtable *memtable,
                              struct nk_bytes key)
{
    size_t level = atomic_load_explicit(&memtable->height, memory_order_relaxed) - 1;
    *search = (struct warm_search){
        .memtable = memtable, .key = key, .link = head_link(memtable, level), .level = level};
    nk_warm(atomic_load_explicit(&memtable->chunks, memory_order_relaxed), 3 * NK_CACHE_LINE_BYTES);
}

/* Continues a search until it has requested another node. Returns false if it has finished. */
static bool continue_warm_search(struct warm_search *search)
{
    for (;;) {
        uint64_t word = atomic_load_explicit(search->link, memory_order_relaxed);
        const struct lsm_memtable_node *next = next_of(search->memtable, word);
        if (next != NULL && next != search->requested) {
            search->requested = next;
            nk_warm(link_of(next, search->level), 2 * NK_CACHE_LINE_BYTES);
            return true;
        }
        size_t match_next;
        if (next != NULL && should_advance(search->memtable, word, search->key, UINT64_MAX,
                                           &search->match, &match_next)) {
            search->link = link_of(next, search->level);
        } else if (search->level == 0) {
            return false;
        } else {
            search->level--;
            search->link++;
        }
    }
}

void lsm_memtable_warm_keys(const struct lsm_memtable *const *memtables,
                            const struct nk_bytes *keys, size_t count)
{
    NK_ASSERT(count <= NK_WARM_GROUP_MAX);
    for (size_t i = 0; i < count; i++) {
        nk_warm(memtables[i], sizeof *memtables[i]);
    }
    struct warm_search searches[NK_WARM_GROUP_MAX];
    for (size_t i = 0; i < count; i++) {
        const struct lsm_memtable *memtable = memtables[i];
        start_warm_search(&searches[i], memtable, keys[i]);
        nk_warm(memtable->tails[0], NK_CACHE_LINE_BYTES);
        nk_warm(memtable->next, 5 * NK_CACHE_LINE_BYTES);
    }
    while (count > 0) {
        for (size_t i = count; i-- > 0;) {
            if (!continue_warm_search(&searches[i])) {
                searches[i] = searches[--count];
            }
        }
    }
}

/* ---- Probes ---- */

/* Returns whether should_advance has to load the next node. */
static bool needs_next_key(const struct warm_search *search, uint64_t word)
{
    size_t shared = (size_t)(word >> 24) & 0xff;
    return shared == nk_min_size(search->match, SHARED_MAX) &&
           (shared == SHARED_MAX || (word & 0xffffff) == key_bytes_at(search->key, shared));
}

/* Requests the key of `node` and its links from the search's level downward. Returns false if they
 * have been requested already. */
static bool request_node(struct warm_search *search, const struct lsm_memtable_node *node)
{
    if (node == search->requested) {
        return false;
    }
    search->requested = node;
    nk_warm(link_of(node, search->level), (search->level + 1) * sizeof(uint64_t) + sizeof *node +
                                              nk_min_size(search->key.size, NK_CACHE_LINE_BYTES));
    return true;
}

/* Works like continue_warm_search, but requests only the nodes that a read needs. Sets the result
 * of the probe when the search has finished. */
static bool continue_probe(struct warm_search *search, struct lsm_range_probe *probe)
{
    const struct lsm_memtable *memtable = search->memtable;
    for (;;) {
        uint64_t word = atomic_load_explicit(search->link, memory_order_relaxed);
        size_t match_next;
        if (word != 0 && needs_next_key(search, word) &&
            request_node(search, next_of(memtable, word))) {
            return true;
        }
        if (word != 0 &&
            should_advance(memtable, word, search->key, UINT64_MAX, &search->match, &match_next)) {
            const struct lsm_memtable_node *next = node_at(memtable, (uint32_t)(word >> 32));
            search->link = link_of(next, search->level);
            if (next != search->requested) {
                nk_warm((const void *)(uintptr_t)search->link,
                        (search->level + 1) * sizeof(uint64_t));
                return true;
            }
        } else if (search->level > 0) {
            search->level--;
            search->link++;
        } else {
            const struct lsm_memtable_node *next = next_of(memtable, word);
            if (next != NULL && request_node(search, next)) {
                return true;
            }
            probe->may_have_records =
                next != NULL && nk_bytes_compare(key_of(next), probe->range.end) < 0;
            return false;
        }
    }
}

static const struct lsm_memtable_node *first_node(const struct lsm_memtable *memtable)
{
    return next_of(memtable, atomic_load_explicit(head_link(memtable, 0), memory_order_relaxed));
}

static bool overlaps_range(const struct lsm_memtable *memtable, struct nk_key_range range)
{
    return memtable->tails[0] != NULL &&
           nk_bytes_compare(key_of(first_node(memtable)), range.end) < 0 &&
           nk_bytes_compare(key_of(memtable->tails[0]), range.start) >= 0;
}

void lsm_memtable_probe(const struct lsm_memtable *const *memtables,
                        struct lsm_range_probe *const *probes, size_t count)
{
    NK_ASSERT(count <= NK_WARM_GROUP_MAX);
    size_t shared_offset = offsetof(struct lsm_memtable, chunks);
    for (size_t i = 0; i < count; i++) {
        nk_warm(memtables[i]->tails, sizeof(struct lsm_memtable_node *));
        nk_warm((const uint8_t *)memtables[i] + shared_offset,
                sizeof *memtables[i] - shared_offset);
    }
    struct warm_search searches[NK_WARM_GROUP_MAX];
    for (size_t i = 0; i < count; i++) {
        start_warm_search(&searches[i], memtables[i], probes[i]->range.start);
        nk_warm(memtables[i]->tails[0], NK_CACHE_LINE_BYTES);
    }
    for (size_t i = 0; i < count; i++) {
        nk_warm(first_node(memtables[i]), NK_CACHE_LINE_BYTES);
    }
    size_t pending[NK_WARM_GROUP_MAX];
    size_t overlapping_count = 0;
    for (size_t i = 0; i < count; i++) {
        probes[i]->may_have_records = false;
        pending[overlapping_count] = i;
        overlapping_count += overlaps_range(memtables[i], probes[i]->range);
    }
    count = overlapping_count;
    while (count > 0) {
        size_t pending_count = 0;
        for (size_t i = 0; i < count; i++) {
            size_t at = pending[i];
            pending[pending_count] = at;
            pending_count += continue_probe(&searches[at], probes[at]);
        }
        count = pending_count;
    }
}

/* ---- Memory ---- */

/* Returns the size of the next chunk, about a quarter of the current size of the memtable, so that
 * small memtables waste little memory. */
static size_t chunk_size_for(const struct lsm_memtable *memtable, size_t needed)
{
    size_t size = LSM_CHUNK_BYTES_MIN;
    while (size < LSM_CHUNK_BYTES_MAX && (size < memtable->bytes / 4 || size < needed)) {
        size *= 2;
    }
    return size < needed ? needed : size;
}

/* Adds a chunk with at least `usable_bytes` of free space. Returns the start of that space, and
 * stores its end and the chunk number. */
static uint8_t *add_chunk(struct lsm_memtable *memtable, size_t usable_bytes, bool exact,
                          uint32_t *out_number, uint8_t **out_end)
{
    NK_ASSERT(memtable->chunk_count < CHUNKS_MAX);
    uint8_t **chunks = atomic_load_explicit(&memtable->chunks, memory_order_relaxed);
    bool full = memtable->chunk_count == memtable->chunk_capacity;
    size_t table_bytes = full ? 2 * memtable->chunk_capacity * sizeof *chunks : 0;
    size_t needed = sizeof(struct lsm_chunk) + table_bytes + usable_bytes;
    size_t size = exact ? needed : chunk_size_for(memtable, needed);
    struct lsm_chunk *chunk = lsm_chunk_take(memtable->pool, size);
    chunk->next = memtable->chunks_held;
    memtable->chunks_held = chunk;
    memtable->bytes += size;
    uint8_t *start = (uint8_t *)(chunk + 1);
    if (full) {
        /* Store the enlarged array in the new chunk itself. Readers may safely keep using the old
         * array, because a reader that has seen a link into the new chunk also sees the new
         * array. */
        uint8_t **grown = (uint8_t **)(void *)start;
        memcpy(grown, chunks, memtable->chunk_count * sizeof *chunks);
        memtable->chunk_capacity *= 2;
        atomic_store_explicit(&memtable->chunks, grown, memory_order_release);
        chunks = grown;
        start += table_bytes;
    }
    *out_number = memtable->chunk_count++;
    chunks[*out_number] = (uint8_t *)chunk;
    *out_end = (uint8_t *)chunk + size;
    return start;
}

/* Allocates a node, preceded by its links, and stores its reference in *out_ref. */
static struct lsm_memtable_node *allocate_node(struct lsm_memtable *memtable, size_t height,
                                               size_t node_bytes, uint32_t *out_ref)
{
    size_t links_bytes = height * sizeof(uint64_t);
    size_t usable_bytes = links_bytes + node_bytes + UNIT_BYTES;
    uint32_t number = memtable->chunk_number;
    uint8_t *start = memtable->next;
    uint8_t *end = memtable->end;

    /* A large record gets a dedicated chunk. */
    bool large = usable_bytes > LSM_CHUNK_BYTES_MAX / 2;
    if (large || (size_t)(end - start) < usable_bytes) {
        start = add_chunk(memtable, usable_bytes, large, &number, &end);
    }
    uintptr_t address = ((uintptr_t)start + links_bytes + UNIT_BYTES - 1) & ~(UNIT_BYTES - 1);
    uint8_t *node = start + (address - (uintptr_t)start);
    NK_ASSERT(node + node_bytes <= end);
    if (!large) {
        memtable->next = node + node_bytes;
        memtable->end = end;
        memtable->chunk_number = number;
    }
    uint8_t **chunks = atomic_load_explicit(&memtable->chunks, memory_order_relaxed);
    size_t unit = (size_t)(node - chunks[number]) / UNIT_BYTES;
    NK_ASSERT(unit < UNITS_MAX);
    *out_ref = number << 16 | (uint32_t)unit;
    return (void *)node;
}

/* ---- Insertion ---- */

/* Chooses the height of a new node. The branching factor is 2, whereas LevelDB uses 4. More levels
 * with fewer steps per level are faster in this skip list, because most steps read only a link and
 * do not load a key. */
static size_t random_height(struct lsm_memtable *memtable)
{
    uint64_t bits = nk_prng_next(&memtable->heights);
    return 1 + (size_t)__builtin_ctzll(bits | UINT64_C(1) << (HEIGHT_MAX - 1));
}

/* Finds the insertion points without a search if the record sorts after all others, and returns
 * false otherwise. This is a fast path for clients that write keys in ascending order. */
static bool find_at_tail(const struct lsm_memtable *memtable, struct nk_bytes key, uint64_t index,
                         size_t height, struct splice *splices)
{
    const struct lsm_memtable_node *last = memtable->tails[0];
    if (last == NULL || !comes_before(last, key, index, match_of(key_of(last), key, 0))) {
        return false;
    }
    for (size_t level = 0; level < height; level++) {
        const struct lsm_memtable_node *tail = memtable->tails[level];
        splices[level] = (struct splice){
            .link = tail == NULL ? head_link(memtable, level) : link_of(tail, level),
            .match = tail == NULL ? 0 : match_of(key_of(tail), key, 0),
        };
    }
    return true;
}

/* Returns the link from a new node to its successor at `splice`. */
static uint64_t link_to_successor(const struct lsm_memtable *memtable, const struct splice *splice)
{
    if (splice->word == 0) {
        return 0;
    }
    size_t shared = (size_t)(splice->word >> 24) & 0xff;
    if (shared < SHARED_MAX && shared == splice->match_next) {
        return splice->word;
    }
    const struct lsm_memtable_node *next = next_of(memtable, splice->word);
    return make_link((uint32_t)(splice->word >> 32), splice->match_next, key_of(next));
}

static void add_to_totals(struct lsm_memtable_totals *totals, const struct lsm_record *record)
{
    totals->record_bytes += record->key.size + record->value.size;
    totals->tombstone_count += record->tombstone;
    totals->shadowed_bytes += record->shadowed_bytes;
    if (record->expire_at_ms == 0 || record->tombstone) {
        return;
    }
    bool first = totals->expire_count++ == 0;
    totals->expire_min_ms =
        first ? record->expire_at_ms : nk_min_u64(totals->expire_min_ms, record->expire_at_ms);
    totals->expire_max_ms = nk_max_u64(totals->expire_max_ms, record->expire_at_ms);
}

void lsm_memtable_count_ephemeral(struct lsm_memtable *memtable, const struct lsm_record *record,
                                  uint64_t time_ms)
{
    lsm_ephemeral_count(&memtable->totals.ephemeral, record->expire_at_ms, time_ms);
    memtable->totals.ephemeral.bytes +=
        sizeof(struct lsm_memtable_node) + record->key.size + record->value.size;
}

/* Returns the record's contribution to totals.keys_added. `splice` is the insertion point on level
 * 0, so its successor is the previous version of the key, if there is one. */
static int64_t key_count_delta(const struct lsm_memtable *memtable, const struct splice *splice,
                               const struct lsm_record *record)
{
    /* The analyzer does not see that a memtable has at least one level. */
    const struct lsm_memtable_node *next =
        /* NOLINTNEXTLINE(clang-analyzer-core.UndefinedBinaryOperatorResult) */
        splice->match_next < MATCH_ALL ? NULL : next_of(memtable, splice->word);
    if (next == NULL || next->key_size != record->key.size) {
        return record->tombstone ? -1 : 1;
    }
    bool was_live = !next->tombstone;
    return (record->tombstone ? 0 : 1) - (was_live ? 1 : 0);
}

void lsm_memtable_add(struct lsm_memtable *memtable, const struct lsm_record *record)
{
    NK_ASSERT(record->key.size > 0);
    NK_ASSERT(record->key.size <= KEY_BYTES_LIMIT);
    NK_ASSERT(record->value.size <= UINT32_MAX);
    struct splice splices[HEIGHT_MAX];
    size_t height = random_height(memtable);
    size_t height_before = atomic_load_explicit(&memtable->height, memory_order_relaxed);
    if (!find_at_tail(memtable, record->key, record->sequence.index, height, splices)) {
        for (size_t level = height_before; level < height; level++) {
            splices[level] = (struct splice){.link = head_link(memtable, level)};
        }
        (void)find_splice(memtable, record->key, record->sequence.index, splices);
    }

    memtable->totals.keys_added += key_count_delta(memtable, &splices[0], record);
    uint32_t ref = 0;
    bool has_origin = record->origin.index != 0;
    size_t node_bytes = sizeof(struct lsm_memtable_node) + record->key.size + record->value.size +
                        (has_origin ? sizeof record->origin : 0);
    struct lsm_memtable_node *node = allocate_node(memtable, height, node_bytes, &ref);
    node->index = record->sequence.index;
    node->term = record->sequence.term;
    node->expire_at_ms = record->expire_at_ms;
    node->value_size = (uint32_t)record->value.size;
    node->key_size = (uint16_t)record->key.size;
    node->height = (uint8_t)height;
    node->tombstone = record->tombstone;
    node->has_origin = has_origin;
    memcpy(node->bytes, record->key.data, record->key.size);
    if (record->value.size > 0) {
        memcpy(node->bytes + record->key.size, record->value.data, record->value.size);
    }
    if (has_origin) {
        memcpy(node->bytes + record->key.size + record->value.size, &record->origin,
               sizeof record->origin);
    }
    for (size_t level = 0; level < height; level++) {
        atomic_store_explicit(link_of(node, level), link_to_successor(memtable, &splices[level]),
                              memory_order_relaxed);
        if (splices[level].word == 0) {
            memtable->tails[level] = node;
        }
    }
    for (size_t level = 0; level < height; level++) {
        atomic_store_explicit(splices[level].link,
                              make_link(ref, splices[level].match, record->key),
                              memory_order_release);
    }
    if (height > height_before) {
        atomic_store_explicit(&memtable->height, (uint32_t)height, memory_order_relaxed);
    }
    memtable->count++;
    add_to_totals(&memtable->totals, record);
}

/* ---- Creation and destruction ---- */

void lsm_memtable_new(struct lsm_chunk_pool *pool, uint64_t seed,
                      struct lsm_memtable **out_memtable)
{
    struct lsm_memtable *memtable = nk_alloc_zero(1, sizeof *memtable);
    memtable->pool = pool;
    memtable->references = 1;
    nk_prng_init(&memtable->heights, seed);
    memtable->chunk_capacity = CHUNKS_INLINE;
    atomic_init(&memtable->chunks, memtable->chunks_inline);
    atomic_init(&memtable->height, 1);
    atomic_init(&memtable->skipped_count, 0);
    *out_memtable = memtable;
}

struct lsm_memtable *lsm_memtable_ref(struct lsm_memtable *memtable)
{
    memtable->references++;
    return memtable;
}

void lsm_memtable_release(struct lsm_memtable **memtable)
{
    if (*memtable == NULL) {
        return;
    }
    NK_ASSERT((*memtable)->references > 0);
    (*memtable)->references--;
    if ((*memtable)->references == 0) {
        NK_ASSERT((*memtable)->retention.snapshot_count == 0);
        lsm_chunk_return((*memtable)->pool, (*memtable)->chunks_held);
        nk_free(*memtable);
    }
    *memtable = NULL;
}

_Atomic uint64_t *lsm_memtable_skipped_count(struct lsm_memtable *memtable)
{
    return &memtable->skipped_count;
}

size_t lsm_memtable_bytes(const struct lsm_memtable *memtable)
{
    return memtable->bytes;
}

size_t lsm_memtable_count(const struct lsm_memtable *memtable)
{
    return memtable->count;
}

const struct lsm_memtable_totals *lsm_memtable_totals(const struct lsm_memtable *memtable)
{
    return &memtable->totals;
}

struct lsm_retention *lsm_memtable_retention(struct lsm_memtable *memtable)
{
    return &memtable->retention;
}

/* ---- Cursors ---- */

static const struct lsm_memtable_node *next_node(const struct lsm_memtable *memtable,
                                                 const struct lsm_memtable_node *node)
{
    const _Atomic uint64_t *link = node == NULL ? head_link(memtable, 0) : link_of(node, 0);
    return next_of(memtable, atomic_load_explicit(link, memory_order_acquire));
}

/* Moves the cursor past its current node, and past the following versions of the same key whose
 * index exceeds `index`. */
static void skip_versions(struct lsm_memtable_cursor *cursor, uint64_t index)
{
    struct nk_bytes key = key_of(cursor->node);
    for (size_t i = 0; i < VERSION_STEPS_MAX; i++) {
        const struct lsm_memtable_node *node = next_node(cursor->memtable, cursor->node);
        cursor->node = node;
        cursor->visited_count++;
        if (node == NULL || node->index <= index || !nk_bytes_equal(key_of(node), key)) {
            return;
        }
    }
    cursor->node = next_of(cursor->memtable, find_splice(cursor->memtable, key, index, NULL).word);
}

static void skip_invisible(struct lsm_memtable_cursor *cursor)
{
    while (cursor->node != NULL && cursor->node->index > cursor->index_max) {
        skip_versions(cursor, cursor->index_max);
    }
}

void lsm_memtable_cursor_open(struct lsm_memtable_cursor *cursor,
                              const struct lsm_memtable *memtable, struct nk_bytes start,
                              uint64_t index_max)
{
    *cursor = (struct lsm_memtable_cursor){.memtable = memtable, .index_max = index_max};
    cursor->node = next_of(memtable, find_splice(memtable, start, UINT64_MAX, NULL).word);
    skip_invisible(cursor);
}

void lsm_memtable_cursor_next(struct lsm_memtable_cursor *cursor)
{
    NK_ASSERT(cursor->node != NULL);

    /* Log indexes start at 1, so this skips all versions. */
    skip_versions(cursor, 0);
    skip_invisible(cursor);
}

void lsm_memtable_cursor_next_version(struct lsm_memtable_cursor *cursor)
{
    NK_ASSERT(cursor->node != NULL);
    cursor->node = next_node(cursor->memtable, cursor->node);
}

/* Returns the last node that sorts before (key, index), or NULL. */
static const struct lsm_memtable_node *node_before(const struct lsm_memtable *memtable,
                                                   struct nk_bytes key, uint64_t index)
{
    const _Atomic uint64_t *link = find_splice(memtable, key, index, NULL).link;
    return link == head_link(memtable, 0) ? NULL : (const void *)(link + 1);
}

/* Returns the last node, or NULL if the memtable is empty. This function cannot use `tails`,
 * because it is called by readers and only the writer may access that field. */
static const struct lsm_memtable_node *last_node(const struct lsm_memtable *memtable)
{
    const struct lsm_memtable_node *node = NULL;
    for (size_t level = atomic_load_explicit(&memtable->height, memory_order_relaxed);
         level-- > 0;) {
        for (;;) {
            const _Atomic uint64_t *link =
                node == NULL ? head_link(memtable, level) : link_of(node, level);
            const struct lsm_memtable_node *next =
                next_of(memtable, atomic_load_explicit(link, memory_order_acquire));
            if (next == NULL) {
                break;
            }
            node = next;
        }
    }
    return node;
}

/* Moves the cursor to the newest visible version of the key of `node`, which must be NULL or the
 * oldest version of its key. If no version is visible, falls back to the nearest preceding key that
 * has a visible version. */
static void seek_visible_at_or_before(struct lsm_memtable_cursor *cursor,
                                      const struct lsm_memtable_node *node)
{
    const struct lsm_memtable *memtable = cursor->memtable;
    while (node != NULL && node->index > cursor->index_max) {
        node = node_before(memtable, key_of(node), UINT64_MAX);
    }
    cursor->node =
        node == NULL
            ? NULL
            : next_of(memtable, find_splice(memtable, key_of(node), cursor->index_max, NULL).word);
}

void lsm_memtable_cursor_open_back(struct lsm_memtable_cursor *cursor,
                                   const struct lsm_memtable *memtable, const struct nk_bytes *key,
                                   bool inclusive, uint64_t index_max)
{
    *cursor = (struct lsm_memtable_cursor){.memtable = memtable, .index_max = index_max};
    if (key == NULL) {
        seek_visible_at_or_before(cursor, last_node(memtable));
        return;
    }
    /* Versions are sorted by decreasing index, so (key, 0) sorts after all versions of the key. */
    const struct lsm_memtable_node *node = node_before(memtable, *key, inclusive ? 0 : UINT64_MAX);
    seek_visible_at_or_before(cursor, node);
}

void lsm_memtable_cursor_prev(struct lsm_memtable_cursor *cursor)
{
    NK_ASSERT(cursor->node != NULL);
    seek_visible_at_or_before(cursor,
                              node_before(cursor->memtable, key_of(cursor->node), UINT64_MAX));
}

struct nk_bytes lsm_memtable_cursor_key(const struct lsm_memtable_cursor *cursor)
{
    NK_ASSERT(cursor->node != NULL);
    return key_of(cursor->node);
}

struct nk_bytes lsm_memtable_cursor_value(const struct lsm_memtable_cursor *cursor)
{
    NK_ASSERT(cursor->node != NULL);
    return value_of(cursor->node);
}

struct lsm_entry lsm_memtable_cursor_entry(const struct lsm_memtable_cursor *cursor)
{
    NK_ASSERT(cursor->node != NULL);
    return entry_of(cursor->node);
}

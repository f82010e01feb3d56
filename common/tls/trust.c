#include "trust.h"

#include <stdatomic.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/list.h"
#include "common/base/map.h"
#include "common/base/units.h"
#include "common/service/mutex.h"

#include "verify.h"

/* A certificate without an authority key identifier must be tried against every issuer of its
 * subject, and any client can present one. A search is long if it tries more issuers than the
 * chain of an ordinary client needs. After a burst, long searches may take one part in
 * LONG_SEARCH_DIVISOR of the time. */
#define SHORT_SEARCH_MAX     ((size_t)16)
#define LONG_SEARCH_DIVISOR  8
#define LONG_SEARCH_BURST_US NK_US_PER_SEC

enum index { BY_FINGERPRINT, BY_SUBJECT, BY_KEY_ID, INDEX_COUNT };

/* The key of an issuer in one index. It has no padding. */
struct index_key {
    uint64_t index;
    uint64_t subject_hash;
    uint64_t key_id_hash;
    uint8_t fingerprint[NK_FINGERPRINT_BYTES];
};

/* Links an issuer to the others that have the same key. */
struct index_link {
    struct nk_list node;
    struct issuer *issuer;
    struct index_key key;
};

struct issuer {
    /* The indexes hold one reference together, and each search holds another. */
    _Atomic size_t references;

    /* NULL until a search needs the certificate. */
    X509 *_Atomic decoded;

    /* The lock protects these two fields. */
    size_t user_count;
    struct index_link links[INDEX_COUNT];

    size_t size;
    uint8_t der[];
};

struct nk_trust {
    _Atomic uint64_t generation;
    _Atomic bool is_loaded;

    /* Protects the remaining fields. No cryptography runs under it. */
    struct nk_mutex lock;

    /* Maps a struct index_key to the head of a list of struct index_link, which is never empty. */
    struct nk_map lists;

    X509_STORE *file_store;
    struct nk_buf file_fingerprints;
    struct nk_authority_set file;

    /* The time at which the long searches so far are within their share. */
    uint64_t searches_paid_us;
};

/* ---- The indexes ---- */

static struct index_key key_of(enum index index, const struct nk_trusted_issuer *issuer)
{
    struct index_key key = {.index = index};
    if (index == BY_FINGERPRINT) {
        memcpy(key.fingerprint, issuer->fingerprint, sizeof key.fingerprint);
    } else {
        key.subject_hash = issuer->subject_hash;
        key.key_id_hash = index == BY_KEY_ID ? issuer->key_id_hash : 0;
    }
    return key;
}

static struct nk_list *find_list(const struct nk_trust *trust, struct index_key key)
{
    return nk_map_get(&trust->lists, nk_bytes_of(&key, sizeof key));
}

static struct issuer *find_issuer(const struct nk_trust *trust,
                                  const struct nk_trusted_issuer *wanted)
{
    struct nk_list *list = find_list(trust, key_of(BY_FINGERPRINT, wanted));
    if (list != NULL) {
        NK_LIST_FOR_EACH (struct index_link, link, list, node) {
            if (nk_bytes_equal(nk_bytes_of(link->issuer->der, link->issuer->size), wanted->der)) {
                return link->issuer;
            }
        }
    }
    return NULL;
}

static void release_issuer(struct issuer *issuer)
{
    if (atomic_fetch_sub(&issuer->references, 1) == 1) {
        X509_free(atomic_load(&issuer->decoded));
        nk_free(issuer);
    }
}

static struct issuer *insert_issuer(struct nk_trust *trust, const struct nk_trusted_issuer *added)
{
    struct issuer *issuer = nk_alloc_zero(1, sizeof *issuer + added->der.size);
    atomic_init(&issuer->references, 1);
    issuer->size = added->der.size;
    memcpy(issuer->der, added->der.data, added->der.size);
    for (enum index index = 0; index < INDEX_COUNT; index++) {
        struct index_link *link = &issuer->links[index];
        *link = (struct index_link){.issuer = issuer, .key = key_of(index, added)};
        struct nk_list *list = find_list(trust, link->key);
        if (list == NULL) {
            list = nk_alloc(sizeof *list);
            nk_list_init(list);
            (void)nk_map_put(&trust->lists, nk_bytes_of(&link->key, sizeof link->key), list);
        }
        nk_list_init(&link->node);
        nk_list_append(list, &link->node);
    }
    atomic_fetch_add(&trust->generation, 1);
    return issuer;
}

static void remove_issuer(struct nk_trust *trust, struct issuer *issuer)
{
    for (enum index index = 0; index < INDEX_COUNT; index++) {
        struct index_link *link = &issuer->links[index];
        nk_list_remove(&link->node);
        if (nk_list_empty(find_list(trust, link->key))) {
            nk_free(nk_map_remove(&trust->lists, nk_bytes_of(&link->key, sizeof link->key)));
        }
    }
    atomic_fetch_add(&trust->generation, 1);
    release_issuer(issuer);
}

void nk_trust_add(struct nk_trust *trust, const struct nk_trusted_issuer *added)
{
    nk_mutex_lock(&trust->lock);
    struct issuer *issuer = find_issuer(trust, added);
    issuer = issuer != NULL ? issuer : insert_issuer(trust, added);
    issuer->user_count++;
    nk_mutex_unlock(&trust->lock);
}

void nk_trust_drop(struct nk_trust *trust, const struct nk_trusted_issuer *dropped)
{
    nk_mutex_lock(&trust->lock);
    struct issuer *issuer = find_issuer(trust, dropped);
    NK_ASSERT(issuer != NULL);
    if (--issuer->user_count == 0) {
        remove_issuer(trust, issuer);
    }
    nk_mutex_unlock(&trust->lock);
}

/* ---- The set of authorities ---- */

struct nk_trust *tls_trust_new(void)
{
    struct nk_trust *trust = nk_alloc_zero(1, sizeof *trust);
    atomic_init(&trust->generation, 1);
    nk_mutex_init(&trust->lock);
    nk_map_init(&trust->lists);
    return trust;
}

void tls_trust_free(struct nk_trust *trust)
{
    size_t position = 0;
    for (struct nk_map_entry *entry; (entry = nk_map_next(&trust->lists, &position)) != NULL;) {
        struct index_key key;
        memcpy(&key, entry->key, sizeof key);
        struct nk_list *list = entry->value;
        if (key.index == BY_FINGERPRINT) {
            NK_LIST_FOR_EACH_SAFE (struct index_link, link, list, node) {
                release_issuer(link->issuer);
            }
        }
        nk_free(list);
    }
    nk_map_deinit(&trust->lists);
    X509_STORE_free(trust->file_store);
    nk_buf_deinit(&trust->file_fingerprints);
    nk_mutex_deinit(&trust->lock);
    nk_free(trust);
}

void nk_trust_set_loaded(struct nk_trust *trust)
{
    atomic_store(&trust->is_loaded, true);
}

bool tls_trust_is_loaded(const struct nk_trust *trust)
{
    return atomic_load(&trust->is_loaded);
}

uint64_t tls_trust_generation(const struct nk_trust *trust)
{
    return atomic_load(&trust->generation);
}

bool tls_trust_may_have_issuers(struct nk_trust *trust)
{
    nk_mutex_lock(&trust->lock);
    bool result = !tls_trust_is_loaded(trust) || trust->lists.count > 0;
    nk_mutex_unlock(&trust->lock);
    return result;
}

void tls_trust_set_file(struct nk_trust *trust, const STACK_OF(X509) * authorities)
{
    X509_STORE *store = X509_STORE_new();
    NK_ASSERT(store != NULL);
    for (int i = 0; i < sk_X509_num(authorities); i++) {
        int is_added = X509_STORE_add_cert(store, sk_X509_value(authorities, i));
        NK_ASSERT(is_added == 1);
    }
    struct nk_buf fingerprints = {0};
    tls_append_fingerprints(authorities, &fingerprints);
    struct nk_authority_set set = {0};
    for (size_t at = 0; at < fingerprints.size; at += NK_FINGERPRINT_BYTES) {
        nk_authority_set_add(&set, fingerprints.data + at);
    }
    nk_mutex_lock(&trust->lock);
    X509_STORE *previous = trust->file_store;
    nk_buf_deinit(&trust->file_fingerprints);
    trust->file_store = store;
    trust->file_fingerprints = fingerprints;
    trust->file = set;
    atomic_fetch_add(&trust->generation, 1);
    nk_mutex_unlock(&trust->lock);
    X509_STORE_free(previous);
}

X509_STORE *tls_trust_file_store(struct nk_trust *trust)
{
    nk_mutex_lock(&trust->lock);
    X509_STORE *store = trust->file_store;
    bool is_held = store == NULL || X509_STORE_up_ref(store) == 1;
    NK_ASSERT(is_held);
    nk_mutex_unlock(&trust->lock);
    return store;
}

struct nk_authority_set nk_trust_file(struct nk_trust *trust)
{
    nk_mutex_lock(&trust->lock);
    struct nk_authority_set set = trust->file;
    nk_mutex_unlock(&trust->lock);
    return set;
}

enum nk_issuer_source tls_trust_source(struct nk_trust *trust,
                                       const uint8_t fingerprint[static NK_FINGERPRINT_BYTES])
{
    const struct nk_trusted_issuer wanted = {.fingerprint = fingerprint};
    enum nk_issuer_source source = NK_ISSUER_NONE;
    nk_mutex_lock(&trust->lock);
    if (tls_has_fingerprint(nk_buf_bytes(&trust->file_fingerprints), fingerprint)) {
        source = NK_ISSUER_IN_FILE;
    } else if (find_list(trust, key_of(BY_FINGERPRINT, &wanted)) != NULL) {
        source = NK_ISSUER_STORED;
    }
    nk_mutex_unlock(&trust->lock);
    return source;
}

/* ---- Searches ---- */

struct candidates {
    struct issuer **items;
    size_t count;
    size_t capacity;
};

/* Adds a reference to each issuer with `key`. The caller holds the lock. */
static void collect_candidates(const struct nk_trust *trust, struct index_key key,
                               struct candidates *candidates)
{
    struct nk_list *list = find_list(trust, key);
    if (list == NULL) {
        return;
    }
    NK_LIST_FOR_EACH (struct index_link, link, list, node) {
        candidates->items = nk_grow(candidates->items, candidates->count, &candidates->capacity,
                                    sizeof *candidates->items);
        candidates->items[candidates->count++] = link->issuer;
        atomic_fetch_add(&link->issuer->references, 1);
    }
}

/* Returns the issuer's certificate, or NULL if it is invalid. */
static X509 *decode_issuer(struct issuer *issuer)
{
    X509 *decoded = atomic_load(&issuer->decoded);
    if (decoded != NULL) {
        return decoded;
    }
    const unsigned char *der = issuer->der;
    X509 *own = d2i_X509(NULL, &der, (long)issuer->size);
    if (atomic_compare_exchange_strong(&issuer->decoded, &decoded, own)) {
        return own;
    }
    X509_free(own);
    return decoded;
}

/* Tries the candidates until one has signed the certificate, and adds all of them that have the
 * same key to `signers`. */
static void try_candidates(const struct candidates *candidates, X509 *certificate,
                           struct tls_search *search, STACK_OF(X509) * signers)
{
    const struct index_key *found = NULL;
    for (size_t i = 0; i < candidates->count; i++) {
        const struct index_key *key = &candidates->items[i]->links[BY_FINGERPRINT].key;
        if (found != NULL && memcmp(found, key, sizeof *key) != 0) {
            continue;
        }
        search->tried_count++;
        X509 *authority = decode_issuer(candidates->items[i]);
        if (authority != NULL && X509_verify(certificate, X509_get0_pubkey(authority)) == 1) {
            int is_added = X509_add_cert(signers, authority, X509_ADD_FLAG_UP_REF);
            NK_ASSERT(is_added == 1);
            found = key;
        }
    }
}

STACK_OF(X509) *
    tls_trust_find_signer(struct nk_trust *trust, X509 *certificate, struct tls_search *search)
{
    struct nk_trusted_issuer named = {
        .subject_hash = tls_name_hash(X509_get_issuer_name(certificate)),
        .key_id_hash = tls_key_id_hash(X509_get0_authority_key_id(certificate)),
    };
    uint64_t start_us = nk_mono_us(&search->clock);
    struct candidates candidates = {0};
    nk_mutex_lock(&trust->lock);
    collect_candidates(trust, key_of(named.key_id_hash != 0 ? BY_KEY_ID : BY_SUBJECT, &named),
                       &candidates);
    if (candidates.count == 0 && named.key_id_hash != 0) {
        /* An authority without an identifier of its own matches any. */
        named.key_id_hash = 0;
        collect_candidates(trust, key_of(BY_KEY_ID, &named), &candidates);
    }
    bool is_long =
        candidates.count > 0 && search->tried_count + candidates.count > SHORT_SEARCH_MAX;
    bool may_search =
        !is_long || trust->searches_paid_us < start_us + LONG_SEARCH_BURST_US * LONG_SEARCH_DIVISOR;
    nk_mutex_unlock(&trust->lock);

    STACK_OF(X509) *signers = sk_X509_new_null();
    if (may_search) {
        try_candidates(&candidates, certificate, search, signers);
    }
    search->is_postponed |= !may_search;
    for (size_t i = 0; i < candidates.count; i++) {
        release_issuer(candidates.items[i]);
    }
    nk_free(candidates.items);
    if (is_long) {
        uint64_t cost_us = (nk_mono_us(&search->clock) - start_us) * LONG_SEARCH_DIVISOR;
        nk_mutex_lock(&trust->lock);
        trust->searches_paid_us = nk_max_u64(trust->searches_paid_us, start_us) + cost_us;
        nk_mutex_unlock(&trust->lock);
    }
    return signers;
}

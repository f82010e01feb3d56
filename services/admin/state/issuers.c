#include "services/admin/state/issuers.h"

#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/map.h"
#include "common/base/utf8.h"
#include "common/service/schema.h"
#include "common/service/version.h"
#include "proto/binary.h"
#include "services/admin/state/keyspaces.h"
#include "services/admin/state/user_limits.h"
#include "services/admin/state/user_views.h"

typedef Norikv__V1__User user_message;
typedef Norikv__V1__Issuer issuer_message;
typedef Norikv__Internal__V1__UserList user_list;

static Norikv__Internal__V1__UserList *stored_list(const struct admin *admin)
{
    return system_record_value(admin->users);
}

static enum nk_err reject_request(struct nk_text *reason, enum nk_err err, const char *text)
{
    nk_text_add(reason, text);
    return err;
}

static const struct nk_cluster *cluster_of(const struct admin *admin)
{
    return nk_gossip_client_cluster(admin->gossip_client);
}

static enum nk_err check_cluster_version(const struct admin *admin, struct nk_text *reason)
{
    uint32_t version = nk_cluster_version(cluster_of(admin));
    if (version == NK_VERSION_UNKNOWN) {
        return reject_request(reason, NK_UNAVAILABLE, "the cluster version is not known yet");
    }
    return nk_schema_has(version, NK_SCHEMA_ISSUERS)
               ? NK_OK
               : reject_request(reason, NK_CONFLICT, NK_ISSUERS_VERSION_TEXT);
}

/* ---- The gateways' files ---- */

static enum nk_err reject_unknown_client_ca(struct nk_text *reason)
{
    return reject_request(reason, NK_UNAVAILABLE,
                          "a gateway has not announced its tls.client_ca_file yet");
}

/* ---- Issuers ---- */

/* Returns the index of the user's issuer with this fingerprint, or the number of issuers. */
static size_t find_issuer(const user_message *user, ProtobufCBinaryData fingerprint)
{
    size_t at = 0;
    while (at < user->n_issuers &&
           !nk_bytes_equal(nk_bytes_of_binary(user->issuers[at]->fingerprint),
                           nk_bytes_of_binary(fingerprint))) {
        at++;
    }
    return at;
}

static bool has_issuer(const user_message *user, ProtobufCBinaryData fingerprint)
{
    return find_issuer(user, fingerprint) < user->n_issuers;
}

static int compare_issuers(const void *a, const void *b)
{
    return nk_bytes_compare(nk_bytes_of_binary((*(issuer_message *const *)a)->fingerprint),
                            nk_bytes_of_binary((*(issuer_message *const *)b)->fingerprint));
}

/* The order is canonical, so that a repeated AddUser finds an equal user. */
static void sort_issuers(user_message *user)
{
    qsort(user->issuers, user->n_issuers, sizeof *user->issuers, compare_issuers);
}

/* Describes a certificate from a request. The result points into `der` and `storage`. */
static enum nk_err decode_issuer(const struct admin *admin, ProtobufCBinaryData der,
                                 struct nk_authority *storage, issuer_message *out_issuer,
                                 struct nk_text *reason)
{
    char memory[512];
    struct nk_text cause;
    nk_text_init(&cause, memory, sizeof memory);
    if (!nk_authority_decode(nk_bytes_of_binary(der), storage, &cause)) {
        nk_text_printf(reason, "the issuer %s", memory);
        return NK_INVALID;
    }
    nk_authority_deinit(storage);
    if (storage->expires_ms <= nk_wall_ms(&admin->env->clock)) {
        nk_text_printf(reason, "the issuer \"%s\" has expired", storage->subject);
        return NK_INVALID;
    }
    *out_issuer = (issuer_message)NORIKV__V1__ISSUER__INIT;
    out_issuer->certificate = der;
    out_issuer->fingerprint = (ProtobufCBinaryData){NK_FINGERPRINT_BYTES, storage->fingerprint};
    out_issuer->stored = true;
    out_issuer->subject = storage->subject;
    out_issuer->expires_ms = storage->expires_ms;
    out_issuer->subject_hash = storage->subject_hash;
    out_issuer->key_id_hash = storage->key_id_hash;
    out_issuer->intermediate = storage->is_intermediate;
    return NK_OK;
}

/* ---- Intermediates ---- */

static bool accepts_intermediates(const user_message *user)
{
    bool accepts = false;
    for (size_t i = 0; i < user->n_issuers; i++) {
        accepts |= user->issuers[i]->includes_intermediates;
    }
    return accepts;
}

/* Returns whether `issuer` could sign a certificate for a user that does not have that issuer. The
 * authority above an intermediate is unknown, so it may be any. */
static bool is_exposed_to(const user_message *user, const issuer_message *issuer)
{
    return issuer->intermediate && accepts_intermediates(user) &&
           !has_issuer(user, issuer->fingerprint);
}

static enum nk_err reject_exposure(const user_message *user, struct nk_text *reason)
{
    nk_text_printf(
        reason,
        "the issuer is an intermediate, and the user %s accepts every intermediate of its "
        "authority, as it did before 0.13.0; first name the authorities that sign its "
        "certificates (docs/how-to/upgrade.md)",
        user->name);
    return NK_CONFLICT;
}

/* The distinct intermediates that users store, up to a number that no user could have beside its
 * authority. */
struct intermediates {
    const issuer_message *items[NK_USER_ISSUERS_MAX];
    size_t count;
};

static struct intermediates collect_intermediates(const user_list *list)
{
    struct intermediates found = {0};
    for (size_t i = 0; i < list->n_users; i++) {
        for (size_t k = 0; k < list->users[i]->n_issuers; k++) {
            const issuer_message *issuer = list->users[i]->issuers[k];
            bool is_new = issuer->intermediate && found.count < NK_COUNT_OF(found.items);
            for (size_t at = 0; at < found.count && is_new; at++) {
                is_new = compare_issuers(&found.items[at], &issuer) != 0;
            }
            if (is_new) {
                found.items[found.count++] = issuer;
            }
        }
    }
    return found;
}

/* Makes the users that are exposed to a stored intermediate accept only their issuers' own
 * signatures. Returns the number of those users. */
static size_t restrict_exposed_users(const user_list *list)
{
    struct intermediates stored = collect_intermediates(list);
    size_t count = 0;
    for (size_t i = 0; i < list->n_users; i++) {
        const user_message *user = list->users[i];
        bool is_exposed = false;
        for (size_t k = 0; k < stored.count; k++) {
            is_exposed |= is_exposed_to(user, stored.items[k]);
        }
        for (size_t k = 0; k < user->n_issuers && is_exposed; k++) {
            user->issuers[k]->includes_intermediates = false;
        }
        count += is_exposed;
    }
    return count;
}

/* ---- One user ---- */

static enum nk_err use_requested_issuers(const struct admin *admin, const user_message *parameters,
                                         struct issuer_storage *storage, user_message *user,
                                         struct nk_text *reason)
{
    if (parameters->n_issuers > NK_REQUEST_ISSUERS_MAX) {
        return reject_request(reason, NK_INVALID, "a user can have at most two issuers");
    }
    for (size_t i = 0; i < parameters->n_issuers; i++) {
        enum nk_err err = decode_issuer(admin, parameters->issuers[i]->certificate,
                                        &storage->authorities[i], &storage->items[i], reason);
        if (err != NK_OK) {
            return err;
        }
        if (has_issuer(user, storage->items[i].fingerprint)) {
            return reject_request(reason, NK_INVALID, "both issuers have the same public key");
        }
        storage->pointers[user->n_issuers++] = &storage->items[i];
    }
    sort_issuers(user);
    return NK_OK;
}

static enum nk_err use_client_ca(const struct admin *admin, struct issuer_storage *storage,
                                 user_message *user, struct nk_text *reason)
{
    struct nk_cluster_client_ca file = nk_cluster_client_ca(cluster_of(admin));
    if (file.state == NK_CLIENT_CA_UNKNOWN) {
        return reject_unknown_client_ca(reason);
    }
    if (file.state == NK_CLIENT_CA_DIFFERS || file.count > 1) {
        nk_text_printf(reason, "tls.client_ca_file %s; specify the user's authority with --issuer",
                       file.state == NK_CLIENT_CA_DIFFERS ? "differs between the gateways"
                                                          : "contains several authorities");
        return NK_CONFLICT;
    }
    storage->items[0] = (issuer_message)NORIKV__V1__ISSUER__INIT;
    if (file.state == NK_CLIENT_CA_AGREED) {
        uint8_t *fingerprint = storage->authorities[0].fingerprint;
        memcpy(fingerprint, file.digest, NK_FINGERPRINT_BYTES);
        storage->items[0].fingerprint = (ProtobufCBinaryData){NK_FINGERPRINT_BYTES, fingerprint};
    }
    storage->pointers[user->n_issuers++] = &storage->items[0];
    return NK_OK;
}

enum nk_err issuers_resolve(const struct admin *admin, const user_message *parameters,
                            const user_message *rotated, struct issuer_storage *storage,
                            user_message *user, struct nk_text *reason)
{
    bool had_certificate = rotated != NULL && rotated->certificate;
    user->certificate = parameters->certificate || nk_user_has_issuer_fields(parameters);
    user->replace_certificate = false;
    user->common_name = (char *)"";
    user->issuers = storage->pointers;
    user->n_issuers = 0;
    if (!user->certificate) {
        return had_certificate && !parameters->replace_certificate
                   ? reject_request(reason, NK_CONFLICT,
                                    "the user has a certificate, which a token would replace; add "
                                    "--token to do that, or use --certificate with --issuer")
                   : NK_OK;
    }
    uint32_t version = nk_cluster_version(cluster_of(admin));
    if (version != NK_VERSION_UNKNOWN && !nk_schema_has(version, NK_SCHEMA_ISSUERS) &&
        !nk_user_has_issuer_fields(parameters)) {
        /* A new user has the format of version 0.12.0, and is bound before the upgrade ends. */
        user->issuers = had_certificate ? rotated->issuers : user->issuers;
        user->n_issuers = had_certificate ? rotated->n_issuers : 0;
        return NK_OK;
    }

    /* Version 0.12.0 ignores issuers, so after a rollback such a user is what it was before. */
    bool only_binds = had_certificate && parameters->common_name[0] == '\0' &&
                      nk_cluster_is_finalizing(cluster_of(admin));
    enum nk_err err = only_binds ? NK_OK : check_cluster_version(admin, reason);
    if (err != NK_OK) {
        return err;
    }
    char *name = had_certificate && parameters->common_name[0] == '\0' ? rotated->common_name
                                                                       : parameters->common_name;
    user->common_name = strcmp(name, user->name) != 0 ? name : user->common_name;
    if (parameters->n_issuers > 0) {
        return use_requested_issuers(admin, parameters, storage, user, reason);
    }
    if (had_certificate && (rotated->n_issuers > 0 || user->common_name[0] == '\0')) {
        user->issuers = rotated->issuers;
        user->n_issuers = rotated->n_issuers;
        return NK_OK;
    }
    return use_client_ca(admin, storage, user, reason);
}

static bool is_valid_common_name(const char *name)
{
    bool is_valid =
        strlen(name) <= NK_COMMON_NAME_BYTES_MAX && nk_utf8_valid(nk_bytes_of_string(name));
    for (const char *at = name; *at != '\0'; at++) {
        is_valid &= (unsigned char)*at >= ' ' && *at != '\x7f';
    }
    return is_valid;
}

static bool is_valid_issuer(const issuer_message *issuer, bool is_alone)
{
    bool awaits_file = is_alone && !issuer->stored && issuer->fingerprint.len == 0;
    return (awaits_file || issuer->fingerprint.len == NK_FINGERPRINT_BYTES) &&
           issuer->certificate.len <= NK_AUTHORITY_BYTES_MAX &&
           (issuer->certificate.len > 0) == (issuer->stored != 0) &&
           !(issuer->stored && issuer->includes_intermediates) &&
           strlen(issuer->subject) < sizeof((struct nk_authority *)0)->subject;
}

enum nk_err issuers_validate(const user_message *user, struct nk_text *reason)
{
    if (!is_valid_common_name(user->common_name)) {
        return reject_request(reason, NK_INVALID,
                              "a common name must consist of 1 to 64 bytes of UTF-8, without "
                              "control characters");
    }
    bool is_valid = user->n_issuers <= NK_USER_ISSUERS_MAX &&
                    (user->n_issuers > 0 ? user->certificate : user->common_name[0] == '\0');
    for (size_t i = 0; i < user->n_issuers && is_valid; i++) {
        is_valid = is_valid_issuer(user->issuers[i], user->n_issuers == 1);
    }
    return is_valid ? NK_OK : reject_request(reason, NK_INVALID, "the user's issuers are invalid");
}

static enum nk_err reject_same_identity(const user_message *other, struct nk_text *reason)
{
    nk_text_printf(reason, "the user %s already has this issuer and the common name \"%s\"",
                   other->name, nk_user_common_name(other));
    return NK_EXISTS;
}

enum nk_err issuers_check_storable(const struct admin *admin, const user_message *user,
                                   struct nk_text *reason)
{
    enum nk_err err = NK_OK;
    const user_list *list = stored_list(admin);
    for (size_t i = 0; i < list->n_users && user->certificate && err == NK_OK; i++) {
        const user_message *other = list->users[i];
        if (!other->certificate || strcmp(other->name, user->name) == 0) {
            continue;
        }
        for (size_t k = 0; k < user->n_issuers; k++) {
            if (is_exposed_to(other, user->issuers[k])) {
                return reject_exposure(other, reason);
            }
        }
        if (strcmp(nk_user_common_name(other), nk_user_common_name(user)) != 0) {
            continue;
        }
        if (nk_user_is_unbound(other) || nk_user_is_unbound(user)) {
            nk_text_printf(reason,
                           "the user %s has the same common name, so both users need an issuer; "
                           "specify that of %s with --issuer, in \"user add\" or \"user rotate\"",
                           other->name, nk_user_is_unbound(other) ? other->name : user->name);
            return NK_CONFLICT;
        }
        for (size_t k = 0; k < user->n_issuers && err == NK_OK; k++) {
            if (has_issuer(other, user->issuers[k]->fingerprint)) {
                err = reject_same_identity(other, reason);
            }
        }
    }
    return err;
}

/* ---- Many users ---- */

/* The users that a change affects. They belong to the stored list. */
struct selection {
    user_message **users;
    size_t count;
};

/* Selects the users of an issuer, or the unbound users if `fingerprint` is empty. */
static struct selection select_users(const struct admin *admin, ProtobufCBinaryData fingerprint)
{
    const user_list *list = stored_list(admin);
    struct selection selection = {nk_alloc((list->n_users + 1) * sizeof *selection.users), 0};
    for (size_t i = 0; i < list->n_users; i++) {
        user_message *user = list->users[i];
        if (fingerprint.len == 0 ? nk_user_is_unbound(user) : has_issuer(user, fingerprint)) {
            selection.users[selection.count++] = user;
        }
    }
    return selection;
}

/* Adds a copy of `issuer`, which replaces an issuer that has the same fingerprint. */
static void put_issuer(user_message *user, const issuer_message *issuer)
{
    size_t at = find_issuer(user, issuer->fingerprint);
    if (at < user->n_issuers) {
        message_remove(&user->issuers, &user->n_issuers, at);
    }
    message_append(&user->issuers, &user->n_issuers, message_copy(&issuer->base));
    sort_issuers(user);
}

/* Checks that the limits allow each selected user to receive `count` issuers like `issuer`. */
static enum nk_err check_limits(const struct admin *admin, struct selection selection,
                                const issuer_message *issuer, size_t count, struct nk_text *reason)
{
    struct user_totals totals = user_totals_of(stored_list(admin), NULL);
    for (size_t i = 0; i < selection.count; i++) {
        const user_message *user = selection.users[i];
        size_t at = find_issuer(user, issuer->fingerprint);
        if (at < user->n_issuers) {
            user_totals_remove_issuer(&totals, user->issuers[at]);
        }
        for (size_t k = 0; k < count; k++) {
            user_totals_add_issuer(&totals, issuer);
        }
    }
    return user_totals_check(totals, stored_list(admin), reason);
}

/* Binds unbound users to authorities of tls.client_ca_file. This cannot give two users the same
 * identity, because no other user may have the common name of an unbound one. Only users that can
 * still log in through intermediates keep that ability. */
static void bind_to_file(const struct admin *admin, struct selection selection,
                         const ProtobufCBinaryData *fingerprints, size_t count)
{
    bool includes_intermediates = nk_cluster_is_finalizing(cluster_of(admin)) &&
                                  collect_intermediates(stored_list(admin)).count == 0;
    for (size_t i = 0; i < selection.count; i++) {
        user_message *user = selection.users[i];
        if (user->n_issuers > 0) {
            message_remove(&user->issuers, &user->n_issuers, 0);
        }
        for (size_t k = 0; k < count; k++) {
            issuer_message issuer = NORIKV__V1__ISSUER__INIT;
            issuer.fingerprint = fingerprints[k];
            issuer.includes_intermediates = includes_intermediates;
            put_issuer(user, &issuer);
        }
    }
}

static enum nk_err confirm_file(const struct admin *admin, struct selection selection,
                                const Norikv__V1__ChangeIssuersRequest *parameters,
                                struct nk_text *reason)
{
    if (parameters->n_confirmed > NK_USER_ISSUERS_MAX) {
        return reject_request(reason, NK_INVALID,
                              "at most 16 authorities can be confirmed; specify the issuer of each "
                              "user with \"user rotate\"");
    }
    struct nk_authority_set confirmed = {0};
    for (size_t i = 0; i < parameters->n_confirmed; i++) {
        if (parameters->confirmed[i].len != NK_FINGERPRINT_BYTES) {
            return reject_request(reason, NK_INVALID, "a fingerprint must have 32 bytes");
        }
        nk_authority_set_add(&confirmed, parameters->confirmed[i].data);
    }
    struct nk_cluster_client_ca file = nk_cluster_client_ca(cluster_of(admin));
    if (file.state == NK_CLIENT_CA_UNKNOWN) {
        return reject_unknown_client_ca(reason);
    }
    if (file.state != NK_CLIENT_CA_AGREED || file.count != confirmed.count ||
        memcmp(file.digest, confirmed.digest, sizeof file.digest) != 0) {
        return reject_request(reason, NK_CONFLICT,
                              "the confirmed authorities must be those in tls.client_ca_file on "
                              "every gateway");
    }
    issuer_message issuer = NORIKV__V1__ISSUER__INIT;
    issuer.fingerprint = parameters->confirmed[0];
    issuer.includes_intermediates = true;
    enum nk_err err = check_limits(admin, selection, &issuer, parameters->n_confirmed, reason);
    if (err == NK_OK) {
        bind_to_file(admin, selection, parameters->confirmed, parameters->n_confirmed);
    }
    return err;
}

/* Checks that all selected users can receive the issuer with `fingerprint`. */
static enum nk_err check_addition(const struct admin *admin, struct selection selection,
                                  ProtobufCBinaryData fingerprint, struct nk_text *reason)
{
    struct selection holders = select_users(admin, fingerprint);
    struct nk_map by_common_name;
    nk_map_init(&by_common_name);
    for (size_t i = 0; i < holders.count; i++) {
        user_message *user = holders.users[i];
        (void)nk_map_put(&by_common_name, nk_bytes_of_string(nk_user_common_name(user)), user);
    }
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < selection.count && err == NK_OK; i++) {
        const user_message *user = selection.users[i];
        const user_message *holder =
            nk_map_get(&by_common_name, nk_bytes_of_string(nk_user_common_name(user)));
        size_t limit = accepts_intermediates(user) ? NK_USER_ISSUERS_MAX : NK_REQUEST_ISSUERS_MAX;
        if (holder != NULL && holder != user) {
            err = reject_same_identity(holder, reason);
        } else if (holder == NULL && user->n_issuers >= limit) {
            nk_text_printf(reason,
                           "the user %s would have more than %s issuers; first remove one with "
                           "\"user remove-issuer\" or \"user rotate\"",
                           user->name, accepts_intermediates(user) ? "16" : "two");
            err = NK_CONFLICT;
        }
    }
    nk_map_deinit(&by_common_name);
    nk_free(holders.users);
    return err;
}

/* Checks that no user is exposed to `added` once the users of the issuer `selected` have it. */
static enum nk_err check_exposure(const struct admin *admin, ProtobufCBinaryData selected,
                                  const issuer_message *added, struct nk_text *reason)
{
    const user_list *list = stored_list(admin);
    for (size_t i = 0; i < list->n_users; i++) {
        if (is_exposed_to(list->users[i], added) && !has_issuer(list->users[i], selected)) {
            return reject_exposure(list->users[i], reason);
        }
    }
    return NK_OK;
}

static enum nk_err add_issuer(const struct admin *admin, struct selection selection,
                              const Norikv__V1__ChangeIssuersRequest *parameters,
                              struct nk_text *reason)
{
    struct nk_authority storage;
    issuer_message issuer;
    enum nk_err err = decode_issuer(admin, parameters->added, &storage, &issuer, reason);
    err = err == NK_OK ? check_exposure(admin, parameters->fingerprint, &issuer, reason) : err;
    err = err == NK_OK ? check_addition(admin, selection, issuer.fingerprint, reason) : err;
    err = err == NK_OK ? check_limits(admin, selection, &issuer, 1, reason) : err;
    for (size_t i = 0; i < selection.count && err == NK_OK; i++) {
        put_issuer(selection.users[i], &issuer);
    }
    return err;
}

static enum nk_err remove_issuer(struct selection selection, ProtobufCBinaryData fingerprint,
                                 struct nk_text *reason)
{
    for (size_t i = 0; i < selection.count; i++) {
        const user_message *user = selection.users[i];
        if (user->issuers[find_issuer(user, fingerprint)]->intermediate &&
            accepts_intermediates(user)) {
            return reject_exposure(user, reason);
        }
        if (user->n_issuers == 1) {
            nk_text_printf(reason,
                           "this is the only issuer of the user %s; first add another one with "
                           "\"user add-issuer\", or remove the user",
                           user->name);
            return NK_CONFLICT;
        }
    }
    for (size_t i = 0; i < selection.count; i++) {
        user_message *user = selection.users[i];
        message_remove(&user->issuers, &user->n_issuers, find_issuer(user, fingerprint));
    }
    return NK_OK;
}

static void encode_selection(const struct admin *admin, struct selection selection,
                             struct nk_buf *response)
{
    Norikv__V1__ListUsersResponse empty = NORIKV__V1__LIST_USERS_RESPONSE__INIT;
    Norikv__V1__ListUsersResponse *listing = message_copy(&empty.base);
    for (size_t i = 0; i < selection.count; i++) {
        message_append(&listing->users, &listing->n_users,
                       users_copy_without_tokens(selection.users[i]));
    }
    keyspaces_show_quotas(admin, listing->users, listing->n_users);
    nk_pack(&listing->base, response);
    message_free(listing);
}

enum nk_err issuers_change(struct admin *admin, const Norikv__V1__ChangeIssuersRequest *parameters,
                           struct nk_buf *response, struct nk_text *reason)
{
    bool confirms = parameters->n_confirmed > 0;
    if (confirms ? parameters->fingerprint.len + parameters->added.len > 0
                 : parameters->fingerprint.len != NK_FINGERPRINT_BYTES) {
        return reject_request(reason, NK_INVALID,
                              "specify either a fingerprint of 32 bytes or confirmed authorities");
    }
    enum nk_err err =
        nk_cluster_is_finalizing(cluster_of(admin)) ? NK_OK : check_cluster_version(admin, reason);
    if (err != NK_OK) {
        return err;
    }
    struct selection selection = select_users(admin, parameters->fingerprint);
    if (confirms) {
        err = confirm_file(admin, selection, parameters, reason);
    } else if (selection.count == 0) {
        err = reject_request(reason, NK_NOT_FOUND, "no user has this issuer");
    } else if (parameters->added.len > 0) {
        err = add_issuer(admin, selection, parameters, reason);
    } else {
        err = remove_issuer(selection, parameters->fingerprint, reason);
    }
    if (err == NK_OK && selection.count > 0) {
        (void)system_record_save(admin->users);
        encode_selection(admin, selection, response);
    }
    nk_free(selection.users);
    return err;
}

void issuers_bind_users(struct admin *admin)
{
    /* A restore can add an intermediate, or a user that accepts every intermediate. */
    size_t count = stored_list(admin) != NULL ? restrict_exposed_users(stored_list(admin)) : 0;
    if (count > 0) {
        (void)system_record_save(admin->users);
        nk_log_warn(&admin->env->log, "admin",
                    "users no longer accept unnamed intermediate authorities",
                    NK_LOG_NUMBER("users", count));
    }

    struct nk_cluster_client_ca file = nk_cluster_client_ca(cluster_of(admin));
    bool may_bind = nk_cluster_is_finalizing(cluster_of(admin)) ||
                    nk_schema_has(nk_cluster_version(cluster_of(admin)), NK_SCHEMA_ISSUERS);
    if (!may_bind || file.state != NK_CLIENT_CA_AGREED || file.count != 1) {
        return;
    }
    if (stored_list(admin) == NULL) {
        (void)system_record_refresh(admin->users);
        return;
    }
    struct selection selection = select_users(admin, (ProtobufCBinaryData){0});
    if (selection.count > 0) {
        bind_to_file(admin, selection, &(ProtobufCBinaryData){NK_FINGERPRINT_BYTES, file.digest},
                     1);
        (void)system_record_save(admin->users);
        nk_log_info(&admin->env->log, "admin", "bound users to the authority in tls.client_ca_file",
                    NK_LOG_NUMBER("users", selection.count));
    }
    nk_free(selection.users);
}

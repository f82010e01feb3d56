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
        /* A new user has the format of version 0.12.0, and delays the upgrade until it is bound. */
        user->issuers = had_certificate ? rotated->issuers : user->issuers;
        user->n_issuers = had_certificate ? rotated->n_issuers : 0;
        return NK_OK;
    }

    /* Version 0.12.0 ignores issuers, so after a rollback such a user is what it was before. */
    bool only_binds = had_certificate && parameters->common_name[0] == '\0';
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
        if (!other->certificate || strcmp(other->name, user->name) == 0 ||
            strcmp(nk_user_common_name(other), nk_user_common_name(user)) != 0) {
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

/* Binds an unbound user to an authority that is not stored. This cannot give two users the same
 * identity, because no other user may have the common name of an unbound one. */
static void bind_user(user_message *user, ProtobufCBinaryData fingerprint, bool is_intermediate)
{
    if (user->n_issuers > 0 && nk_user_is_unbound(user)) {
        message_remove(&user->issuers, &user->n_issuers, 0);
    }
    issuer_message issuer = NORIKV__V1__ISSUER__INIT;
    issuer.fingerprint = fingerprint;
    issuer.intermediate = is_intermediate;
    put_issuer(user, &issuer);
}

static enum nk_err bind_users(const struct admin *admin, struct selection selection,
                              issuer_message *const *issuers, size_t count, struct nk_text *reason)
{
    if (count > NK_USER_ISSUERS_MAX) {
        return reject_request(reason, NK_INVALID,
                              "a user can have at most 16 issuers; specify the issuer of each user "
                              "with \"user rotate\"");
    }
    for (size_t i = 0; i < count; i++) {
        if (issuers[i]->fingerprint.len != NK_FINGERPRINT_BYTES) {
            return reject_request(reason, NK_INVALID, "a fingerprint must have 32 bytes");
        }
    }
    issuer_message largest = NORIKV__V1__ISSUER__INIT;
    largest.fingerprint = issuers[0]->fingerprint;
    largest.intermediate = true;
    enum nk_err err = check_limits(admin, selection, &largest, count, reason);
    for (size_t i = 0; i < selection.count && err == NK_OK; i++) {
        for (size_t k = 0; k < count; k++) {
            bind_user(selection.users[i], issuers[k]->fingerprint, issuers[k]->intermediate != 0);
        }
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
        if (holder != NULL && holder != user) {
            err = reject_same_identity(holder, reason);
        } else if (holder == NULL && user->n_issuers >= NK_USER_ISSUERS_MAX) {
            nk_text_printf(reason,
                           "the user %s would have more than 16 issuers; first remove one with "
                           "\"user remove-issuer\" or \"user rotate\"",
                           user->name);
            err = NK_CONFLICT;
        }
    }
    nk_map_deinit(&by_common_name);
    nk_free(holders.users);
    return err;
}

static enum nk_err add_issuer(const struct admin *admin, struct selection selection,
                              const Norikv__V1__ChangeIssuersRequest *parameters,
                              struct nk_text *reason)
{
    struct nk_authority storage;
    issuer_message issuer;
    enum nk_err err = decode_issuer(admin, parameters->added, &storage, &issuer, reason);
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
    bool binds = parameters->n_bound > 0;
    if (binds ? parameters->fingerprint.len + parameters->added.len > 0
              : parameters->fingerprint.len != NK_FINGERPRINT_BYTES) {
        return reject_request(reason, NK_INVALID,
                              "specify either a fingerprint of 32 bytes or the issuers to bind");
    }
    enum nk_err err;
    struct selection selection = select_users(admin, parameters->fingerprint);
    if (binds) {
        err = bind_users(admin, selection, parameters->bound, parameters->n_bound, reason);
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

void issuers_bind_new_users(struct admin *admin)
{
    struct nk_cluster_client_ca file = nk_cluster_client_ca(cluster_of(admin));
    if (file.state != NK_CLIENT_CA_AGREED || file.count != 1) {
        return;
    }
    const user_list *list = stored_list(admin);
    if (list == NULL) {
        (void)system_record_refresh(admin->users);
        return;
    }
    size_t count = 0;
    for (size_t i = 0; i < list->n_users; i++) {
        user_message *user = list->users[i];
        if (user->n_issuers > 0 && nk_user_is_unbound(user)) {
            bind_user(user, (ProtobufCBinaryData){NK_FINGERPRINT_BYTES, file.digest}, false);
            count++;
        }
    }
    if (count > 0) {
        (void)system_record_save(admin->users);
        nk_log_info(&admin->env->log, "admin", "bound users to the authority in tls.client_ca_file",
                    NK_LOG_NUMBER("users", count));
    }
}

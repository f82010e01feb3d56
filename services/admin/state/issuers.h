#pragma once

/* Maintains the common names and issuers of certificate users. Functions that take the admin
 * require the record admin->users to be loaded, except for issuers_bind_new_users.
 *
 * A user is *unbound* if it comes from a version before 0.13.0 and has no issuers, or if its only
 * issuer has no fingerprint because tls.client_ca_file was not set when it was added. Only the
 * gateways read that file, and they announce a summary of it through gossip.
 *
 * Only an administrator binds the users of an earlier version, which did not record the authority
 * that signs a user's certificates. See "Users" in services/admin/README.md. */

#include "common/registry/issuers.h"
#include "common/tls/tls.h"
#include "services/admin/state/admin_state.h"

/* Holds the issuers of a request. It needs no cleanup. */
struct issuer_storage {
    struct nk_authority authorities[NK_REQUEST_ISSUERS_MAX];
    Norikv__V1__Issuer items[NK_REQUEST_ISSUERS_MAX];
    Norikv__V1__Issuer *pointers[NK_REQUEST_ISSUERS_MAX];
};

/* Sets the fields of `user` that describe a certificate, as AddUser or RotateUser requests.
 * `rotated` is the existing user in a rotation, and otherwise NULL. The result points into
 * `parameters`, `rotated` and `storage`. Returns NK_UNAVAILABLE if the call must be retried because
 * the gateways have not announced their authorities yet. */
enum nk_err issuers_resolve(const struct admin *admin, const Norikv__V1__User *parameters,
                            const Norikv__V1__User *rotated, struct issuer_storage *storage,
                            Norikv__V1__User *user, struct nk_text *reason);

/* Checks the form of those fields, which may come from a backup. Thread-safe. */
enum nk_err issuers_validate(const Norikv__V1__User *user, struct nk_text *reason);

/* Checks that no certificate could belong to both `user` and a user of another name. */
enum nk_err issuers_check_storable(const struct admin *admin, const Norikv__V1__User *user,
                                   struct nk_text *reason);

/* Implements ChangeIssuers. */
enum nk_err issuers_change(struct admin *admin, const Norikv__V1__ChangeIssuersRequest *parameters,
                           struct nk_buf *response, struct nk_text *reason);

/* Binds the users that were added before tls.client_ca_file was set, if all gateways have the same
 * single authority in that file. The active admin process calls it periodically. */
void issuers_bind_new_users(struct admin *admin);

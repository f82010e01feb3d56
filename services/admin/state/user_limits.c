#include "services/admin/state/user_limits.h"

#include "common/base/certificate.h"
#include "common/base/limits.h"
#include "common/registry/issuers.h"
#include "common/registry/users.h"

/* A list without records is one value, which every gateway reads twice a second. */
constexpr size_t UNPAGED_USERS_MAX = 1024;
constexpr size_t UNPAGED_BYTES_MAX = 256 * NK_KIB;

/* ListUsers omits the certificates, and adds a few numbers to each user. */
constexpr size_t BYTES_MAX = 3584 * NK_KIB;
constexpr size_t LISTING_BYTES_PER_USER = 48;
static_assert(BYTES_MAX + (NK_USERS_MAX + 1) * LISTING_BYTES_PER_USER < NK_RESPONSE_BYTES_MAX,
              "all users must fit into one response");

/* The limit bounds the memory of the admin processes and the gateways, and the size of a backup's
 * manifest. The certificate of an authority with an RSA key of 2,048 bits has about 800 bytes. */
constexpr size_t CERTIFICATE_BYTES_MAX = 24 * NK_MIB;
static_assert(NK_USERS_MAX * NK_REQUEST_ISSUERS_MAX * 1200 <= CERTIFICATE_BYTES_MAX,
              "the issuers of all users must be replaceable at the same time");

/* The size of the tag and the length of a nested message. */
constexpr size_t FIELD_HEADER_BYTES = 3;

struct user_totals user_totals_of(const Norikv__Internal__V1__UserList *list,
                                  const Norikv__V1__User *omitted)
{
    struct user_totals totals = {0};
    for (size_t i = 0; i < list->n_users; i++) {
        if (list->users[i] != omitted) {
            user_totals_add_user(&totals, list->users[i]);
        }
    }
    return totals;
}

void user_totals_add_user(struct user_totals *totals, const Norikv__V1__User *user)
{
    totals->count += strcmp(user->name, NK_USER_ANONYMOUS) != 0;
    totals->bytes += protobuf_c_message_get_packed_size(&user->base);
    for (size_t i = 0; i < user->n_issuers; i++) {
        totals->bytes -= user->issuers[i]->certificate.len;
        totals->certificate_bytes += user->issuers[i]->certificate.len;
    }

    /* This user receives a fingerprint without a command, once tls.client_ca_file is set. */
    if (user->n_issuers > 0 && nk_user_is_unbound(user)) {
        totals->bytes += FIELD_HEADER_BYTES + NK_FINGERPRINT_BYTES;
    }
}

void user_totals_remove_user(struct user_totals *totals, const Norikv__V1__User *user)
{
    struct user_totals own = {0};
    user_totals_add_user(&own, user);
    totals->count -= own.count;
    totals->bytes -= own.bytes;
    totals->certificate_bytes -= own.certificate_bytes;
}

static size_t bytes_without_certificate(const Norikv__V1__Issuer *issuer)
{
    return protobuf_c_message_get_packed_size(&issuer->base) - issuer->certificate.len;
}

void user_totals_add_issuer(struct user_totals *totals, const Norikv__V1__Issuer *issuer)
{
    totals->bytes += FIELD_HEADER_BYTES + bytes_without_certificate(issuer);
    totals->certificate_bytes += issuer->certificate.len;
}

void user_totals_remove_issuer(struct user_totals *totals, const Norikv__V1__Issuer *issuer)
{
    totals->bytes -= bytes_without_certificate(issuer);
    totals->certificate_bytes -= issuer->certificate.len;
}

enum nk_err user_totals_check(struct user_totals totals, const Norikv__Internal__V1__UserList *list,
                              struct nk_text *reason)
{
    if (!list->has_records && (totals.count > UNPAGED_USERS_MAX ||
                               totals.bytes + totals.certificate_bytes > UNPAGED_BYTES_MAX)) {
        nk_text_add(reason, "until its version is 0.13.0, a cluster can have at most 1024 users "
                            "with a total size of 256 KiB");
    } else if (totals.count > NK_USERS_MAX) {
        nk_text_printf(reason, "a cluster can have at most %zu users", NK_USERS_MAX);
    } else if (totals.bytes > BYTES_MAX) {
        nk_text_add(reason,
                    "the names, prefixes and credentials of all users would exceed 3.5 MiB");
    } else if (totals.certificate_bytes > CERTIFICATE_BYTES_MAX) {
        nk_text_add(reason, "the certificates of the issuers of all users would exceed 24 MiB");
    } else {
        return NK_OK;
    }
    return NK_CONFLICT;
}

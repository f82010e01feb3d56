#include "services/gateway/http/origin.h"

static bool origin_equals(struct nk_bytes origin, const char *scheme, struct nk_bytes host)
{
    size_t size = strlen(scheme);
    return nk_bytes_starts_with(origin, nk_bytes_of(scheme, size)) &&
           nk_bytes_equal(nk_bytes_of(origin.data + size, origin.size - size), host);
}

bool http_is_cross_origin(struct nk_bytes fetch_site, struct nk_bytes origin, struct nk_bytes host)
{
    /* Sec-Fetch-Site takes precedence, because it is correct even if a proxy rewrites Host.
     * Browsers send it only to HTTPS servers and to localhost. */
    if (fetch_site.size > 0) {
        return !nk_bytes_equal(fetch_site, nk_bytes_of_string("same-origin")) &&
               !nk_bytes_equal(fetch_site, nk_bytes_of_string("none"));
    }
    return origin.size > 0 && !origin_equals(origin, "http://", host) &&
           !origin_equals(origin, "https://", host);
}

#pragma once

/* Detects cross-site request forgery.
 *
 * A browser sends a cross-origin PUT or DELETE only after a CORS preflight, which the gateway never
 * approves. A POST needs no preflight, so any web page could otherwise write keys with the
 * credentials and the network access of the person who views it. */

#include "common/base/bytes.h"

/* Returns whether the Sec-Fetch-Site, Origin and Host headers show that a browser sent the request
 * for a page from another origin. An absent header is empty. Clients other than browsers send
 * neither of the first two headers. */
bool http_is_cross_origin(struct nk_bytes fetch_site, struct nk_bytes origin, struct nk_bytes host);

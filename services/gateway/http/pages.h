#pragma once

/* Serves the console and the JSON documents under /meta/. */

#include "common/env/http.h"
#include "services/gateway/gateway.h"

struct http_page;

/* Returns the page at `path`, or NULL if there is no such page. */
const struct http_page *http_page_find(const char *path);

/* Authorizes the client and sends the page, possibly later from the event loop thread. Must be
 * called from the handler's request() or wait() callback. */
void http_page_serve(struct gateway *gateway, struct nk_http_exchange *exchange,
                     const struct http_page *page);

/* Retries the exchange once the user list has been loaded. Sends an error response instead if the
 * wait times out or the client lacks the view permission. Must be called from the handler's wait()
 * callback. */
void http_page_wait_for_users(struct gateway *gateway, struct nk_http_exchange *exchange);

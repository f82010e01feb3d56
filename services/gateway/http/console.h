#pragma once

/* Serves the console, whose sources are in console/. */

#include "common/env/http.h"

/* Sends the console as one self-contained HTML document. Thread-safe. */
void http_console_respond(struct nk_http_exchange *exchange);

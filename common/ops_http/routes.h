#pragma once

/* The health, metrics and settings routes that every process serves. */

#include "exchange.h"
#include "ops_http.h"

/* Responds to the request and returns true if its path is one of these routes. */
bool routes_serve(struct exchange *exchange, const struct ops_http_options *options);

/* Returns whether the request is for a health probe. */
bool routes_is_probe(const struct exchange *exchange);

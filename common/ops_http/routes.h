#pragma once

/* The health and metrics routes that every process serves. */

#include "exchange.h"
#include "ops_http.h"

/* Responds to the request and returns true if its path is one of these routes. */
bool routes_serve(struct exchange *exchange, struct nk_health *health, struct nk_registry *metrics);

/* Returns whether the request is for a health probe. */
bool routes_is_probe(const struct exchange *exchange);

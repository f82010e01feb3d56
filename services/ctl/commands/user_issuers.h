#pragma once

/* The parts of "norikvctl user" that concern the issuers of certificate users. */

#include "common/registry/issuers.h"
#include "services/ctl/admin_call.h"

struct ctl_issuer_options {
    struct ctl_texts files;
    const char *common_name;
};

/* Sets the issuers and the common name of a request, and allocates them in the command's arena. On
 * failure, prints the error and returns false. */
bool ctl_issuers_fill_request(struct ctl_admin *command, const struct ctl_issuer_options *options,
                              Norikv__V1__User *request);

/* Returns whether `word` is add-issuer, remove-issuer or bind. */
bool ctl_issuers_is_subcommand(const char *word);

/* Runs one of these subcommands, and returns the changed users. On failure, prints the error and
 * returns NULL. */
const Norikv__V1__ListUsersResponse *ctl_issuers_change(struct ctl_admin *command, const char *word,
                                                        const char *argument,
                                                        const struct ctl_issuer_options *options);

/* Returns the time at which the first stored issuer of a user expires, or 0 if it has none. */
uint64_t ctl_issuers_expire_ms(const Norikv__V1__User *user);

/* Adds the cells for the common name and for the issuers. */
void ctl_issuers_add_cells(struct ctl_table *table, const Norikv__V1__User *user);

/* Writes the members "common_name" and "issuers" if the user has a certificate. */
void ctl_issuers_json(struct nk_json *json, const Norikv__V1__User *user);

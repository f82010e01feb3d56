#pragma once

/* Prints users for "norikvctl user" and "norikvctl restore". commands/user.c implements it. */

#include <stdio.h>

#include "proto/norikv/v1/admin.pb-c.h"

void ctl_print_users(Norikv__V1__User *const *users, size_t count, FILE *stream);

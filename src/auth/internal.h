#ifndef MK_PERMISSIONS_INTERNAL_H
#define MK_PERMISSIONS_INTERNAL_H

#include "auth/permissions.h"

/* Returns true if the user has this permission for any scope. */
bool user_has_any_scope(const struct user *u, const char *word);
/* Returns true if the prefix covers protected keys, which require more than "write". */
bool prefix_has_protected_keys(const struct user *u, struct bytes prefix);

/* Authorizes a kv request. Errors: DENIED. */
enum err kv_authorize(const struct user *u, const struct machine_request *q, struct errmsg *errmsg);

#endif

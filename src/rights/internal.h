#ifndef MK_RIGHTS_INTERNAL_H
#define MK_RIGHTS_INTERNAL_H

#include "rights/rights.h"

/* Has the user such a right at all? */
bool user_has_some(const struct user *u, const char *word);
/* Are there keys that begin so which "write" is not enough for? */
bool right_is_guarded_below(const struct user *u, struct bytes prefix);

/* Errors: DENIED. kv.c */
enum err kv_check(const struct user *u, const struct machine_question *q, struct why *why);

#endif

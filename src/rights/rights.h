/* Who may do what. A user has a list of rights, each a text: a word, and what it is for, as
 * "write deploy/". A word alone is for all of them; what this program does not know gives nothing.
 * rights_known says what there are. */
#ifndef MK_RIGHTS_RIGHTS_H
#define MK_RIGHTS_RIGHTS_H

#include <stdbool.h>

#include "base/bytes.h"
#include "base/err.h"

#define RIGHTS_USERS_MACHINE "mk.users" /* only an admin may ask it, whatever else is given */
#define RIGHTS_QUOTA_MACHINE "mk.quota" /* built into the node; also restricted to administrators */

/* One without a name ends them. */
extern const struct right_about {
    const char *name;
    const char *argument; /* "": none */
    const char *help;
} rights_known[];

struct user {
    struct bytes name;   /* empty: nobody in particular */
    struct bytes rights; /* MessagePack array of texts */
    struct bytes token;  /* its hash, or a member's key's; empty: it is known by its name alone */
    bool is_owner;       /* of the node: may do everything, and is not looked at any further */
    /* Key prefixes that require "programs" in addition to the built-in ones. A MessagePack array of
     * strings, or empty. */
    struct bytes protected_prefixes;
};

/* Whoever owns the node, or its host. */
extern const struct user user_owner;
/* Everybody, where no token is asked for: all but admin and programs. */
extern const struct user user_anybody;
/* Whoever shows no token where one is asked for: nothing. */
extern const struct user user_nobody;

/* Is this a right? Errors: INVALID, why names the nearest word, or what is missing. */
enum err right_check(const char *right, struct why *why);

/* Has the user this right? argument may also be what many keys or paths begin with. */
bool user_has(const struct user *u, const char *word, struct bytes argument);
/* Returns true if none of the user's permissions allows a change to replicated state. */
bool user_is_read_only(const struct user *u);
/* Errors: DENIED, why names the right. */
enum err user_require(const struct user *u, const char *word, struct bytes argument,
                      struct why *why);

/* The same for a right as a text: "write a/". */
enum err user_require_right(const struct user *u, const char *right, struct why *why);

/* What somebody wants of a state machine. */
struct machine_question {
    struct bytes machine, name;
    struct bytes args; /* MessagePack */
    bool is_query;
};
/* Of kv, each key, range and fence is looked at, also in nested transactions. What is not
 * understood is refused. Errors: DENIED, TOO_LARGE. */
enum err user_may_ask(const struct user *u, const struct machine_question *q, struct why *why);

#endif

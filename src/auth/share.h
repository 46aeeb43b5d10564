/* Divides a node-local resource, such as connections or pending requests, among users.
 *
 * The last eighth of the capacity is reserved for callers that are exempt from these limits. A user
 * may acquire more only while holding less than what remains free, and less than twice what remains
 * free outside the reserve. One user alone therefore gets half of the capacity and the next one a
 * quarter. Each further user gets two thirds of the remainder, so something remains for the next.
 * All unauthenticated clients count as one user.
 *
 * Exempt callers are not counted; the owner of the resource enforces its overall limit. */
#ifndef MK_AUTH_SHARE_H
#define MK_AUTH_SHARE_H

#include <stdbool.h>
#include <stdint.h>

#include "auth/permissions.h"

/* Identifies a user by a hash of its name. */
typedef uint64_t share_id;
enum {
    SHARE_EXEMPT = 0, /* administrators, bundled scripts, peers, and clients that need no token */
    SHARE_UNAUTHENTICATED = 1,
};

/* user is NULL for scripts and peers. */
share_id share_id_of(const struct user *user);
/* Returns the ID under which an app counts as a user. No user has the same ID. */
share_id share_id_of_app(const char *name);

/* Initialize a pool by setting capacity. A pool must outlive its claims. It holds no memory while
 * it has no claims. */
struct share_pool {
    uint64_t capacity; /* in any unit */
    uint64_t used;
    struct share *shares; /* hash table of the users that hold a claim */
};

/* An amount held by one user. A zeroed claim is empty. */
struct share_claim {
    struct share *share;
    uint64_t amount;
};

/* Fills the empty claim *out. Returns false and leaves it empty if the user is at its limit. */
bool share_acquire(struct share_pool *pool, share_id user, uint64_t amount,
                   struct share_claim *out);
/* Returns the sum of the user's claims. */
uint64_t share_held(const struct share_pool *pool, share_id user);
/* Releases the claim. Does nothing if the claim is empty. */
void share_release(struct share_claim *claim);

/* Message for ERR_BUSY. resources is a string literal. */
#define SHARE_EXCEEDED(resources) \
    "cannot accept the request: the per-user limit on " resources " is reached. Retry later."
#define APP_SHARE_EXCEEDED(resources) \
    "cannot accept the request: the per-app limit on " resources " is reached. Retry later."

#endif

#include "auth/share.h"

#include <stdlib.h>
#include <string.h>
#include <xxhash.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/hash_table.h"

enum { RESERVE_DIVISOR = 8 }; /* An eighth of the capacity is reserved for exempt callers. */

struct share {
    share_id user;
    struct share_pool *pool;
    uint64_t used;
    UT_hash_handle hh;
};

/* The two highest bits keep the IDs of users, the IDs of apps and the SHARE_* constants apart. */
share_id share_id_of(const struct user *user)
{
    if (user == NULL || user->is_owner) {
        return SHARE_EXEMPT;
    }
    if (user->name.size == 0) {
        /* A client without a name has permissions only if the node requires no token. */
        return user_has_permission(user, "any", (struct bytes){0}) ? SHARE_EXEMPT
                                                                   : SHARE_UNAUTHENTICATED;
    }
    if (user_has_permission(user, "admin", (struct bytes){0})) {
        return SHARE_EXEMPT;
    }
    return XXH3_64bits(user->name.data, user->name.size) | UINT64_C(1) << 63;
}

share_id share_id_of_app(const char *name)
{
    return XXH3_64bits(name, strlen(name)) >> 2 | UINT64_C(1) << 62;
}

static struct share *find_share(const struct share_pool *pool, share_id user)
{
    struct share *share;
    HASH_FIND_BYHASHVALUE(hh, pool->shares, &user, sizeof user, (unsigned)user, share);
    return share;
}

uint64_t share_held(const struct share_pool *pool, share_id user)
{
    const struct share *share = find_share(pool, user);
    return share != NULL ? share->used : 0;
}

/* Applies the limits that share.h describes to a user who already holds `held`. */
static bool can_acquire(const struct share_pool *pool, uint64_t held, uint64_t amount)
{
    const uint64_t unreserved = pool->capacity - pool->capacity / RESERVE_DIVISOR;
    if (pool->used + amount > unreserved) {
        return false;
    }
    const uint64_t free_total = pool->capacity - pool->used;
    const uint64_t free_unreserved = unreserved - pool->used;
    return held < free_total && held < 2 * free_unreserved;
}

bool share_acquire(struct share_pool *pool, share_id user, uint64_t amount, struct share_claim *out)
{
    ASSERT(out->share == NULL);
    if (user == SHARE_EXEMPT || amount == 0) {
        return true;
    }
    struct share *share = find_share(pool, user);
    if (!can_acquire(pool, share != NULL ? share->used : 0, amount)) {
        return false;
    }
    if (share == NULL) {
        share = NEW(struct share);
        share->user = user;
        share->pool = pool;
        HASH_ADD_BYHASHVALUE(hh, pool->shares, user, sizeof user, (unsigned)user, share);
    }
    share->used += amount;
    pool->used += amount;
    *out = (struct share_claim){.share = share, .amount = amount};
    return true;
}

void share_release(struct share_claim *claim)
{
    struct share *share = claim->share;
    if (share == NULL) {
        return;
    }
    share->used -= claim->amount;
    share->pool->used -= claim->amount;
    if (share->used == 0) {
        HASH_DEL(share->pool->shares, share);
        free(share);
    }
    *claim = (struct share_claim){0};
}

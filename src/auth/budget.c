#include "auth/budget.h"

#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/hash_table.h"

enum {
    /* Time for which a connection may stall while its account is at the soft limit. Unrelated
     * clients share the accounts without a user name, so a stall there delays other clients. */
    USER_STALL_US = 5000000,
    SHARED_STALL_US = 1000000,
};

struct budget_account {
    share_id user;
    size_t capacity_bytes;
    atomic_size_t used_bytes;
    atomic_size_t *total_bytes; /* usage of all accounts that share the capacity */
    UT_hash_handle hh;
};

/* Accounts are never removed, so that other threads need no lock. Only administrators add users. */
struct budget {
    size_t capacity_bytes;
    atomic_size_t users_bytes, exempt_bytes;
    struct budget_account *accounts;
    budget_eviction_fn *on_eviction;
    void *ctx;
};

struct budget *budget_new(size_t capacity_bytes)
{
    struct budget *b = NEW(struct budget);
    b->capacity_bytes = capacity_bytes;
    return b;
}

void budget_free(struct budget *b)
{
    if (b == NULL) {
        return;
    }
    ASSERT(budget_used_bytes(b) == 0);
    struct budget_account *a = b->accounts;
    HASH_CLEAR(hh, b->accounts); /* This frees only the table; the accounts remain linked. */
    while (a != NULL) {
        struct budget_account *next = a->hh.next;
        free(a);
        a = next;
    }
    free(b);
}

struct budget_account *budget_account(struct budget *b, share_id user)
{
    if (b == NULL) {
        return NULL;
    }
    struct budget_account *a;
    /* A share_id is already a hash. */
    HASH_FIND_BYHASHVALUE(hh, b->accounts, &user, sizeof user, (unsigned)user, a);
    if (a == NULL) {
        a = NEW(struct budget_account);
        a->user = user;
        a->capacity_bytes = b->capacity_bytes * (user == SHARE_EXEMPT ? 2 : 1);
        a->total_bytes = user == SHARE_EXEMPT ? &b->exempt_bytes : &b->users_bytes;
        HASH_ADD_BYHASHVALUE(hh, b->accounts, user, sizeof user, (unsigned)user, a);
    }
    return a;
}

share_id budget_user(const struct budget_account *a)
{
    return a != NULL ? a->user : SHARE_EXEMPT;
}

size_t budget_used_bytes(const struct budget *b)
{
    return b->users_bytes + b->exempt_bytes;
}

/* ---- Limits ---------------------------------------------------------------------------------- */

static size_t free_bytes(const struct budget_account *a)
{
    size_t total = *a->total_bytes;
    return total < a->capacity_bytes ? a->capacity_bytes - total : 0;
}

size_t budget_headroom(const struct budget_account *a)
{
    if (a == NULL) {
        return SIZE_MAX;
    }
    /* A charge raises the usage and lowers what is free, so it reaches the hard limit when
     * used + size = 2 * (free - size). */
    size_t used = a->used_bytes, limit = 2 * free_bytes(a);
    size_t size = used < limit ? (limit - used) / 3 : 0;
    return size > BUDGET_SMALL_BYTES ? size : BUDGET_SMALL_BYTES;
}

size_t budget_room(const struct budget_account *a)
{
    return budget_is_spent(a) ? BUDGET_SMALL_BYTES : budget_headroom(a);
}

bool budget_admits(const struct budget_account *a, size_t bytes)
{
    return !budget_is_exceeded(a) && bytes <= budget_room(a);
}

bool budget_can_queue(const struct budget_account *a)
{
    /* The soft limit is 1 times the free memory and the hard limit 2 times, so halfway is 1.5. */
    return a == NULL || a->used_bytes < free_bytes(a) / 2 * 3;
}

bool budget_is_spent(const struct budget_account *a)
{
    return a != NULL && a->used_bytes >= free_bytes(a);
}

bool budget_is_exceeded(const struct budget_account *a)
{
    return a != NULL && a->used_bytes > 2 * free_bytes(a);
}

bool budget_requires_eviction(const struct budget_account *a, uint64_t stalled_us)
{
    bool is_shared = budget_user(a) == SHARE_EXEMPT || budget_user(a) == SHARE_UNAUTHENTICATED;
    uint64_t stall_us_max = is_shared ? SHARED_STALL_US : USER_STALL_US;
    return budget_is_exceeded(a) || (budget_is_spent(a) && stalled_us >= stall_us_max);
}

void budget_on_eviction(struct budget *b, budget_eviction_fn *fn, void *ctx)
{
    b->on_eviction = fn;
    b->ctx = ctx;
}

void budget_report_eviction(const struct budget *b, share_id user, const char *client)
{
    if (b->on_eviction != NULL) {
        b->on_eviction(b->ctx, user, client);
    }
}

/* ---- Charges --------------------------------------------------------------------------------- */

void budget_add(struct budget_account *a, size_t bytes)
{
    if (a != NULL && bytes > 0) {
        a->used_bytes += bytes;
        *a->total_bytes += bytes;
    }
}

void budget_subtract(struct budget_account *a, size_t bytes)
{
    if (a != NULL && bytes > 0) {
        size_t used = atomic_fetch_sub(&a->used_bytes, bytes);
        ASSERT(used >= bytes);
        *a->total_bytes -= bytes;
    }
}

void budget_charge_set(struct budget_charge *c, struct budget_account *a, size_t bytes)
{
    if (c->account != a || c->bytes != bytes) {
        budget_subtract(c->account, c->bytes);
        budget_add(a, bytes);
        *c = (struct budget_charge){.account = a, .bytes = bytes};
    }
}

/* The blob of a charged copy starts with the address of the account. */
enum { COPY_HEADER_BYTES = sizeof(struct budget_account *) };

static void release_copy(struct blob *b)
{
    struct budget_account *a;
    memcpy(&a, b->data, COPY_HEADER_BYTES);
    budget_subtract(a, b->size - COPY_HEADER_BYTES);
}

struct slice budget_copy(struct budget_account *a, struct bytes from)
{
    if (a == NULL || from.size == 0) {
        return slice_copy(from);
    }
    budget_add(a, from.size);
    struct blob *b = blob_new(COPY_HEADER_BYTES + from.size);
    b->on_free = release_copy;
    memcpy(b->data, &a, COPY_HEADER_BYTES);
    memcpy(b->data + COPY_HEADER_BYTES, from.data, from.size);
    return (struct slice){.owner = b, .data = b->data + COPY_HEADER_BYTES, .size = from.size};
}

/* The memory that a node holds on behalf of its clients, accounted per user.
 *
 * All listeners, the node and the script host charge the same accounts. An account has two limits,
 * both of which shrink as the budget fills, so that some memory always remains for another user:
 *
 *   soft  The account holds as much as is still free. Work that would produce more data waits.
 *   hard  The account holds twice as much as is still free. Its connections are closed.
 *
 * A single user can therefore use half of the capacity, or two thirds for one large response.
 * Clients that are exempt from per-user limits (share.h) share one account. That account has a
 * separate capacity, so other users cannot lock out an administrator. It is twice as large, so
 * that the largest response of one client does not make the others wait.
 *
 * Functions that take an account are thread-safe. They accept NULL, which is an account without
 * limits for the node's own work. */
#ifndef MK_AUTH_BUDGET_H
#define MK_AUTH_BUDGET_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "auth/share.h"
#include "base/bytes.h"

/* A message of this size is allowed above the soft limit, so that a user who is being slowed down
 * can still renew its leases. The limits on connections and pending requests bound the number of such messages. */
enum { BUDGET_SMALL_BYTES = 4 << 10 };

/* Message for ERR_BUSY. */
#define BUDGET_EXCEEDED                                                                       \
    "cannot serve the request: this user's requests and unread replies use too much memory. " \
    "Retry later, or raise limits.client_bytes."

struct budget;
struct budget_account;

struct budget *budget_new(size_t capacity_bytes);
/* All charges must have been released. Accepts NULL. */
void budget_free(struct budget *b);
/* Returns a user's account, which lives as long as the budget. Returns NULL if b is NULL. Must
 * always be called from the same thread. */
struct budget_account *budget_account(struct budget *b, share_id user);
share_id budget_user(const struct budget_account *a);
/* Returns the bytes charged to all accounts. */
size_t budget_used_bytes(const struct budget *b);

/* Returns the number of bytes that can be charged without exceeding the hard limit, but at least
 * BUDGET_SMALL_BYTES. */
size_t budget_headroom(const struct budget_account *a);
/* Returns the size of the largest reply that may be produced now. This is the headroom, or
 * BUDGET_SMALL_BYTES if the account has reached its soft limit. */
size_t budget_room(const struct budget_account *a);
/* Returns true if a request of this size may be queued. Evicting connections does not free a queued
 * request, so even a small one is refused above the hard limit. */
bool budget_admits(const struct budget_account *a, size_t bytes);
/* Returns true if a request may wait for a script. The queue may grow halfway from the soft to the
 * hard limit, so that the requests that are already running can still complete. */
bool budget_can_queue(const struct budget_account *a);
/* Returns true if the account has reached its soft limit. */
bool budget_is_spent(const struct budget_account *a);
/* Returns true if the account is above its hard limit. */
bool budget_is_exceeded(const struct budget_account *a);
/* Returns true if a connection that holds more than BUDGET_SMALL_BYTES, and has made no progress
 * for stalled_us, must be closed. Listeners check the connection with the longest stall first. */
bool budget_requires_eviction(const struct budget_account *a, uint64_t stalled_us);

/* Sets the function that budget_report_eviction() calls, or NULL for none. client is an address. */
typedef void budget_eviction_fn(void *ctx, share_id user, const char *client);
void budget_on_eviction(struct budget *b, budget_eviction_fn *fn, void *ctx);
/* Reports that a listener closes a connection because of budget_requires_eviction(). Must be called
 * from the thread that calls budget_account(). */
void budget_report_eviction(const struct budget *b, share_id user, const char *client);

/* These functions record memory that is already held or allowed. They do not check the limits. */
void budget_add(struct budget_account *a, size_t bytes);
void budget_subtract(struct budget_account *a, size_t bytes);
/* Returns a copy that is charged to the account until its last reference is dropped. */
struct slice budget_copy(struct budget_account *a, struct bytes from);

/* A charge whose size or account changes over time. A zeroed charge is empty. */
struct budget_charge {
    struct budget_account *account;
    size_t bytes;
};
/* Replaces the charge. A size of zero releases it. */
void budget_charge_set(struct budget_charge *c, struct budget_account *a, size_t bytes);

#endif

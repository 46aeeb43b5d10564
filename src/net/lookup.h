/* Resolves host names in child processes, for callers that can neither block nor use threads
 * (otherwise see resolver.h).
 *
 * A child exits when the lookup completes, when its parent exits, or after LOOKUP_TIMEOUT_S. The
 * caller must reap it. */
#ifndef MK_NET_LOOKUP_H
#define MK_NET_LOOKUP_H

#include "net/address.h"

enum { LOOKUP_TIMEOUT_S = 10 };

/* As address_resolve(). */
typedef enum err lookup_fn(const struct address *a, struct address_list *out,
                           struct errmsg *errmsg);

/* Starts a lookup. Returns a descriptor that becomes readable when the lookup completes, or -1 with
 * errno set. The caller may close the descriptor at any time. */
int lookup_start(const struct address *a, lookup_fn *resolve);
/* Reads the result. Errors: UNREACHABLE if the child exited without a result, or any error from the
 * resolve function. */
enum err lookup_result(int fd, struct address_list *out, struct errmsg *errmsg);

#endif

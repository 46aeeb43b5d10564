/* Reports the calls of scripts that block in the operating system: file operations, starts of
 * programs and DNS lookups.
 *
 * A call that ends without an answer, because it was given up or has timed out, is remembered for a
 * minute. The times of such calls with the same label add up, so that short timeouts do not hide a
 * hang. All functions are thread-safe, and accept NULL in place of the registry. */
#ifndef MK_OS_BLOCKED_CALLS_H
#define MK_OS_BLOCKED_CALLS_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "port/call_label.h"
#include "port/clock.h"
#include "wire/problem.h"

struct blocked_calls;

/* Embedded in the owner of a call, which sets the label. */
struct watched_call {
    struct call_label label;
    bool is_running;
    uint64_t since_us;
    TAILQ_ENTRY(watched_call) link;
};

/* Borrows the clock. */
struct blocked_calls *blocked_calls_new(const struct clock_port *clock);
void blocked_calls_free(struct blocked_calls *all);

void blocked_calls_begin(struct blocked_calls *all, struct watched_call *call);
/* Does nothing unless the call is running. */
void blocked_calls_end(struct blocked_calls *all, struct watched_call *call, bool is_answered);

/* Adds at most one problem for each app. */
void blocked_calls_check_health(struct blocked_calls *all, struct problems *out);

#endif

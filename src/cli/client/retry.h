/* A persistent RPC connection that retries and fails over between endpoints.
 *
 * Requests are resent when no reply arrives, so they must be idempotent. */
#ifndef MK_CLI_CLIENT_RETRY_H
#define MK_CLI_CLIENT_RETRY_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "cli/cli.h"

struct retry;

/* Timeout per attempt before trying the next node. */
enum { RETRY_ATTEMPT_US = 2000000 };

/* Creates a client. Waits are canceled when the borrowed cancel_fd becomes readable. --endpoints
 * must already be validated. */
struct retry *retry_new(const struct cli *cli, int cancel_fd);
/* Returns the borrowed cancel_fd, or -1. */
int retry_cancel_fd(const struct retry *retry);
/* Makes subsequent waits ignore cancel_fd. */
void retry_disable_cancel(struct retry *retry);
/* Returns true if a node has ever replied to a request, even with an error. */
bool retry_has_reached_node(const struct retry *retry);
/* Accepts NULL. */
void retry_free(struct retry *retry);

/* Retries a request until it gets a reply or deadline_us (CLOCK_BOOTTIME) passes. Appends the
 * encoded result to out and stores the last send time in the optional *sent_us. Errors: CANCELED,
 * the cluster's error, or the last transient error at the deadline. */
enum err retry_call(struct retry *retry, const char *method, struct bytes params,
                    uint64_t deadline_us, struct buffer *out, uint64_t *sent_us,
                    struct errmsg *errmsg);

/* Sends one long-poll request and waits up to wait_us, without retrying. Errors: TIMEOUT if nothing
 * changed, or any error from retry_call(). */
enum err retry_wait(struct retry *retry, const char *method, struct bytes params, uint64_t wait_us,
                    struct buffer *out, struct errmsg *errmsg);

/* Returns true if a retry may succeed. */
bool retry_is_transient(enum err e);

/* Sleeps until until_us or a signal. Returns false if canceled. */
bool retry_sleep(struct retry *retry, uint64_t until_us);

/* Returns the time on the clock that the deadlines above refer to. */
uint64_t retry_now_us(void);

#endif

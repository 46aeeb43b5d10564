#include "cli/client/retry.h"

#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "base/alloc.h"
#include "base/min.h"
#include "cli/client/client.h"
#include "cli/client/credentials.h"
#include "net/address.h"
#include "net/rpc/client.h"
#include "os/loop.h"

enum {
    CONNECT_US = 1000000,
    PAUSE_US = 100000, /* delay between attempts */
};

struct retry {
    const struct cli *cli;
    int cancel_fd;
    struct rpc_client *client; /* NULL: not connected */
    size_t endpoint; /* Position in the endpoint list. Reloading the token can change the list. */
    bool has_reached_node;
};

uint64_t retry_now_us(void)
{
    struct clock_port clock = loop_clock();
    return clock_now_us(&clock);
}

static uint64_t time_left_us(uint64_t deadline_us)
{
    uint64_t now_us = retry_now_us();
    return deadline_us > now_us ? deadline_us - now_us : 0;
}

struct retry *retry_new(const struct cli *cli, int cancel_fd)
{
    struct retry *retry = NEW(struct retry);
    retry->cli = cli;
    retry->cancel_fd = cancel_fd;
    return retry;
}

int retry_cancel_fd(const struct retry *retry)
{
    return retry->cancel_fd;
}

void retry_disable_cancel(struct retry *retry)
{
    retry->cancel_fd = -1;
    if (retry->client != NULL) {
        rpc_client_set_cancel_fd(retry->client, -1);
    }
}

bool retry_has_reached_node(const struct retry *retry)
{
    return retry->has_reached_node;
}

void retry_free(struct retry *retry)
{
    if (retry != NULL) {
        rpc_client_close(retry->client);
        free(retry);
    }
}

bool retry_sleep(struct retry *retry, uint64_t until_us)
{
    struct pollfd p = {.fd = retry->cancel_fd, .events = POLLIN};
    uint64_t left_us = time_left_us(until_us);
    struct timespec left = {.tv_sec = (time_t)(left_us / 1000000),
                            .tv_nsec = (long)(left_us % 1000000) * 1000};
    /* A signal ends the sleep early with no event, which is not a cancellation. */
    return ppoll(&p, 1, &left, NULL) == 0 || p.revents == 0;
}

/* ---- endpoints ------------------------------------------------------------------------------ */

static void advance_endpoint(struct retry *retry)
{
    rpc_client_close(retry->client);
    retry->client = NULL;
    retry->endpoint++;
}

/* Returns the current endpoint, followed by the rest of the list. Wraps around at the end. */
static const char *current_endpoint(struct retry *retry)
{
    const char *list = credentials_endpoints(retry->cli), *at = list;
    for (size_t i = 0; i < retry->endpoint; i++) {
        at = strchr(at, ',');
        if (at == NULL) {
            retry->endpoint = 0;
            return list;
        }
        at++;
    }
    return at;
}

static uint64_t clamp_timeout(uint64_t deadline_us, uint64_t max_us)
{
    return min_u64(time_left_us(deadline_us), max_us);
}

static enum err connect_endpoint(struct retry *retry, uint64_t deadline_us, struct errmsg *errmsg)
{
    char text[ADDRESS_TEXT_MAX];
    credentials_reload_token();
    const char *at = current_endpoint(retry);
    snprintf(text, sizeof text, "%.*s", (int)strcspn(at, ","), at);
    enum err e = client_open(retry->cli, text, clamp_timeout(deadline_us, CONNECT_US), -1,
                             &retry->client, errmsg);
    if (e == ERR_OK) {
        rpc_client_set_cancel_fd(retry->client, retry->cancel_fd);
    }
    return e;
}

/* ---- requests -------------------------------------------------------------------------------- */

struct request {
    const char *method;
    struct bytes params;
    uint64_t deadline_us;
    bool is_long_poll; /* TIMEOUT is a normal reply */
};

/* Sends the request once, connecting first if necessary. After a failure that another node might
 * not have, moves on to the next endpoint. Sets *replied if the error came from a node. */
static enum err send_request(struct retry *retry, const struct request *r, struct buffer *out,
                             bool *replied, struct errmsg *errmsg)
{
    enum err e = retry->client != NULL ? ERR_OK : connect_endpoint(retry, r->deadline_us, errmsg);
    struct rpc_outcome outcome = {0};
    if (e == ERR_OK) {
        e = rpc_client_call(
            retry->client, r->method, r->params,
            clamp_timeout(r->deadline_us, r->is_long_poll ? UINT64_MAX : RETRY_ATTEMPT_US),
            &outcome, errmsg);
    }
    *replied = outcome.error.message.size > 0;
    retry->has_reached_node |= e == ERR_OK || *replied;
    const bool is_poll_timeout = r->is_long_poll && e == ERR_TIMEOUT;
    if (e == ERR_OK) {
        buffer_add_bytes(out, outcome.result);
    } else if (!*replied || (retry_is_transient(e) && !is_poll_timeout)) {
        advance_endpoint(retry); /* The connection failed, or another node may succeed. */
    }
    *replied |= e == ERR_BUSY; /* The node cannot verify the token of a new connection. */
    return e;
}

/* Makes one attempt, and logs in again if a token rotation has revoked the connection's access. */
static enum err attempt(struct retry *retry, const struct request *r, struct buffer *out,
                        bool *replied, struct errmsg *errmsg)
{
    enum err e = send_request(retry, r, out, replied, errmsg);
    if (e == ERR_DENIED && retry->client != NULL && credentials_has_token_file()) {
        rpc_client_close(retry->client);
        retry->client = NULL;
        e = send_request(retry, r, out, replied, errmsg);
    }
    return e;
}

enum err retry_wait(struct retry *retry, const char *method, struct bytes params, uint64_t wait_us,
                    struct buffer *out, struct errmsg *errmsg)
{
    const struct request r = {.method = method,
                              .params = params,
                              .deadline_us = retry_now_us() + wait_us,
                              .is_long_poll = true};
    bool replied;
    return attempt(retry, &r, out, &replied, errmsg);
}

bool retry_is_transient(enum err e)
{
    return e == ERR_UNREACHABLE || e == ERR_TIMEOUT || e == ERR_OUTCOME_UNKNOWN ||
           e == ERR_NOT_LEADER || e == ERR_NO_SPACE || e == ERR_STUCK || e == ERR_BUSY ||
           e == ERR_SHUTDOWN;
}

enum err retry_call(struct retry *retry, const char *method, struct bytes params,
                    uint64_t deadline_us, struct buffer *out, uint64_t *sent_us,
                    struct errmsg *errmsg)
{
    const struct request r = {.method = method, .params = params, .deadline_us = deadline_us};
    enum err e, node_error = ERR_OK; /* last transient error from a node */
    struct errmsg node_errmsg = {""};
    do {
        uint64_t now_us = retry_now_us();
        bool replied = false;
        if (sent_us != NULL) {
            *sent_us = now_us;
        }
        e = attempt(retry, &r, out, &replied, errmsg);
        if (!retry_is_transient(e)) {
            return e;
        }
        if (replied) {
            node_error = e;
            node_errmsg = *errmsg;
        }
        if (!retry_sleep(retry, now_us + clamp_timeout(deadline_us, PAUSE_US))) {
            return err_format(errmsg, ERR_CANCELED, "canceled");
        }
    } while (retry_now_us() < deadline_us);
    /* The deadline cut the last attempt short, or that attempt went to one of the members whose
     * absence has cost the quorum. The earlier error says more. */
    const bool lacks_quorum =
        e == ERR_UNREACHABLE && (node_error == ERR_NOT_LEADER || node_error == ERR_BUSY);
    if (lacks_quorum || (e == ERR_TIMEOUT && node_error != ERR_OK)) {
        *errmsg = node_errmsg;
        return node_error;
    }
    return e;
}

#include "cli/client/retry.h"

#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "base/alloc.h"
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
};

uint64_t retry_now_us(void)
{
    struct clock_port clock = loop_clock();
    return clock_now_us(&clock);
}

struct retry *retry_new(const struct cli *cli, int cancel_fd)
{
    struct retry *s = NEW(struct retry);
    s->cli = cli;
    s->cancel_fd = cancel_fd;
    return s;
}

int retry_cancel_fd(const struct retry *s)
{
    return s->cancel_fd;
}

void retry_disable_cancel(struct retry *s)
{
    s->cancel_fd = -1;
    if (s->client != NULL) {
        rpc_client_set_cancel_fd(s->client, -1);
    }
}

void retry_free(struct retry *s)
{
    if (s != NULL) {
        rpc_client_close(s->client);
        free(s);
    }
}

bool retry_sleep(struct retry *s, uint64_t until_us)
{
    struct pollfd p = {.fd = s->cancel_fd, .events = POLLIN};
    uint64_t now_us = retry_now_us();
    uint64_t left_us = until_us > now_us ? until_us - now_us : 0;
    struct timespec left = {.tv_sec = (time_t)(left_us / 1000000),
                            .tv_nsec = (long)(left_us % 1000000) * 1000};
    return ppoll(&p, 1, &left, NULL) == 0 || p.revents == 0;
}

/* ---- endpoints ------------------------------------------------------------------------------ */

static void advance_endpoint(struct retry *s)
{
    rpc_client_close(s->client);
    s->client = NULL;
    s->endpoint++;
}

/* Returns the current endpoint, followed by the rest of the list. Wraps around at the end. */
static const char *current_endpoint(struct retry *s)
{
    const char *list = credentials_endpoints(s->cli), *at = list;
    for (size_t i = 0; i < s->endpoint; i++) {
        at = strchr(at, ',');
        if (at == NULL) {
            s->endpoint = 0;
            return list;
        }
        at++;
    }
    return at;
}

static uint64_t clamp_timeout(uint64_t deadline_us, uint64_t max_us)
{
    uint64_t now_us = retry_now_us();
    uint64_t left_us = deadline_us > now_us ? deadline_us - now_us : 0;
    return left_us < max_us ? left_us : max_us;
}

static enum err connect_endpoint(struct retry *s, uint64_t deadline_us, struct errmsg *errmsg)
{
    char text[ADDRESS_TEXT_MAX];
    credentials_reload_token();
    const char *at = current_endpoint(s);
    snprintf(text, sizeof text, "%.*s", (int)strcspn(at, ","), at);
    enum err e =
        client_open(s->cli, text, clamp_timeout(deadline_us, CONNECT_US), -1, &s->client, errmsg);
    if (e == ERR_OK) {
        rpc_client_set_cancel_fd(s->client, s->cancel_fd);
    }
    return e;
}

/* ---- requests -------------------------------------------------------------------------------- */

struct attempt {
    const char *method;
    struct bytes params;
    uint64_t deadline_us;
    bool is_long_poll; /* TIMEOUT is a normal reply */
};

/* Makes one attempt. Sets *replied if the error came from a node. */
static enum err send_request(struct retry *s, const struct attempt *a, struct buffer *out,
                             bool *replied, struct errmsg *errmsg)
{
    enum err e = s->client != NULL ? ERR_OK : connect_endpoint(s, a->deadline_us, errmsg);
    struct rpc_outcome outcome = {0};
    if (e == ERR_OK) {
        e = rpc_client_call(
            s->client, a->method, a->params,
            clamp_timeout(a->deadline_us, a->is_long_poll ? UINT64_MAX : RETRY_ATTEMPT_US),
            &outcome, errmsg);
    }
    *replied = outcome.error.message.size > 0;
    if (e == ERR_OK) {
        buffer_add_bytes(out, outcome.result);
    } else if (!*replied || (retry_is_transient(e) && !(a->is_long_poll && e == ERR_TIMEOUT))) {
        advance_endpoint(s); /* The connection failed, or another node may succeed. */
    }
    return e;
}

/* Makes one attempt, and logs in again if a token rotation has revoked the connection's access. */
static enum err attempt(struct retry *s, const struct attempt *a, struct buffer *out, bool *replied,
                        struct errmsg *errmsg)
{
    enum err e = send_request(s, a, out, replied, errmsg);
    if (e == ERR_DENIED && s->client != NULL && credentials_has_token_file()) {
        rpc_client_close(s->client);
        s->client = NULL;
        e = send_request(s, a, out, replied, errmsg);
    }
    return e;
}

enum err retry_wait(struct retry *s, const char *method, struct bytes params, uint64_t wait_us,
                    struct buffer *out, struct errmsg *errmsg)
{
    const struct attempt a = {.method = method,
                              .params = params,
                              .deadline_us = retry_now_us() + wait_us,
                              .is_long_poll = true};
    bool replied;
    return attempt(s, &a, out, &replied, errmsg);
}

bool retry_is_transient(enum err e)
{
    return e == ERR_UNREACHABLE || e == ERR_TIMEOUT || e == ERR_OUTCOME_UNKNOWN ||
           e == ERR_NOT_LEADER || e == ERR_NO_SPACE || e == ERR_STUCK || e == ERR_BUSY ||
           e == ERR_SHUTDOWN;
}

enum err retry_call(struct retry *s, const char *method, struct bytes params, uint64_t deadline_us,
                    struct buffer *out, uint64_t *sent_us, struct errmsg *errmsg)
{
    const struct attempt a = {.method = method, .params = params, .deadline_us = deadline_us};
    enum err e, node_error = ERR_OK; /* last transient error from a node */
    struct errmsg node_errmsg = {""};
    do {
        uint64_t now_us = retry_now_us();
        bool replied = false;
        if (sent_us != NULL) {
            *sent_us = now_us;
        }
        e = attempt(s, &a, out, &replied, errmsg);
        if (!retry_is_transient(e)) {
            return e;
        }
        if (replied) {
            node_error = e;
            node_errmsg = *errmsg;
        }
        if (!retry_sleep(s, now_us + clamp_timeout(deadline_us, PAUSE_US))) {
            return err_format(errmsg, ERR_CANCELED, "canceled");
        }
    } while (retry_now_us() < deadline_us);
    /* The deadline cut the last attempt short, so report the earlier error. */
    if (e == ERR_TIMEOUT && node_error != ERR_OK) {
        *errmsg = node_errmsg;
        return node_error;
    }
    return e;
}

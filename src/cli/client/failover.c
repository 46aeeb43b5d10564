/* Endpoint selection and retries for client_try().
 *
 * A partitioned node or one with a hung disk accepts a request and then lets it time out. A client
 * that has several endpoints therefore asks a node for its health before sending the request. This
 * also protects requests that cannot be repeated. If a node fails after receiving a request, the
 * client sends that request again only if it is a read or the cluster deduplicates it. */
#include <string.h>
#include <unistd.h>

#include "base/min.h"
#include "base/text.h"
#include "cli/client/client.h"
#include "cli/client/credentials.h"
#include "cli/client/retry.h"
#include "net/rpc/client.h"
#include "wire/view.h"

enum { RETRY_DELAY_US = 50000 };

/* Which nodes can serve a request. */
enum scope {
    SCOPE_CLUSTER, /* Requires a leader. */
    SCOPE_REPLICA, /* Any node can reply, but a ready node has more recent data. */
    SCOPE_NODE,    /* Applies to the first node that accepts the connection. */
};

struct policy {
    enum scope scope;
    bool is_idempotent;
};

/* find_policy() also knows the methods whose policy depends on their options. All others require a
 * leader and are never repeated. */
static const struct {
    const char *method;
    struct policy policy;
} policies[] = {
    {"app_logs", {SCOPE_NODE, true}},        {"app_tasks", {SCOPE_NODE, true}},
    {"barrier", {SCOPE_CLUSTER, true}},      {"changes", {SCOPE_CLUSTER, true}},
    {"events", {SCOPE_REPLICA, true}},       {"hooks", {SCOPE_NODE, true}},
    {"log_level", {SCOPE_NODE, true}},       {"machines", {SCOPE_REPLICA, true}},
    {"members", {SCOPE_REPLICA, true}},      {"reload", {SCOPE_NODE, false}},
    {"snapshot", {SCOPE_NODE, false}},       {"snapshot_resync", {SCOPE_NODE, false}},
    {"status", {SCOPE_NODE, true}},          {"range_next", {SCOPE_NODE, false}},
    {"app_call", {SCOPE_NODE, false}},       {"app_console", {SCOPE_NODE, false}},
    {"app_read", {SCOPE_NODE, true}},        {"app_restart", {SCOPE_NODE, false}},
    {"app_trace", {SCOPE_NODE, true}},       {"app_check", {SCOPE_NODE, true}},
    {"app_reloads", {SCOPE_NODE, true}},     {"hook_skip", {SCOPE_NODE, false}},
    {"cleanups_clear", {SCOPE_NODE, false}}, {"app_scrub", {SCOPE_NODE, true}},
    {"scrub", {SCOPE_NODE, true}},
};

static bool is_local_read(struct bytes options)
{
    char level[16];
    return strcmp(view_text(options, "read", level, sizeof level), "local") == 0;
}

static struct policy find_policy(const char *method, struct bytes params)
{
    struct bytes options = view_at(params, 3); /* of propose and query */
    if (strcmp(method, "propose") == 0) {
        return (struct policy){SCOPE_CLUSTER, !view_is_nil(view_get(options, "idempotency_key"))};
    }
    if (strcmp(method, "query") == 0) {
        return (struct policy){is_local_read(options) ? SCOPE_REPLICA : SCOPE_CLUSTER, true};
    }
    if (strcmp(method, "range") == 0 && is_local_read(view_at(params, 1))) {
        return (struct policy){SCOPE_REPLICA, true};
    }
    for (size_t i = 0; i < sizeof policies / sizeof policies[0]; i++) {
        if (strcmp(method, policies[i].method) == 0) {
            return policies[i].policy;
        }
    }
    return (struct policy){SCOPE_CLUSTER, false};
}

/* The state of one client_try(). A pass tries each endpoint at most once. */
struct request {
    const struct cli *cli;
    const char *method;
    struct bytes params;
    struct policy policy;
    uint64_t timeout_us, deadline_us;
    bool has_alternatives;       /* There is more than one endpoint. */
    const char *required_health; /* Field of the "health" reply that must be true, or NULL. */
    bool has_skipped;            /* In this pass, a node did not meet that requirement. */
    bool was_sent;               /* In this pass, a node received the request. */
    /* Error of an attempt that a failing node cut short, or ERR_OK. It is reported in place of
     * later transient errors, which could wrongly suggest that the request has not run. */
    enum err interruption;
    struct buffer *out;
};

/* Endpoint that served the previous request. It is tried first, so that a watch or a listing does
 * not wait for the same failed endpoint repeatedly. */
static char preferred[ADDRESS_TEXT_MAX];

/* Checks that a node meets r->required_health. Errors: NOT_LEADER if it does not, which also sets
 * r->has_skipped; DENIED; UNREACHABLE, even after a timeout, because the request itself has not
 * been sent. */
static enum err check_health(struct request *r, struct rpc_client *client, struct errmsg *errmsg)
{
    struct buffer health = {0};
    enum err e = client_send(client, "health", (struct bytes){0},
                             min_u64(r->timeout_us / 4, CLIENT_CONNECT_US_MAX), &health, errmsg);
    if (e == ERR_OK && !view_bool(buffer_bytes(&health), r->required_health)) {
        r->has_skipped = true;
        e = err_format(errmsg, ERR_NOT_LEADER, "no leader is known to any reachable node");
    }
    buffer_close(&health);
    return e == ERR_TIMEOUT || e == ERR_OUTCOME_UNKNOWN ? ERR_UNREACHABLE : e;
}

/* Sends the request. A failing node may still report that it is healthy, so a request that can be
 * repeated on another node gets only half of its timeout until an attempt has been interrupted. */
static enum err send_request(struct request *r, struct rpc_client *client, struct errmsg *errmsg)
{
    bool is_shortened = r->has_alternatives && r->policy.is_idempotent && r->interruption == ERR_OK;
    r->was_sent = true;
    const uint64_t timeout_us = is_shortened ? r->timeout_us / 2 : r->timeout_us;
    enum err e = client_send(client, r->method, r->params, timeout_us, r->out, errmsg);
    if (e == ERR_TIMEOUT && is_shortened) {
        /* Unlike a read, a command that has timed out may have changed the state. */
        r->interruption = strcmp(r->method, "propose") == 0 ? ERR_OUTCOME_UNKNOWN : e;
    }
    return e;
}

static enum err try_endpoint(struct request *r, const char *endpoint, struct errmsg *errmsg)
{
    struct rpc_client *client = NULL;
    enum err e = client_open(r->cli, endpoint, min_u64(r->timeout_us, CLIENT_CONNECT_US_MAX), -1,
                             &client, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    if (r->required_health != NULL) {
        e = check_health(r, client, errmsg);
        if (e != ERR_OK) {
            goto done;
        }
    }
    e = send_request(r, client, errmsg);
done:
    rpc_client_close(client);
    /* SHUTDOWN means that this attempt had no effect, so it must not hide an earlier
     * interruption. */
    if (e == ERR_OUTCOME_UNKNOWN || (e == ERR_SHUTDOWN && r->interruption == ERR_OK)) {
        r->interruption = e;
    }
    if (e == ERR_OK) {
        text_copy(preferred, sizeof preferred, endpoint);
    }
    return e;
}

/* Returns true if the request should be sent to the next endpoint after this result. */
static bool can_fail_over(const struct request *r, enum err e)
{
    if (e == ERR_UNREACHABLE || e == ERR_SHUTDOWN) {
        return true;
    }
    if (!retry_is_transient(e)) {
        return false;
    }
    /* The deadline does not end a pass in which no node has received the request yet. */
    if (r->was_sent && retry_now_us() >= r->deadline_us) {
        return false;
    }
    bool may_have_run = e == ERR_TIMEOUT || e == ERR_OUTCOME_UNKNOWN;
    return may_have_run ? r->policy.is_idempotent : r->policy.scope != SCOPE_NODE;
}

/* Returns the part of the list that starts with the preferred endpoint, or the whole list. */
static const char *find_preferred(const char *list)
{
    char endpoint[ADDRESS_TEXT_MAX];
    for (const char *at = list, *rest = list; client_next_endpoint(&rest, endpoint); at = rest) {
        if (strcmp(endpoint, preferred) == 0) {
            return at;
        }
    }
    return list;
}

/* Returns true if the result of an attempt should replace the error of the earlier attempts in a
 * pass. UNREACHABLE says the least about the request, followed by NOT_LEADER. */
static bool is_more_informative(enum err e, enum err earlier)
{
    if (e == ERR_NOT_LEADER) {
        return earlier == ERR_UNREACHABLE;
    }
    return e != ERR_UNREACHABLE;
}

/* Makes one pass over the endpoints, starting at the preferred one and wrapping around. Returns the
 * most informative result. */
static enum err try_endpoints(struct request *r, struct errmsg *errmsg)
{
    credentials_reload_token();
    const char *list = credentials_endpoints(r->cli), *first = find_preferred(list), *rest = first;
    enum err result = ERR_OK, e;
    r->has_skipped = r->was_sent = false;
    do {
        char endpoint[ADDRESS_TEXT_MAX];
        struct errmsg message = {""};
        client_next_endpoint(&rest, endpoint);
        if (*rest == 0) {
            rest = list;
        }
        e = try_endpoint(r, endpoint, &message);
        const bool is_first_attempt = result == ERR_OK; /* A success ends the pass. */
        if (is_first_attempt || is_more_informative(e, result)) {
            result = e;
            *errmsg = message;
        }
    } while (rest != first && can_fail_over(r, e));
    /* The local node may be restarting, so its socket may appear later. But once a node has served
     * or interrupted a request, the command must not switch to the socket, which may belong to
     * another cluster. */
    if (result == ERR_UNREACHABLE && r->interruption == ERR_OK && preferred[0] == 0) {
        credentials_search_again();
    }
    return result;
}

/* Returns true if a pass that ended with this result should be followed by another. */
static bool should_retry(const struct request *r, enum err e)
{
    if (e == ERR_BUSY) {
        return true; /* The request has had no effect. */
    }
    if (e == ERR_NOT_LEADER && r->has_skipped) {
        return true; /* An election ends soon. */
    }
    /* A crashed node usually restarts quickly. */
    return r->interruption != ERR_OK && r->policy.is_idempotent && retry_is_transient(e);
}

const char *client_last_endpoint(void)
{
    return preferred;
}

enum err client_try(const struct cli *cli, const char *method, struct bytes params,
                    struct buffer *out, struct errmsg *errmsg)
{
    struct request r = {.cli = cli,
                        .method = method,
                        .params = params,
                        .policy = find_policy(method, params),
                        .timeout_us = cli->timeout_ms * 1000,
                        .deadline_us = retry_now_us() + cli->timeout_ms * 1000,
                        .has_alternatives = strchr(credentials_endpoints(cli), ',') != NULL,
                        .out = out};
    /* The first pass looks for a node that is ready. */
    r.required_health = r.has_alternatives && r.policy.scope != SCOPE_NODE ? "ready" : NULL;
    enum err e = try_endpoints(&r, errmsg);
    if (e == ERR_DENIED && credentials_has_token_file()) { /* The token may have been rotated. */
        e = try_endpoints(&r, errmsg);
    }
    /* Later passes require less, because a node that is not ready may still be able to serve the
     * request or explain why it cannot. */
    r.required_health = r.has_alternatives && r.policy.scope == SCOPE_CLUSTER ? "has_leader" : NULL;
    if (r.has_skipped && !r.was_sent) {
        e = try_endpoints(&r, errmsg);
    }
    while (should_retry(&r, e) && retry_now_us() + RETRY_DELAY_US < r.deadline_us) {
        usleep(RETRY_DELAY_US);
        e = try_endpoints(&r, errmsg);
    }
    return r.interruption != ERR_OK && retry_is_transient(e) ? r.interruption : e;
}

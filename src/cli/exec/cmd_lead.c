/* moonkeeper lead: runs a command while a node is the leader. Polls the node to renew a delegated
 * lease (see delegated_lease.c). */
#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "base/min.h"
#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/exec/supervise.h"
#include "os/system_entropy.h"
#include "wire/fence.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    STOP_MS = 5000,
    POLL_US = 50000,      /* interval between requests */
    START_POLL_US = 5000, /* interval while the node makes a new holder wait */
    RELEASE_US = 500000,  /* release timeout; an unreleased lease expires */
    NAME_BYTES = 128,
};

struct lead {
    struct supervision hold;
    uint64_t holder; /* random holder ID */
    uint64_t wait_until_us;
    uint64_t term;
    bool must_wait; /* writes of earlier holders can still be applied */
    char fence_key[FENCE_RUN_KEY_BYTES];
    char node[NAME_BYTES], leader[NAME_BYTES];
};

/* Acquires, renews or releases the lease. Sets *leads if the node is the leader and the fencing
 * token is unchanged. */
static enum err request_lease(struct lead *l, bool done, uint64_t deadline_us, bool *leads,
                              struct errmsg *errmsg)
{
    struct supervision *h = &l->hold;
    struct buffer params = {0}, result = {0};
    uint64_t sent_us = 0;
    write_array(&params, done ? 2 : 1);
    write_u64(&params, l->holder);
    if (done) {
        write_text(&params, "done");
    }
    enum err e =
        retry_call(h->retry, "lead", buffer_bytes(&params), deadline_us, &result, &sent_us, errmsg);
    struct bytes reply = buffer_bytes(&result);
    uint64_t token = e == ERR_OK ? view_u64(reply, "token") : 0;
    *leads = e == ERR_OK && view_bool(reply, "is_leader") && (h->token == 0 || h->token == token);
    if (*leads) {
        uint64_t for_us = view_u64(reply, "duration_us");
        h->token = token;
        /* Keep the later expiration time: a delayed reply leads to an underestimate, and the node
         * never shortens a lease that it has granted. */
        h->until_us = max_u64(h->until_us, sent_us + for_us);
        h->next_us = sent_us + min_u64(for_us / 4, POLL_US);
        h->state = view_bool(reply, "transferring") ? SUPERVISE_ENDING : SUPERVISE_HELD;
        l->term = view_u64(reply, "term");
        l->must_wait = view_bool(reply, "must_wait");
        view_text(reply, "fence_key", l->fence_key, sizeof l->fence_key);
    }
    if (e == ERR_OK) {
        view_text(reply, "node", l->node, sizeof l->node);
        view_text(reply, "leader", l->leader, sizeof l->leader);
    }
    buffer_close(&params);
    buffer_close(&result);
    return e;
}

/* Requests a new lease, and renews it until the work may start. This is not a wait for leadership,
 * so it may take until the deadline even if --wait has expired. */
static enum err request_run(struct lead *l, uint64_t deadline_us, bool *leads,
                            struct errmsg *errmsg)
{
    struct supervision *h = &l->hold;
    enum err e = request_lease(l, false, deadline_us, leads, errmsg);
    while (*leads && l->must_wait && h->state == SUPERVISE_HELD) {
        *leads = false;
        if (retry_now_us() >= max_u64(deadline_us, l->wait_until_us)) {
            return err_format(
                errmsg, ERR_TIMEOUT,
                "cannot start: writes of an earlier holder may still be applied; raise --wait");
        }
        if (!retry_sleep(h->retry, retry_now_us() + START_POLL_US)) {
            return err_format(errmsg, ERR_CANCELED, "canceled");
        }
        e = request_lease(l, false, retry_now_us() + h->cli->timeout_ms * 1000, leads, errmsg);
    }
    return e;
}

static void renew(struct supervision *h)
{
    struct lead *l = (struct lead *)h;
    struct errmsg errmsg = {""};
    bool leads;
    enum err e = request_lease(l, false, h->until_us, &leads, &errmsg);
    if (e == ERR_OK && !leads) {
        h->state = SUPERVISE_LOST;
    } else if (e != ERR_OK && e != ERR_CANCELED) {
        h->next_us = h->until_us; /* The request was already retried until the lease expired. */
    }
}

static enum err not_leader_error(const struct lead *l, struct errmsg *errmsg)
{
    if (strcmp(l->leader, l->node) == 0) {
        return err_format(errmsg, ERR_NOT_LEADER,
                          "%s is the leader but cannot delegate its lease now", l->node);
    }
    return l->leader[0] != 0
               ? err_format(errmsg, ERR_NOT_LEADER, "%s is not the leader; the leader is %s",
                            l->node, l->leader)
               : err_format(errmsg, ERR_NOT_LEADER,
                            "%s is not the leader; the cluster has no leader", l->node);
}

static enum err acquire(struct supervision *h, struct errmsg *errmsg)
{
    struct lead *l = (struct lead *)h;
    bool leads = false;
    uint64_t request_deadline_us = retry_now_us() + h->cli->timeout_ms * 1000;
    enum err e = request_run(l, request_deadline_us, &leads, errmsg);
    while (!leads || h->state != SUPERVISE_HELD) {
        h->token = 0;
        h->until_us = 0;
        uint64_t now_us = retry_now_us();
        if (e != ERR_OK && !retry_is_transient(e)) {
            return e;
        }
        if (e != ERR_OK && l->node[0] == 0) {
            return e; /* The node was never reachable. */
        }
        if (now_us >= l->wait_until_us) {
            return e != ERR_OK ? e : not_leader_error(l, errmsg);
        }
        if (!retry_sleep(h->retry, min_u64(now_us + POLL_US, l->wait_until_us))) {
            return err_format(errmsg, ERR_CANCELED, "canceled");
        }
        if (retry_now_us() >= l->wait_until_us) {
            continue; /* Report the last result. */
        }
        uint64_t timeout_at_us = retry_now_us() + h->cli->timeout_ms * 1000;
        bool had_reply = e == ERR_OK;
        e = request_run(l, min_u64(l->wait_until_us, timeout_at_us), &leads, errmsg);
        if (e == ERR_TIMEOUT && had_reply && l->wait_until_us < timeout_at_us) {
            return not_leader_error(l, errmsg); /* --wait expired during the request. */
        }
    }
    supervise_setenv(h, "MOONKEEPER_NODE", l->node);
    supervise_setenv_u64(h, "MOONKEEPER_TERM", l->term);
    supervise_setenv_u64(h, "MOONKEEPER_FENCE", h->token);
    supervise_setenv(h, "MOONKEEPER_FENCE_KEY", l->fence_key);
    return ERR_OK;
}

static void release(struct supervision *h)
{
    struct lead *l = (struct lead *)h;
    struct errmsg errmsg = {""};
    bool leads;
    if (h->token != 0 && retry_now_us() < h->until_us) {
        request_lease(l, true, retry_now_us() + RELEASE_US, &leads, &errmsg);
    }
}

int cmd_lead(struct cli *cli, int argc, char **argv)
{
    const char *wait = NULL, *stop = NULL;
    const struct flag flags[] = {
        {"wait", 0, "TIME", "maximum wait for leadership; 0: do not wait (default: unlimited)",
         &wait, NULL},
        {"stop", 0, "TIME",
         "delay between SIGTERM and SIGKILL, on transfer or for leftover processes (default: 5s)",
         &stop, NULL},
    };
    const struct usage usage = {
        .synopsis = "lead [-- COMMAND ...]",
        .description =
            "Wait until the node at --endpoints is the leader, then run COMMAND with the fencing\n"
            "token in MOONKEEPER_FENCE. Exits with the status of COMMAND (128 + signal if "
            "killed),\n"
            "3 if --wait expires, or 7 if leadership is lost. In that case COMMAND and all its\n"
            "descendants are terminated before another node starts leader-only work.\n\n"
            "Writes over HTTP or RPC must also pass MOONKEEPER_FENCE_KEY, for example:\n"
            "  PUT /kv/KEY?fence=$MOONKEEPER_FENCE&fence_key=$MOONKEEPER_FENCE_KEY\n\n"
            "Without COMMAND, print the token and wait for EOF on stdin. If stdin is /dev/null\n"
            "or closed, as in a background job, wait for a signal or for the parent to exit.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_max = 4096,
    };
    int exit_code;
    int count = cli_parse(cli, argc, argv, &usage, &exit_code);
    if (count < 0) {
        return exit_code;
    }
    struct lead l = {.holder = entropy_u64(system_entropy()) | 1};
    uint64_t wait_us = UINT64_MAX;
    l.hold = (struct supervision){.cli = cli,
                                  .loss_message = "lost the leadership",
                                  .wake_fd = -1,
                                  .uses_whole_lease = true,
                                  .stop_us = STOP_MS * UINT64_C(1000),
                                  .acquire = acquire,
                                  .renew = renew,
                                  .release = release};
    if ((exit_code = supervise_parse_duration(cli, "wait", wait, &wait_us)) != EXIT_OK ||
        (exit_code = supervise_parse_duration(cli, "stop", stop, &l.hold.stop_us)) != EXIT_OK ||
        (exit_code = client_check_endpoints(cli)) != EXIT_OK) {
        return exit_code;
    }
    if (cli->endpoints != NULL && strchr(cli->endpoints, ',') != NULL) {
        return cli_usage_error(cli, "lead requires a single node in --endpoints");
    }
    uint64_t now_us = retry_now_us();
    l.wait_until_us = wait_us > UINT64_MAX - now_us ? UINT64_MAX : now_us + wait_us;
    return supervise_run(&l.hold, count > 0 ? argv : NULL);
}

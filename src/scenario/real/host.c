/* One host of a real cluster: its guardian, node process and RPC connections.
 *
 * Only the guardian is a child of this process. It runs with --test-manual-restart, so a node that
 * has crashed stays down until the guardian receives SIGHUP. The node counts as up once its control
 * socket accepts a connection. */
#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "base/assert.h"
#include "scenario/real/internal.h"

enum {
    POLL_INTERVAL_US = 2000,
    START_TIMEOUT_US = 30000000,
    CHILDLESS_POLLS_MAX = 250, /* at least 500 ms, longer than the initial restart backoff */
    EXIT_GRACE_US = 300000,    /* time for the guardian to exit after a clean node exit */
};

static void on_timer(void *ctx);

/* ---- replies --------------------------------------------------------------------------------- */

/* Replies to the pending start, stop or crash request, if there is one, and wakes the driver. */
static void complete_request(struct host *h, enum err err, const char *message)
{
    node_reply_fn reply = h->reply;
    h->reply = NULL;
    h->target->stage->wake_driver = true;
    if (reply != NULL) {
        reply(h->reply_ctx, &(struct node_reply){.err = err, .message = message});
    }
}

static void reject(node_reply_fn reply, void *ctx, enum err err, const char *message)
{
    reply(ctx, &(struct node_reply){.err = err, .message = message});
}

/* Registers a request. If another is in progress, replies with ERR_BUSY and returns false. */
static bool begin_request(struct host *h, node_reply_fn reply, void *ctx)
{
    if (h->reply != NULL) {
        reject(reply, ctx, ERR_BUSY, "node is already being started, stopped or killed");
        return false;
    }
    h->reply = reply;
    h->reply_ctx = ctx;
    return true;
}

/* ---- the node ------------------------------------------------------------------------------- */

static struct node_mark_at mark_position(const struct host *h)
{
    return (struct node_mark_at){.time_us = target_real_now_us(h->target), .node = h->node};
}

/* Records that the node is down, closes the connections to it, and stops watching its process. */
static void detach_node(struct host *h)
{
    node_marks_add_down(h->target->options->marks, mark_position(h), "process exited");
    rpc_channel_close(h->control);
    rpc_channel_close(h->calls);
    process_watch_free(h->watch);
    h->control = h->calls = NULL;
    h->watch = NULL;
    h->paused = false;
}

/* Starts polling for the node's control socket; see poll_startup(). */
static void await_node(struct host *h)
{
    h->state = HOST_STARTING;
    h->starting_us = target_real_now_us(h->target);
    h->childless = 0;
    loop_timer_set(h->timer, 0);
}

/* Completes a crash request after the guardian has reaped the node. */
static void node_reaped(struct host *h)
{
    h->pid = 0;
    const bool restarts = h->pending_crash == CRASH_NODE_AND_RESTART;
    h->pending_crash = CRASH_NONE;
    if (restarts) {
        kill(child_pid(h->guardian), SIGHUP);
        await_node(h);
    } else {
        h->state = HOST_CRASHED;
    }
    complete_request(h, ERR_OK, NULL);
}

static void on_node_exited(void *ctx)
{
    struct host *h = ctx;
    detach_node(h);
    if (h->pending_crash == CRASH_NODE || h->pending_crash == CRASH_NODE_AND_RESTART) {
        loop_timer_set(h->timer, 0); /* poll until the guardian reaps the zombie */
    } else if (h->state == HOST_UP) {
        h->state = HOST_CRASHED;
        h->pid = 0; /* The guardian reaps the node, and its PID may then be reused. */
        /* on_timer() reports a crash, unless the guardian exits first and thereby explains it. */
        h->unexpected_exit = true;
        loop_timer_set(h->timer, EXIT_GRACE_US);
    }
}

static void on_notify(void *ctx, struct bytes method, struct bytes params)
{
    struct host *h = ctx;
    if (bytes_is(method, "event")) {
        target_real_record_event(h->target, h->node, params);
    }
}

static void on_events_closed(void *ctx, const struct rpc_reply *reply)
{
    (void)ctx, (void)reply; /* the subscription ends when the connection closes */
}

static void on_control_connected(void *ctx)
{
    struct host *h = ctx;
    if (h->state != HOST_STARTING) {
        return;
    }
    h->pid = process_first_child(child_pid(h->guardian));
    h->watch =
        h->pid > 0 ? process_watch_new(h->target->stage->loop, h->pid, on_node_exited, h) : NULL;
    if (h->watch == NULL) { /* the node just exited; wait for a restart or guardian exit */
        return;
    }
    h->state = HOST_UP;
    h->ever_up = true;
    rpc_channel_call(h->control, "events", (struct bytes){0}, 0, on_events_closed, NULL);
    const struct rpc_channel_callbacks none = {.ctx = h};
    h->calls = rpc_channel_open(h->target->stage->loop, &h->client, &none);
    target_real_note(h->target, h->node, "running (pid %d)", (int)h->pid);
    node_marks_add_up(h->target->options->marks, mark_position(h));
    complete_request(h, ERR_OK, NULL);
}

static void on_control_broken(void *ctx)
{
    struct host *h = ctx;
    rpc_channel_close(h->control);
    h->control = NULL;
    if (h->state == HOST_STARTING) {
        loop_timer_set(h->timer, POLL_INTERVAL_US);
    } /* otherwise the process watcher reports the exit */
}

static void connect_control(struct host *h)
{
    struct address socket;
    enum err e = address_from_path(h->control_path, &socket, NULL);
    ASSERT(e == ERR_OK); /* host_open() checked the path length */
    const struct rpc_channel_callbacks callbacks = {.ctx = h,
                                                    .on_connected = on_control_connected,
                                                    .on_notify = on_notify,
                                                    .on_broken = on_control_broken};
    if (h->control == NULL) {
        h->control = rpc_channel_open(h->target->stage->loop, &socket, &callbacks);
    }
}

/* Parses the err= field of the last error line. Defaults to ERR_IO. */
static enum err last_error_code(const struct host *h)
{
    const char *at = strstr(h->last_error, " err=");
    char name[32] = "";
    if (at != NULL) {
        sscanf(at, " err=%31[a-z_]", name);
    }
    enum err e = err_from_name(name);
    return e == ERR_COUNT || e == ERR_OK ? ERR_IO : e;
}

static const char *last_error_message(const struct host *h)
{
    const char *message = strstr(h->last_error, "msg=");
    return message != NULL ? message : h->last_error;
}

/* Returns true if the node was removed or wiped, in which case it is expected to exit. A removed
 * node logs ERR_NOT_FOUND. */
static bool is_exit_expected(const struct host *h)
{
    return h->wiped || last_error_code(h) == ERR_NOT_FOUND;
}

/* Counts one poll, and returns true if the guardian has had no child for too many of them. */
static bool poll_for_missing_node(struct host *h)
{
    if (process_first_child(child_pid(h->guardian)) > 0) {
        h->childless = 0;
        return false;
    }
    return ++h->childless > CHILDLESS_POLLS_MAX;
}

static const char *last_error_message_or(const struct host *h, const char *fallback)
{
    return h->last_error[0] != 0 ? last_error_message(h) : fallback;
}

/* Makes one attempt to connect to a starting node. If it fails, on_control_broken() schedules the
 * next one. The attempts continue after the request has timed out. */
static void poll_startup(struct host *h)
{
    if (poll_for_missing_node(h)) {
        h->state = HOST_CRASHED;
        rpc_channel_close(h->control);
        h->control = NULL;
        complete_request(h, last_error_code(h),
                         last_error_message_or(h, "node exited during startup"));
        return;
    }
    const uint64_t timeout_us = h->target->stage->timeout_scale * START_TIMEOUT_US;
    if (h->reply != NULL && target_real_now_us(h->target) - h->starting_us > timeout_us) {
        complete_request(h, ERR_TIMEOUT, last_error_message_or(h, "node did not start in time"));
    }
    connect_control(h);
}

static void on_timer(void *ctx)
{
    struct host *h = ctx;
    if (h->pending_crash != CRASH_NONE) {
        const bool awaits_reaping = kill(h->pid, 0) == 0;
        if (awaits_reaping) {
            loop_timer_set(h->timer, POLL_INTERVAL_US);
        } else {
            node_reaped(h);
        }
    } else if (h->state == HOST_STARTING) {
        poll_startup(h);
    } else if (h->unexpected_exit && !is_exit_expected(h)) {
        h->unexpected_exit = false;
        target_real_fail(h->target, "n%u crashed unexpectedly: %s", h->node,
                         h->last_error[0] != 0 ? h->last_error : "see the node log");
    }
}

/* ---- the guardian --------------------------------------------------------------------------- */

static void on_line(void *ctx, const char *text)
{
    struct host *h = ctx;
    real_timeline_log(h->target->timeline, target_real_now_us(h->target), h->node, text);
    node_marks_add_log(h->target->options->marks, mark_position(h), text);
    /* The backtrace follows the message of a failed assertion, which says more. */
    bool is_error = strstr(text, "level=error") != NULL && strstr(text, "backtrace=") == NULL;
    if (is_error || strstr(text, "assertion") != NULL) {
        snprintf(h->last_error, sizeof h->last_error, "%s", text);
    }
}

static void on_guardian_exited(void *ctx, int status)
{
    struct host *h = ctx;
    enum host_state before = h->state;
    const bool was_killed = h->pending_crash != CRASH_NONE;
    /* A node that the cluster rejects during startup fails the start request instead. */
    const bool was_rejected = before != HOST_STARTING && is_exit_expected(h);
    const bool has_succeeded = WIFEXITED(status) && WEXITSTATUS(status) == 0;
    child_free(h->guardian);
    h->guardian = NULL;
    detach_node(h);
    loop_timer_stop(h->timer);
    h->state = HOST_DOWN;
    h->pid = 0;
    h->pending_crash = CRASH_NONE;
    h->unexpected_exit = false;
    if (was_killed || was_rejected || has_succeeded) {
        target_real_note(h->target, h->node, was_killed ? "host powered off" : "stopped");
        complete_request(h, ERR_OK, NULL);
    } else if (h->reply != NULL) {
        complete_request(h, last_error_code(h), last_error_message(h));
    } else if (before != HOST_DOWN) {
        target_real_fail(h->target, "n%u exited unexpectedly: %s", h->node,
                         last_error_message_or(h, "see the node log"));
    }
}

static enum err start_guardian(struct host *h, struct errmsg *errmsg)
{
    struct buffer dial = {0};
    char http[ADDRESS_TEXT_MAX];
    target_real_dial_map(h, &dial);
    const char *const argv[] = {h->target->stage->program,
                                "start",
                                "-c",
                                h->config,
                                "--test-control",
                                "--test-manual-restart",
                                "--test-dial",
                                buffer_text(&dial),
                                "--test-http",
                                address_text(http_server_address(h->mock_server), http),
                                NULL};
    const struct child_options options = {
        .argv = argv, .ctx = h, .on_line = on_line, .on_exit = on_guardian_exited};
    enum err e = child_start(h->target->stage->loop, &options, &h->guardian, errmsg);
    buffer_close(&dial);
    return e;
}

/* ---- requests ------------------------------------------------------------------------------- */

void host_start(struct host *h, node_reply_fn reply, void *ctx)
{
    if (h->state != HOST_DOWN && h->state != HOST_CRASHED) {
        reject(reply, ctx, ERR_EXISTS, "node is already running");
        return;
    }
    if (!begin_request(h, reply, ctx)) {
        return;
    }
    struct errmsg errmsg = {""};
    h->last_error[0] = 0;
    h->unexpected_exit = false;
    if (h->off) {
        /* The connections from before the power loss must not deliver their data after the cut ends. */
        target_real_reset_links(h->target, h->node);
        h->off = false;
        target_real_set_cuts(h->target);
    }
    if (h->state == HOST_CRASHED) {
        kill(child_pid(h->guardian), SIGHUP);
    } else if (start_guardian(h, &errmsg) != ERR_OK) {
        complete_request(h, ERR_IO, errmsg.text);
        return;
    }
    target_real_note(h->target, h->node, "starting");
    await_node(h);
}

void host_stop(struct host *h, node_reply_fn reply, void *ctx)
{
    if (h->state != HOST_UP) {
        reject(reply, ctx, ERR_NOT_FOUND, "node is not running");
    } else if (begin_request(h, reply, ctx)) {
        target_real_note(h->target, h->node, "SIGTERM");
        h->state = HOST_STOPPING;
        kill(child_pid(h->guardian), SIGTERM);
    }
}

void host_crash(struct host *h, const struct target_crash *how, node_reply_fn reply, void *ctx)
{
    /* After a crash of the node alone, the guardian remains for a host crash to kill. */
    bool can_crash = h->state == HOST_UP || (how->host && h->state == HOST_CRASHED);
    if (!can_crash) {
        reject(reply, ctx, ERR_NOT_FOUND, "node is not running");
        return;
    }
    if (!begin_request(h, reply, ctx)) {
        return;
    }
    if (how->host) {
        h->pending_crash = CRASH_HOST;
        h->off = true;
        /* cut first, since a power loss does not close connections */
        target_real_set_cuts(h->target);
        target_real_note(h->target, h->node, "SIGKILL to guardian and node");
        kill(child_pid(h->guardian), SIGKILL);
    } else {
        h->pending_crash = how->auto_restart ? CRASH_NODE_AND_RESTART : CRASH_NODE;
        target_real_note(h->target, h->node, "SIGKILL");
    }
    if (h->pid > 0) {
        /* A host crash completes when the guardian exits. By then, the node must have released
         * its data directory and its ports. */
        process_kill_and_wait(h->pid);
    }
}

void host_pause(struct host *h, bool paused)
{
    if (h->pid > 0 && h->state == HOST_UP && h->paused != paused) {
        target_real_note(h->target, h->node, paused ? "SIGSTOP" : "SIGCONT");
        kill(h->pid, paused ? SIGSTOP : SIGCONT);
        h->paused = paused;
    }
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

static enum err reserve_ports(struct host *h, struct errmsg *errmsg)
{
    struct address *const addresses[] = {&h->peer, &h->client, &h->http};
    for (size_t i = 0; i < sizeof addresses / sizeof addresses[0]; i++) {
        enum err e = address_reserve(addresses[i], &h->reserved[i], errmsg);
        if (e != ERR_OK) {
            return e;
        }
    }
    return ERR_OK;
}

enum err host_open(struct host *h, struct target_real *t, uint32_t node, struct errmsg *errmsg)
{
    h->target = t;
    h->node = node;
    snprintf(h->name, sizeof h->name, "n%u", node);
    h->reserved[0] = h->reserved[1] = h->reserved[2] = -1;
    h->timer = loop_timer_new(t->stage->loop, on_timer, h);
    snprintf(h->directory, sizeof h->directory, "%s/n%u", t->directory, node);
    snprintf(h->config, sizeof h->config, "%s/n%u.lua", t->directory, node);
    snprintf(h->control_path, sizeof h->control_path, "%s/control", h->directory);
    struct address socket; /* only for checking that the path fits into a socket address */
    enum err e = address_from_path(h->control_path, &socket, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = reserve_ports(h, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = target_real_http_open(h, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    if (mkdir(h->directory, S_IRWXU) != 0) {
        return err_format(errmsg, ERR_IO, "cannot create %s: %s", h->directory, strerror(errno));
    }
    return ERR_OK;
}

void host_close(struct host *h)
{
    if (h->target == NULL) {
        return;
    }
    detach_node(h);
    if (h->guardian != NULL) {
        pid_t guardian = child_pid(h->guardian);
        kill(guardian, SIGSTOP); /* keep the guardian from restarting the node */
        pid_t node = process_first_child(guardian);
        if (node > 0) {
            process_kill_and_wait(node);
        }
        child_free(h->guardian);
        h->guardian = NULL;
    }
    loop_timer_free(h->timer);
    target_real_http_close(h);
    for (size_t i = 0; i < sizeof h->reserved / sizeof h->reserved[0]; i++) {
        if (h->reserved[i] >= 0) {
            close(h->reserved[i]);
        }
    }
    complete_request(h, ERR_SHUTDOWN, NULL);
    *h = (struct host){0};
}

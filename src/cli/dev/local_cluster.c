#include "cli/dev/local_cluster.h"

#include <errno.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/bytes.h"
#include "cli/admin/paths.h"
#include "cli/client/client.h"
#include "cli/client/retry.h"
#include "cli/dev/local_cluster_internal.h"
#include "daemon/addresses.h"
#include "os/loop.h"
#include "os/process/child.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    REQUEST_TIMEOUT_US = 200000,
    TOKEN_RETRY_US = 500000,
    STOP_PUMP_MS = 10, /* short enough to stop the leader before it notices quorum loss */
    REAP_TRIES = 2000, /* 1 ms polls while reaping killed processes */
};

/* The positions of a node's listeners among its LOCAL_PORTS_PER_NODE ports. */
enum { CLIENT_PORT_OFFSET, PEER_PORT_OFFSET, HTTP_PORT_OFFSET };

/* ---- flags ---------------------------------------------------------------------------------- */

static bool parse_number(const char *text, unsigned min, unsigned max, unsigned *out)
{
    uint64_t value = 0;
    bool good = cli_parse_number(text, max, &value) && value >= min;
    *out = (unsigned)value;
    return good;
}

bool local_cluster_parse_nodes(const char *text, unsigned *out)
{
    return parse_number(text, 1, LOCAL_NODES_MAX, out);
}

bool local_cluster_parse_port(const char *text, unsigned *out)
{
    return parse_number(text, LOCAL_BASE_PORT_MIN, LOCAL_BASE_PORT_MAX, out);
}

/* ---- opening and closing --------------------------------------------------------------------- */

static enum err make_data_dir(struct local_cluster *c, struct errmsg *errmsg)
{
    const char *given = c->options.data_dir;
    if (given != NULL) {
        snprintf(c->data_dir, sizeof c->data_dir, "%s", given);
        return paths_make_directory(given, NULL, errmsg);
    }
    const char *base = getenv("TMPDIR");
    snprintf(c->data_dir, sizeof c->data_dir, "%s/moonkeeper-dev-XXXXXX",
             base != NULL && *base != 0 ? base : "/tmp");
    if (mkdtemp(c->data_dir) == NULL) {
        return err_format(errmsg, ERR_IO, "cannot create temporary directory %s: %s", c->data_dir,
                          strerror(errno));
    }
    c->temporary = true;
    return ERR_OK;
}

static bool port_is_free(unsigned port)
{
    struct address a = {.host = "127.0.0.1", .port = (uint16_t)port}, bound;
    struct errmsg errmsg;
    int fd;
    bool is_free = address_listen(&a, &fd, &bound, &errmsg) == ERR_OK;
    if (is_free) {
        close(fd);
    }
    return is_free;
}

bool local_cluster_ports_are_free(unsigned base_port, unsigned nodes)
{
    for (unsigned i = 0; i < nodes; i++) {
        unsigned port = base_port + i * LOCAL_PORTS_PER_NODE;
        if (!port_is_free(port + CLIENT_PORT_OFFSET) || !port_is_free(port + PEER_PORT_OFFSET) ||
            !port_is_free(port + HTTP_PORT_OFFSET)) {
            return false;
        }
    }
    return true;
}

/* Chooses the address through which this process talks to the node. The client port of a published
 * cluster requires a token, so the socket in the node's data directory is used instead. That
 * directory is created here, because the socket's address is derived from its real path. */
static enum err set_endpoint(const struct local_cluster *c, struct local_node *n,
                             struct errmsg *errmsg)
{
    if (!c->options.is_published) {
        memcpy(n->endpoint, n->client, sizeof n->endpoint);
        return ERR_OK;
    }
    char data[PATH_MAX];
    struct address local;
    local_node_data_dir(c, n, data);
    enum err e = paths_make_directory(data, NULL, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = daemon_local_address(data, &local, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    address_text(&local, n->endpoint);
    return ERR_OK;
}

static enum err set_up_node(struct local_cluster *c, unsigned node, struct errmsg *errmsg)
{
    enum err e = local_node_write_config(c, &c->nodes[node], errmsg);
    if (e != ERR_OK) {
        return e;
    }
    return set_endpoint(c, &c->nodes[node], errmsg);
}

/* Assigns the ID, the addresses and the configuration path. */
static void init_node(struct local_cluster *c, unsigned node)
{
    struct local_node *n = &c->nodes[node];
    unsigned port = c->options.base_port + node * LOCAL_PORTS_PER_NODE;
    n->cluster = c;
    snprintf(n->id, sizeof n->id, "n%u", node + 1);
    snprintf(n->client, sizeof n->client, "127.0.0.1:%u", port + CLIENT_PORT_OFFSET);
    snprintf(n->peer, sizeof n->peer, "127.0.0.1:%u", port + PEER_PORT_OFFSET);
    snprintf(n->http, sizeof n->http, "127.0.0.1:%u", port + HTTP_PORT_OFFSET);
    struct buffer path = {0};
    buffer_add_format(&path, "%s/%s.lua", c->data_dir, n->id);
    n->config_path = alloc_string(buffer_text(&path));
    buffer_close(&path);
}

enum err local_cluster_open(const struct local_options *options, struct local_cluster **out,
                            struct errmsg *errmsg)
{
    ASSERT(options->nodes >= 1 && options->nodes <= LOCAL_NODES_MAX);
    struct local_cluster *c = NEW(struct local_cluster);
    c->options = *options;
    c->token.is_needed = options->is_published;
    c->loop = loop_new();
    ssize_t size = readlink("/proc/self/exe", c->program, sizeof c->program - 1);
    ASSERT(size > 0);
    /* Become a subreaper so that this process can wait for nodes whose guardian was killed. */
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    enum err e = make_data_dir(c, errmsg);
    for (unsigned i = 0; i < options->nodes; i++) {
        init_node(c, i);
    }
    /* Each configuration lists all members, so all nodes must have their addresses. */
    for (unsigned i = 0; i < options->nodes && e == ERR_OK; i++) {
        e = set_up_node(c, i, errmsg);
    }
    if (e != ERR_OK) {
        local_cluster_close(c);
        return e;
    }
    *out = c;
    return ERR_OK;
}

/* Reaps all children. A node briefly outlives its guardian and may still write to its data
 * directory. */
static void reap_children(void)
{
    for (unsigned tries = 0; tries < REAP_TRIES; tries++) {
        pid_t pid = waitpid(-1, NULL, WNOHANG);
        if (pid < 0) {
            return;
        }
        if (pid == 0) {
            usleep(1000);
        }
    }
}

void local_cluster_close(struct local_cluster *c)
{
    if (c == NULL) {
        return;
    }
    for (unsigned i = 0; i < c->options.nodes; i++) {
        child_free(c->nodes[i].guardian);
        free(c->nodes[i].config_path);
    }
    child_free(c->token.command);
    reap_children();
    if (c->temporary) {
        paths_remove_tree(c->data_dir);
    }
    free(c->lines);
    loop_free(c->loop);
    free(c);
}

/* ---- processes ------------------------------------------------------------------------------ */

/* Buffers a line of output until flush_lines(). */
static void queue_line(void *ctx, const char *text)
{
    struct local_node *n = ctx;
    struct local_cluster *c = n->cluster;
    ARRAY_MAKE_ROOM(c->lines, c->lines_count, c->lines_capacity, 64);
    c->lines[c->lines_count++] =
        (struct output_line){.node = (unsigned)(n - c->nodes), .text = alloc_string(text)};
}

static void on_child_exit(void *ctx, int status)
{
    struct local_node *n = ctx;
    n->has_exited = true;
    n->status = status;
}

enum err local_cluster_start(struct local_cluster *c, unsigned node, struct errmsg *errmsg)
{
    ASSERT(node < c->options.nodes);
    struct local_node *n = &c->nodes[node];
    ASSERT(n->guardian == NULL);
    const char *const plain[] = {c->program, "start", "-c", n->config_path, NULL};
    const char *const overlaid[] = {c->program,  "start",        "-c", c->options.config,
                                    "--overlay", n->config_path, NULL};
    const char *const *argv = c->options.config != NULL ? overlaid : plain;
    const struct child_options options = {
        .argv = argv, .ctx = n, .on_line = queue_line, .on_exit = on_child_exit};
    return child_start(c->loop, &options, &n->guardian, errmsg);
}

/* Does nothing if the lookup of the node's process has found none. */
static void signal_node(pid_t node_pid, int number)
{
    if (node_pid > 1) {
        kill(node_pid, number);
    }
}

void local_cluster_kill(struct local_cluster *c, unsigned node, bool with_guardian)
{
    struct local_node *n = &c->nodes[node];
    if (n->guardian == NULL) {
        return;
    }
    /* The node is found through its guardian, so the lookup must precede the kill. */
    pid_t node_pid = process_first_child(child_pid(n->guardian));
    if (with_guardian) {
        kill(child_pid(n->guardian), SIGKILL);
    }
    signal_node(node_pid, SIGKILL);
}

void local_cluster_pause(struct local_cluster *c, unsigned node, bool is_paused)
{
    const struct child *guardian = c->nodes[node].guardian;
    pid_t node_pid = guardian != NULL ? process_first_child(child_pid(guardian)) : 0;
    signal_node(node_pid, is_paused ? SIGSTOP : SIGCONT);
}

enum err local_cluster_reload(struct local_cluster *c, struct errmsg *errmsg)
{
    for (unsigned i = 0; i < c->options.nodes; i++) {
        enum err e = local_node_write_config(c, &c->nodes[i], errmsg);
        if (e != ERR_OK) {
            return e;
        }
        if (c->nodes[i].guardian != NULL) {
            kill(child_pid(c->nodes[i].guardian), SIGHUP);
        }
    }
    return ERR_OK;
}

void local_cluster_erase(struct local_cluster *c)
{
    ASSERT(local_cluster_running(c) == 0);
    for (unsigned i = 0; i < c->options.nodes; i++) {
        char data[PATH_MAX];
        local_node_data_dir(c, &c->nodes[i], data);
        paths_remove_tree(data);
    }
    c->stopping = false;
    c->token.is_needed = c->options.is_published;
}

/* ---- requests -------------------------------------------------------------------------------- */

unsigned local_cluster_leader(const struct local_cluster *c, unsigned *followers)
{
    unsigned leader = c->options.nodes;
    uint64_t highest = 0;
    *followers = 0;
    for (unsigned i = 0; i < c->options.nodes; i++) {
        struct buffer status = {0};
        struct errmsg errmsg;
        char role[32];
        if (c->nodes[i].guardian != NULL &&
            client_call(NULL, c->nodes[i].endpoint, "status", bytes_of(NULL, 0), REQUEST_TIMEOUT_US,
                        &status, &errmsg) == ERR_OK) {
            struct bytes s = buffer_bytes(&status);
            uint64_t term = view_u64(s, "term");
            view_text(s, "role", role, sizeof role);
            if (strcmp(role, "leader") == 0 && term > highest) {
                leader = i;
                highest = term;
            }
            if (strcmp(role, "follower") == 0 && !view_is_nil(view_get(s, "leader"))) {
                (*followers)++;
            }
        }
        buffer_close(&status);
    }
    return leader;
}

bool local_cluster_write(const struct local_cluster *c, unsigned node, const char *key,
                         uint64_t value, uint64_t timeout_us)
{
    struct buffer params = {0}, result = {0};
    struct errmsg errmsg;
    write_array(&params, 4);
    write_text(&params, "kv");
    write_text(&params, "set");
    write_map(&params, 2);
    write_text_field(&params, "key", key);
    write_u64_field(&params, "value", value);
    write_map(&params, 1);
    write_u64_field(&params, "timeout_ms", timeout_us / 1000);
    bool done = client_call(NULL, c->nodes[node].endpoint, "propose", buffer_bytes(&params),
                            timeout_us, &result, &errmsg) == ERR_OK;
    buffer_close(&params);
    buffer_close(&result);
    return done;
}

/* ---- shutdown -------------------------------------------------------------------------------- */

static void send_sigterm(const struct local_node *n)
{
    if (n->guardian != NULL) {
        kill(child_pid(n->guardian), SIGTERM);
    }
}

void local_cluster_stop(struct local_cluster *c)
{
    unsigned followers;
    child_free(c->token.command);
    c->token.command = NULL;
    c->stopping = true;
    for (unsigned i = 0; i < c->options.nodes; i++) {
        /* A paused node could neither report its role nor handle SIGTERM. */
        local_cluster_pause(c, i, false);
    }
    const unsigned leader = local_cluster_leader(c, &followers);
    c->last_to_stop = leader < c->options.nodes ? &c->nodes[leader] : NULL;
    for (unsigned i = 0; i < c->options.nodes; i++) {
        if (i != leader) {
            send_sigterm(&c->nodes[i]);
        }
    }
}

/* Stops the leader once all other nodes have exited. */
static void maybe_stop_leader(struct local_cluster *c)
{
    if (!c->stopping || c->last_to_stop == NULL) {
        return;
    }
    unsigned others_running = local_cluster_running(c);
    if (c->last_to_stop->guardian != NULL) {
        others_running--;
    }
    if (others_running == 0) {
        send_sigterm(c->last_to_stop);
        c->last_to_stop = NULL;
    }
}

/* ---- token ---------------------------------------------------------------------------------- */

/* Picks the token, which starts with "mk_", from the output of the command. Other lines are shown
 * as output of the node. */
static void on_token_line(void *ctx, const char *text)
{
    struct local_node *n = ctx;
    struct local_cluster *c = n->cluster;
    if (strncmp(text, "mk_", strlen("mk_")) == 0) {
        c->token.is_needed = false;
        c->options.on_token(c->options.ctx, text);
    } else {
        queue_line(n, text);
    }
}

static void on_token_exit(void *ctx, int status)
{
    struct local_cluster *c = ((struct local_node *)ctx)->cluster;
    const bool has_removed_user = c->token.step == TOKEN_REMOVE_USER && status == 0;
    c->token.step = has_removed_user ? TOKEN_ADD_USER : TOKEN_REMOVE_USER;
    child_free(c->token.command);
    c->token.command = NULL;
}

/* Removes the user "dev", which an earlier run may have added, and then adds it. After a failure,
 * starts again with the removal. */
static void maybe_issue_token(struct local_cluster *c)
{
    if (!c->token.is_needed || c->token.command != NULL || c->stopping ||
        retry_now_us() < c->token.retry_at_us) {
        return;
    }
    c->token.retry_at_us = retry_now_us() + TOKEN_RETRY_US;
    unsigned followers, leader = local_cluster_leader(c, &followers);
    if (leader == c->options.nodes) {
        return;
    }
    struct local_node *n = &c->nodes[leader];
    const char *const remove_user[] = {c->program, "users", "remove",    "dev", "-o",
                                       "simple",   "-e",    n->endpoint, NULL};
    const char *const add_user[] = {c->program, "users", "add",       "dev",     "-o",
                                    "simple",   "-e",    n->endpoint, "--admin", NULL};
    const char *const *argv = c->token.step == TOKEN_ADD_USER ? add_user : remove_user;
    const struct child_options options = {
        .argv = argv, .ctx = n, .on_line = on_token_line, .on_exit = on_token_exit};
    struct errmsg errmsg = {""};
    if (child_start(c->loop, &options, &c->token.command, &errmsg) != ERR_OK) {
        queue_line(n, errmsg.text);
    }
}

/* ---- event loop ----------------------------------------------------------------------------- */

/* Returns true if both lines have timestamps and a is later than b. */
static bool is_later(const struct output_line *a, const struct output_line *b)
{
    static const char start[] = "{\"ts\":\"";
    /* The timestamps have a fixed width, so they can be compared as text. */
    enum { START = sizeof start - 1, STAMP = sizeof "YYYY-MM-DDThh:mm:ss.mmmZ" - 1 };
    return strncmp(a->text, start, START) == 0 && strncmp(b->text, start, START) == 0 &&
           strncmp(a->text + START, b->text + START, STAMP) > 0;
}

/* Insertion sort is stable and suits nearly sorted input. */
static void sort_lines(struct local_cluster *c)
{
    for (size_t i = 1; i < c->lines_count; i++) {
        struct output_line moving = c->lines[i];
        size_t at = i;
        for (; at > 0 && is_later(&c->lines[at - 1], &moving); at--) {
            c->lines[at] = c->lines[at - 1];
        }
        c->lines[at] = moving;
    }
}

static void flush_lines(struct local_cluster *c)
{
    sort_lines(c);
    for (size_t i = 0; i < c->lines_count; i++) {
        c->options.on_line(c->options.ctx, c->lines[i].node, c->lines[i].text);
        free(c->lines[i].text);
    }
    c->lines_count = 0;
}

static void report_exits(struct local_cluster *c)
{
    for (unsigned i = 0; i < c->options.nodes; i++) {
        struct local_node *n = &c->nodes[i];
        if (n->has_exited) {
            int status = n->status;
            child_free(n->guardian);
            n->guardian = NULL;
            n->has_exited = false;
            c->options.on_exit(c->options.ctx, i, WIFEXITED(status) ? WEXITSTATUS(status) : -1);
        }
    }
}

static bool is_watched_child(const struct local_cluster *c, pid_t pid)
{
    for (unsigned i = 0; i < c->options.nodes; i++) {
        if (c->nodes[i].guardian != NULL && child_pid(c->nodes[i].guardian) == pid) {
            return true;
        }
    }
    return c->token.command != NULL && child_pid(c->token.command) == pid;
}

/* Reaps nodes whose guardian was killed. Each exit is first inspected with WNOWAIT, because the
 * status of a watched child must be left for os/process/child.c to collect. */
static void reap_orphans(const struct local_cluster *c)
{
    for (;;) {
        siginfo_t dead = {.si_pid = 0};
        if (waitid(P_ALL, 0, &dead, WEXITED | WNOHANG | WNOWAIT) != 0 || dead.si_pid == 0) {
            return;
        }
        if (is_watched_child(c, dead.si_pid)) {
            return;
        }
        waitpid(dead.si_pid, NULL, 0);
    }
}

/* Returns true if one of the events, or an error, is pending on fd. */
static bool is_ready(int fd, short events)
{
    struct pollfd p = {.fd = fd, .events = events};
    return poll(&p, 1, 0) > 0 && (p.revents & (events | POLLERR)) != 0;
}

/* Reads stdin and dispatches each complete line. */
static void read_input(struct local_cluster *c)
{
    ssize_t got = read(STDIN_FILENO, c->input + c->input_size, sizeof c->input - 1 - c->input_size);
    if (got <= 0) {
        c->options.on_input = NULL; /* After EOF or an error, stdin is no longer polled. */
        return;
    }
    c->input[c->input_size + (size_t)got] = 0;
    char *line = c->input, *end;
    while ((end = strchr(line, '\n')) != NULL) {
        *end = 0;
        c->options.on_input(c->options.ctx, line);
        line = end + 1;
    }
    c->input_size = strlen(line);
    memmove(c->input, line, c->input_size);
    if (c->input_size == sizeof c->input - 1) { /* Discard overlong lines. */
        c->input_size = 0;
    }
}

/* A background read from the terminal would raise SIGTTIN. */
static bool can_read_input(const struct local_cluster *c)
{
    return c->options.on_input != NULL &&
           (!isatty(STDIN_FILENO) || tcgetpgrp(STDIN_FILENO) == getpgrp());
}

void local_cluster_pump(struct local_cluster *c, int max_ms)
{
    if (c->stopping && max_ms > STOP_PUMP_MS) {
        max_ms = STOP_PUMP_MS;
    }
    loop_round(c->loop, (uint64_t)max_ms * 1000);
    flush_lines(c);
    report_exits(c);
    reap_orphans(c);
    if (!c->output_lost && is_ready(STDOUT_FILENO, POLLERR)) {
        c->output_lost = true;
        raise(SIGPIPE); /* Do not wait for the next write to raise it. */
    }
    if (can_read_input(c) && is_ready(STDIN_FILENO, POLLIN)) {
        read_input(c);
    }
    maybe_issue_token(c);
    maybe_stop_leader(c);
}

/* ---- accessors ------------------------------------------------------------------------------- */

unsigned local_cluster_size(const struct local_cluster *c)
{
    return c->options.nodes;
}

unsigned local_cluster_running(const struct local_cluster *c)
{
    unsigned running = 0;
    for (unsigned i = 0; i < c->options.nodes; i++) {
        if (c->nodes[i].guardian != NULL) {
            running++;
        }
    }
    return running;
}

bool local_cluster_is_running(const struct local_cluster *c, unsigned node)
{
    return c->nodes[node].guardian != NULL;
}

const char *local_cluster_id(const struct local_cluster *c, unsigned node)
{
    return c->nodes[node].id;
}

unsigned local_cluster_find(const struct local_cluster *c, const char *id)
{
    unsigned i = 0;
    while (i < c->options.nodes && strcmp(c->nodes[i].id, id) != 0) {
        i++;
    }
    return i;
}

const char *local_cluster_client(const struct local_cluster *c, unsigned node)
{
    return c->nodes[node].client;
}

const char *local_cluster_http(const struct local_cluster *c, unsigned node)
{
    return c->nodes[node].http;
}

const char *local_cluster_data_dir(const struct local_cluster *c)
{
    return c->data_dir;
}

const char *local_cluster_color(unsigned node)
{
    static const char *const colors[] = {"\033[36m", "\033[35m", "\033[33m", "\033[32m", "\033[34m",
                                         "\033[31m", "\033[96m", "\033[95m", "\033[93m"};
    return colors[node % (sizeof colors / sizeof colors[0])];
}

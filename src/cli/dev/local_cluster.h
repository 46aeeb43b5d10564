/* A local cluster of guardian and node processes, used by `dev` and `demo`. */
#ifndef MK_CLI_DEV_LOCAL_CLUSTER_H
#define MK_CLI_DEV_LOCAL_CLUSTER_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/types.h>

#include "base/err.h"
#include "net/address.h"

enum { LOCAL_NODES_MAX = 9, LOCAL_PORTS_PER_NODE = 10 };
enum { LOCAL_BASE_PORT_MIN = 1024, LOCAL_BASE_PORT_MAX = 65400 };

struct app_settings;
struct local_cluster;

struct local_options {
    unsigned nodes;
    uint16_t base_port;       /* first client port, +10 per node */
    const char *data_dir;     /* NULL: use a temporary directory */
    const char *config;       /* base configuration file, or NULL */
    char *const *scripts;     /* app scripts */
    const char *const *names; /* app name of each script; NULL for the default names */
    unsigned scripts_count;
    const struct app_settings *settings; /* settings of the only script, or NULL */
    const char *log_level;               /* NULL: from config, or "info" */
    /* If true, the client and HTTP ports listen on all IPv4 addresses and require a token. */
    bool is_published;
    /* Called with an administrator's token once a published cluster has started or been erased. */
    void (*on_token)(void *ctx, const char *token);
    /* Called for each line of node output, without the newline. */
    void (*on_line)(void *ctx, unsigned node, const char *text);
    /* Called when a guardian exits. exit_status is -1 if it was killed. */
    void (*on_exit)(void *ctx, unsigned node, int exit_status);
    /* Called for each line of stdin. If NULL, stdin is not read. */
    void (*on_input)(void *ctx, const char *text);
    void *ctx;
};

/* These functions parse flag values. They return false if the value is invalid or out of range. */
bool local_cluster_parse_nodes(const char *text, unsigned *out);
bool local_cluster_parse_port(const char *text, unsigned *out);

/* Returns true if all ports needed by the nodes are available. */
bool local_cluster_ports_are_free(unsigned base_port, unsigned nodes);

/* Writes the configuration files without starting nodes. Errors: INVALID, IO. */
enum err local_cluster_open(const struct local_options *options, struct local_cluster **out,
                            struct errmsg *errmsg);
/* Kills and reaps any remaining processes. Accepts NULL. */
void local_cluster_close(struct local_cluster *c);

/* Starts the guardian of a node that is not running. Nodes are numbered from 0. Errors: IO. */
enum err local_cluster_start(struct local_cluster *c, unsigned node, struct errmsg *errmsg);
/* Sends SIGKILL to a node, which its guardian then restarts. If with_guardian is set, kills the
 * guardian first to simulate a host failure. */
void local_cluster_kill(struct local_cluster *c, unsigned node, bool with_guardian);
/* Suspends a node's process, or lets it continue. Its guardian and its programs keep running. */
void local_cluster_pause(struct local_cluster *c, unsigned node, bool is_paused);
/* Makes all running nodes reload their scripts, with the current settings. Errors: IO. */
enum err local_cluster_reload(struct local_cluster *c, struct errmsg *errmsg);
/* Deletes the data of all nodes after a shutdown, so that they can start as a new cluster. */
void local_cluster_erase(struct local_cluster *c);
/* Starts a shutdown, which local_cluster_pump() completes. The leader stops last so that it does
 * not transfer leadership to a stopping node. */
void local_cluster_stop(struct local_cluster *c);
/* Waits up to max_ms and invokes the output and exit callbacks. Returns early if an event or signal
 * arrives. Raises SIGPIPE if stdout has no reader. */
void local_cluster_pump(struct local_cluster *c, int max_ms);

unsigned local_cluster_size(const struct local_cluster *c);
/* Returns the number of running guardians. */
unsigned local_cluster_running(const struct local_cluster *c);
bool local_cluster_is_running(const struct local_cluster *c, unsigned node);
/* Asks each running node for its status, and blocks meanwhile. Returns the leader with the highest
 * term, or the cluster size if there is none. Stores the number of followers that know a leader in
 * *followers. */
unsigned local_cluster_leader(const struct local_cluster *c, unsigned *followers);
/* Sets a key through the given node, waiting for a leader if necessary. Returns false if the write
 * is not acknowledged in time. */
bool local_cluster_write(const struct local_cluster *c, unsigned node, const char *key,
                         uint64_t value, uint64_t timeout_us);
/* Returns the node's ID, e.g. "n1". */
const char *local_cluster_id(const struct local_cluster *c, unsigned node);
/* Returns the index of the node with this ID, or the cluster size if not found. */
unsigned local_cluster_find(const struct local_cluster *c, const char *id);
/* Returns the client address, e.g. "127.0.0.1:7117". */
const char *local_cluster_client(const struct local_cluster *c, unsigned node);
const char *local_cluster_http(const struct local_cluster *c, unsigned node);
const char *local_cluster_data_dir(const struct local_cluster *c);
/* Returns the ANSI color for a node's name. */
const char *local_cluster_color(unsigned node);

#endif

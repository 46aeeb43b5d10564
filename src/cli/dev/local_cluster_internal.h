/* The state of a local cluster, shared by local_cluster.c and local_node_config.c. */
#ifndef MK_CLI_DEV_LOCAL_CLUSTER_INTERNAL_H
#define MK_CLI_DEV_LOCAL_CLUSTER_INTERNAL_H

#include <limits.h>

#include "cli/dev/local_cluster.h"

struct local_node {
    char id[16];
    char client[ADDRESS_TEXT_MAX], peer[ADDRESS_TEXT_MAX], http[ADDRESS_TEXT_MAX];
    char endpoint[ADDRESS_TEXT_MAX]; /* client address or socket that requires no token */
    char *config_path;
    struct local_cluster *cluster;
    struct child *guardian; /* NULL if not running */
    bool has_exited;        /* exit not yet reported */
    int status;             /* wait(2) status of that exit */
};

/* A buffered output line. Each batch is sorted by timestamp because the nodes write to separate
 * pipes. */
struct output_line {
    unsigned node;
    char *text;
};

struct local_cluster {
    struct local_options options;
    struct loop *loop;
    char program[PATH_MAX]; /* path of this executable */
    struct output_line *lines;
    size_t lines_count, lines_capacity;
    char data_dir[PATH_MAX - 64]; /* leaves room to append the names of a node's files */
    bool temporary;               /* data_dir is deleted on close */
    bool stopping;
    bool output_lost; /* stdout has no reader */
    char input[256];  /* partial stdin line */
    size_t input_size;
    /* While stopping, the leader that has not been sent SIGTERM yet, or else NULL. */
    const struct local_node *last_to_stop;
    struct local_node nodes[LOCAL_NODES_MAX];
    /* Progress in obtaining the token of a published cluster; see maybe_issue_token(). */
    struct {
        bool is_needed;
        enum token_step { TOKEN_REMOVE_USER, TOKEN_ADD_USER } step; /* running, or next to run */
        struct child *command; /* `users remove` or `users add`; NULL if neither is running */
        uint64_t retry_at_us;
    } token;
};

/* Formats the path of a node's own directory within c->data_dir. */
void local_node_data_dir(const struct local_cluster *c, const struct local_node *n,
                         char out[PATH_MAX]);
/* Creates or replaces the file n->config_path. Errors: IO. */
enum err local_node_write_config(const struct local_cluster *c, const struct local_node *n,
                                 struct errmsg *errmsg);

#endif

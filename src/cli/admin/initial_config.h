/* Creates the configuration file and data directory for `moonkeeper init` and `join`. */
#ifndef MK_CLI_ADMIN_INITIAL_CONFIG_H
#define MK_CLI_ADMIN_INITIAL_CONFIG_H

#include "base/err.h"
#include "cli/cli.h"
#include "config/config.h"

struct initial_config {
    const char *path;     /* configuration file; NULL: PATHS_CONFIG */
    const char *data_dir; /* NULL: PATHS_DATA */
    const char *address;  /* advertised address, e.g. "10.0.0.1" */
    const char *listen;   /* listen address; NULL: same as address */
    uint16_t port;        /* client port; peers and HTTP use the next two */
    bool insecure;
};

#define INITIAL_CLUSTER "moonkeeper"
#define INITIAL_NODE    "n1"
enum {
    INITIAL_PORT = 7117,
    INITIAL_PORT_MAX = 65533, /* leaves room for the peer and HTTP ports */
};

/* Applies defaults, writes the file, creates the data directory and switches to the user who owns
 * that directory. out receives the configuration without the node and cluster names, and must be
 * closed by the caller. Errors: EXISTS if a conflicting file exists; LOCKED if the directory's
 * previous node still runs; IO, INVALID. */
enum err initial_config_write(struct initial_config *initial, struct config *out,
                              struct errmsg *errmsg);

/* Prints the result for -o json. token may be NULL. */
void initial_config_print_json(const struct cli *cli, const struct initial_config *initial,
                               const char *token, bool changed);

/* Prints the command that starts the node. */
void initial_config_print_start_hint(const struct initial_config *initial);

#endif

/* Loads the local node's configuration for subcommands that run on its host. */
#ifndef MK_CLI_ADMIN_NODE_CONFIG_H
#define MK_CLI_ADMIN_NODE_CONFIG_H

#include "config/config.h"

/* Applies the MOONKEEPER_* environment variables. Errors: INVALID. */
enum err node_config_apply_env(struct config *c, struct errmsg *errmsg);
/* Fills in missing node and cluster names from the data directory. If the node has yet to join,
 * uses placeholders. Errors: INVALID (the directory is inaccessible), CORRUPT, VERSION, IO. */
enum err node_config_load_names(struct config *c, bool has_join_token, struct errmsg *errmsg);
/* Loads the configuration from the file, environment and data directory. The default names are the
 * same as for `moonkeeper init`. path and data_dir may be NULL. The caller must close out, even on
 * failure. Errors: INVALID, or any error from config_load(). */
enum err node_config_load(const char *path, const char *data_dir, struct config *out,
                          struct errmsg *errmsg);
/* Creates the data directory if needed and, when running as root, switches to the user who owns it.
 * A new directory for the system-wide node is owned by PATHS_USER. Errors: same as
 * paths_make_directory() and paths_become_owner(). */
enum err node_config_prepare_data_dir(const struct config *c, struct errmsg *errmsg);

#endif

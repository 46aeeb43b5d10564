#include "cli/admin/node_config.h"

#include <errno.h>
#include <string.h>
#include <unistd.h>

#include "base/alloc.h"
#include "cli/admin/initial_config.h"
#include "cli/admin/paths.h"
#include "cli/cli.h"
#include "daemon/provision.h"

/* Placeholder for the names that the cluster supplies when the node joins. */
static const char PLACEHOLDER_NAME[] = "new";

enum err node_config_apply_env(struct config *c, struct errmsg *errmsg)
{
    char name[CONFIG_FLAG_MAX];
    for (unsigned i = 0; config_flag(i, name); i++) {
        const char *value = cli_getenv(name);
        struct errmsg reason = {""};
        if (value != NULL && config_set(c, name, value, &reason) != ERR_OK) {
            return err_format(errmsg, ERR_INVALID, "in the environment: %s", reason.text);
        }
    }
    return ERR_OK;
}

static void set_default_name(char **name, const char *text)
{
    if (*name == NULL && *text != 0) {
        *name = alloc_string(text);
    }
}

enum err node_config_load_names(struct config *c, bool has_join_token, struct errmsg *errmsg)
{
    const bool lacks_name = c->cluster == NULL || c->id == NULL;
    /* An inaccessible directory yields no names, like an empty one. Without this check, the node
     * would report that it has lost its data. */
    if (c->data_dir != NULL && lacks_name && access(c->data_dir, F_OK) != 0 && errno == EACCES) {
        return err_format(errmsg, ERR_INVALID, "cannot access the data directory %s: %s",
                          c->data_dir, strerror(errno));
    }
    struct provision_names names = {.joining = false};
    enum err e = c->data_dir == NULL ? ERR_OK : provision_read_names(c->data_dir, &names, errmsg);
    bool is_joining = names.joining || (has_join_token && names.cluster[0] == 0);
    set_default_name(&c->cluster, is_joining ? PLACEHOLDER_NAME : names.cluster);
    set_default_name(&c->id, is_joining ? PLACEHOLDER_NAME : names.node);
    return e;
}

static enum err load_settings(const char *path, const char *data_dir, struct config *out,
                              struct errmsg *errmsg)
{
    enum err err = config_load(path != NULL ? path : PATHS_CONFIG, out, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    err = node_config_apply_env(out, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    if (data_dir != NULL) {
        err = config_set(out, "data_dir", data_dir, errmsg);
        if (err != ERR_OK) {
            return err;
        }
    }
    if (path == NULL && out->data_dir == NULL) {
        return config_set(out, "data_dir", PATHS_DATA, errmsg);
    }
    return ERR_OK;
}

enum err node_config_load(const char *path, const char *data_dir, struct config *out,
                          struct errmsg *errmsg)
{
    enum err err = load_settings(path, data_dir, out, errmsg);
    if (err == ERR_OK) {
        err = node_config_load_names(out, false, errmsg);
    }
    set_default_name(&out->cluster, INITIAL_CLUSTER);
    set_default_name(&out->id, INITIAL_NODE);
    if (err != ERR_OK) {
        return err;
    }
    return config_check(out, errmsg);
}

enum err node_config_prepare_data_dir(const struct config *c, struct errmsg *errmsg)
{
    bool is_installed = strcmp(c->path, PATHS_CONFIG) == 0;
    const struct passwd *owner = geteuid() == 0 && is_installed ? getpwnam(PATHS_USER) : NULL;
    enum err err = paths_make_directory(c->data_dir, owner, errmsg);
    if (err != ERR_OK) {
        return err;
    }
    return paths_become_owner(c->data_dir, errmsg);
}

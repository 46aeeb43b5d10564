#include "cli/admin/members_offline.h"

#include <stdio.h>
#include <string.h>

#include "backup/restore.h"
#include "cli/admin/node_config.h"
#include "cli/admin/paths.h"
#include "cli/client/client.h"
#include "daemon/addresses.h"
#include "node/core/address_book.h"
#include "node/membership/member_change.h"
#include "os/posix_fs.h"

static enum err change_address(struct membership *members, const struct offline_update *update,
                               struct errmsg *errmsg)
{
    if (strlen(update->name) > MEMBER_NAME_MAX || strlen(update->address) > MEMBER_ADDRESS_MAX) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot update member: the limits are %d bytes for the name and %d bytes "
                          "for the address",
                          MEMBER_NAME_MAX, MEMBER_ADDRESS_MAX);
    }
    struct member_change change = {.kind = MEMBER_CHANGE_UPDATE};
    snprintf(change.name, sizeof change.name, "%s", update->name);
    snprintf(change.address, sizeof change.address, "%s", update->address);
    return member_change_apply(members, &change, 0, errmsg);
}

static enum err update_address_book(const struct fs_port *fs, const struct offline_update *update,
                                    bool *changed, struct errmsg *errmsg)
{
    /* The inspection that precedes a recovery also yields the members that the directory lists. */
    struct survivor node;
    enum err e = restore_inspect(&(struct restore_env){.fs = fs}, &node, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    const struct membership_member *member = membership_find_name(&node.members, update->name);
    *changed = member != NULL && strcmp(member->address, update->address) != 0;
    e = change_address(&node.members, update, errmsg);
    if (e != ERR_OK && e != ERR_EXISTS) {
        return e;
    }
    return address_book_save(fs, &node.members, errmsg);
}

/* Takes the lock that a running node holds, so that the node can neither run nor start
 * meanwhile. */
static enum err update_under_lock(const struct fs_port *fs, const struct offline_update *update,
                                  bool *changed, struct errmsg *errmsg)
{
    struct fs_file *lock;
    enum err e = fs->v->open(fs->ctx, "lock", FS_WRITE | FS_CREATE, &lock);
    if (e != ERR_OK) {
        return err_format(errmsg, e, "cannot lock %s: %s", fs->v->path(fs->ctx), err_message(e));
    }
    e = fs->v->lock(lock);
    if (e != ERR_OK) {
        err_format(errmsg, e, "cannot lock %s: %s. Stop the node first", fs->v->path(fs->ctx),
                   err_message(e));
    } else {
        e = update_address_book(fs, update, changed, errmsg);
    }
    fs->v->close(lock);
    return e;
}

static enum err update_directory(const char *data_dir, const struct offline_update *update,
                                 bool *changed, struct errmsg *errmsg)
{
    struct posix_fs *fs;
    enum err e = paths_become_owner(data_dir, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = posix_fs_open_existing(data_dir, &fs, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = update_under_lock(posix_fs_port(fs), update, changed, errmsg);
    posix_fs_close(fs);
    return e;
}

int members_update_offline(struct cli *cli, const struct offline_update *update)
{
    struct config config = {0};
    struct errmsg errmsg = {""};
    bool changed = false;
    const char *data_dir = update->data_dir;
    enum err e = addresses_check_peer(update->address, &errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    if (data_dir == NULL) {
        e = node_config_load(update->config_path, NULL, &config, &errmsg);
        data_dir = config.data_dir;
        if (e != ERR_OK) {
            goto done;
        }
    }
    e = update_directory(data_dir, update, &changed, &errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    client_print_changed(cli, changed);
    fprintf(stderr, "Set the address of %s to %s in %s. Repeat this on every other host.\n",
            update->name, update->address, data_dir);
done:
    config_close(&config);
    return e == ERR_OK ? EXIT_OK : cli_fail(cli, e, errmsg.text, NULL);
}

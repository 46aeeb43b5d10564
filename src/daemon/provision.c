#include "daemon/provision.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "auth/token.h"
#include "daemon/addresses.h"
#include "daemon/invitation.h"
#include "daemon/join_request.h"
#include "daemon/keys.h"
#include "node/node.h"
#include "os/disk_thread.h"
#include "os/posix_fs.h"
#include "os/system_entropy.h"
#include "store/identity.h"
#include "store/small_file.h"
#include "wire/view.h"

/* Holds the token on the first line, and an optional node name on the second. */
static const char join_file[] = "join";

static const char removal_file[] = "removed"; /* ID of the removed member */

/* Names that the store (store/store.h) uses in the data directory. */
static const char identity_file[] = "identity";
static const char lock_file[] = "lock";
static const char log_directory[] = "wal";

/* ---- standalone store access ----------------------------------------------------------------- */

/* A data directory whose store is open without a node. Nothing is appended to its log, so the
 * callbacks of the store have nothing to do. */
struct directory {
    struct posix_fs *fs;
    struct disk_thread *disk;
    struct store *store;
    struct store_recovered recovered;
};

static void ignore_wake(void *ctx)
{
    (void)ctx;
}

static void ignore_durable(void *ctx, uint64_t write_seq, struct store_pos last)
{
    (void)ctx, (void)write_seq, (void)last;
}

static void ignore_failed(void *ctx, enum err err, const struct errmsg *errmsg)
{
    (void)ctx, (void)err, (void)errmsg;
}

static void close_directory(struct directory *d)
{
    disk_thread_stop(d->disk);
    store_close(d->store);
    posix_fs_close(d->fs);
    *d = (struct directory){.fs = NULL};
}

/* Opens the store. identity initializes a new directory; its names may be "". */
static enum err open_directory(const struct config *c, const struct store_identity *identity,
                               struct directory *out, struct errmsg *errmsg)
{
    *out = (struct directory){.fs = NULL};
    enum err e = posix_fs_open(c->data_dir, &out->fs, errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    e = disk_thread_start(ignore_wake, NULL, &out->disk);
    if (e != ERR_OK) {
        goto fail;
    }
    const struct store_options options = {
        .fs = posix_fs_port(out->fs),
        .disk = disk_thread_port(out->disk),
        .entropy = system_entropy(),
        .cluster_name = identity->cluster_name[0] != 0 ? identity->cluster_name : NULL,
        .node_name = identity->node_name[0] != 0 ? identity->node_name : NULL,
        .node_id = identity->node_id,
        .cluster_id = identity->cluster_id,
        .bootstrap = buffer_bytes(&identity->bootstrap),
        .segment_bytes = c->limits.segment_bytes,
        .durable = ignore_durable,
        .failed = ignore_failed,
    };
    e = store_open(&options, &out->store, &out->recovered, errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    return ERR_OK;

fail:
    close_directory(out);
    return e;
}

/* Returns true if the file exists, even if it is corrupt or unreadable. */
static bool has_file(const struct fs_port *fs, const char *name)
{
    struct buffer text = {0};
    enum err e = small_file_read(fs, name, &text, NULL);
    buffer_close(&text);
    return e != ERR_NOT_FOUND;
}

enum err provision_read_names(const char *data_dir, struct provision_names *out,
                              struct errmsg *errmsg)
{
    *out = (struct provision_names){.joining = false};
    struct posix_fs *fs;
    struct store_identity identity = {0};
    if (posix_fs_open_existing(data_dir, &fs, NULL) != ERR_OK) {
        return ERR_OK; /* The error is reported when the store is opened. */
    }
    enum err e = identity_read(posix_fs_port(fs), &identity, errmsg);
    /* An identity has no cluster ID between the first attempt to join and its success. */
    if (e == ERR_OK && identity.cluster_id != 0) {
        memcpy(out->cluster, identity.cluster_name, sizeof out->cluster);
        memcpy(out->node, identity.node_name, sizeof out->node);
    } else if (e == ERR_OK || e == ERR_NOT_FOUND) {
        out->joining = has_file(posix_fs_port(fs), join_file);
        e = ERR_OK;
    }
    identity_close(&identity);
    posix_fs_close(fs);
    return e;
}

static void note_log_segment(void *has_log, const char *name)
{
    const char *extension = strrchr(name, '.');
    if (extension != NULL && strcmp(extension, ".log") == 0) {
        *(bool *)has_log = true;
    }
}

/* A new data directory has no log directory, so a failure to list it counts as an empty log. */
static bool has_log_segment(const struct fs_port *fs)
{
    bool has_log = false;
    (void)fs->v->list(fs->ctx, log_directory, note_log_segment, &has_log);
    return has_log;
}

/* Returns ERR_EXISTS if the directory already holds node data. */
static enum err check_new(const char *path, struct errmsg *errmsg)
{
    struct posix_fs *fs;
    if (posix_fs_open_existing(path, &fs, NULL) != ERR_OK) {
        return ERR_OK;
    }
    struct store_identity identity;
    enum err e = identity_read(posix_fs_port(fs), &identity, NULL);
    /* An unreadable identity may belong to a member. One without a cluster ID is only left over
     * from an attempt to join, which may be repeated. */
    const bool is_unreadable = e != ERR_OK && e != ERR_NOT_FOUND;
    const bool is_member = e == ERR_OK && identity.cluster_id != 0;
    const bool has_log = has_log_segment(posix_fs_port(fs));
    identity_close(&identity);
    posix_fs_close(fs);
    if (e == ERR_NOT_FOUND && has_log) {
        return err_format(errmsg, ERR_EXISTS,
                          "%s contains a log but no identity file: restore that file, or move the "
                          "directory aside",
                          path);
    }
    if (is_member || is_unreadable) {
        return err_format(errmsg, ERR_EXISTS,
                          "%s already contains a node's data, which does not match the arguments. "
                          "Run moonkeeper start to use it, and moonkeeper invite to create a join "
                          "token. Otherwise move the directory aside or specify --data-dir. To "
                          "update an outdated member list, use moonkeeper join --refresh",
                          path);
    }
    return ERR_OK;
}

/* ---- repeated commands ---------------------------------------------------------------------- */

/* Reads a node's own entry from the members that it has stored with its identity, and returns false
 * if there is none. The founder of a cluster is in the initial membership (bootstrap). A node that
 * has joined later is only in the roster. */
static bool read_own_member(const char *data_dir, struct membership_member *out, bool *is_founder)
{
    struct posix_fs *fs;
    if (posix_fs_open_existing(data_dir, &fs, NULL) != ERR_OK) {
        return false;
    }
    struct store_identity identity = {0};
    struct roster stored;
    const struct membership_member *self = NULL;
    if (identity_read(posix_fs_port(fs), &identity, NULL) == ERR_OK &&
        membership_decode(buffer_bytes(&identity.bootstrap), &stored.members) == ERR_OK) {
        self = membership_find(&stored.members, identity.node_id);
        *is_founder = self != NULL;
        if (self == NULL && roster_decode(buffer_bytes(&identity.roster), &stored) == ERR_OK) {
            self = membership_find(&stored.members, identity.node_id);
        }
    }
    if (self != NULL) {
        *out = *self;
    }
    identity_close(&identity);
    posix_fs_close(fs);
    return self != NULL;
}

bool provision_is_founder(const struct config *c)
{
    struct provision_names names;
    struct membership_member self;
    bool is_founder = false;
    return read_own_member(c->data_dir, &self, &is_founder) && is_founder &&
           provision_read_names(c->data_dir, &names, NULL) == ERR_OK &&
           strcmp(names.node, c->id) == 0 && strcmp(names.cluster, c->cluster) == 0;
}

/* Returns true if a comma-separated list contains the item. */
static bool has_item(struct bytes list, const char *item)
{
    struct buffer all = {0}, wanted = {0};
    buffer_add_format(&all, ",%.*s,", (int)list.size, (const char *)list.data);
    buffer_add_format(&wanted, ",%s,", item);
    bool found = strstr(buffer_text(&all), buffer_text(&wanted)) != NULL;
    buffer_close(&all);
    buffer_close(&wanted);
    return found;
}

static bool has_used_token(const struct membership_member *member, struct bytes token)
{
    uint8_t hash[TOKEN_HASH_BYTES];
    return invitation_hash(token_secret(token), hash, NULL) == ERR_OK &&
           memcmp(hash, member->token, sizeof hash) == 0;
}

/* A token lists the existing members by their keys or, without TLS, only by their addresses. */
static bool is_listed_in_token(const struct membership_member *member, const char *client_address,
                               struct bytes token)
{
    const struct bytes key_hashes = token_keys(token);
    if (key_hashes.size == 0) {
        return has_item(token_nodes(token), client_address);
    }
    char hash[TLS_HASH_TEXT_MAX];
    return has_item(key_hashes, tls_hash_text(member->key, hash));
}

bool provision_has_joined(const struct config *c, const char *token, const char *name)
{
    struct membership_member self;
    bool is_founder;
    if (!read_own_member(c->data_dir, &self, &is_founder) ||
        (name != NULL && strcmp(name, self.name) != 0)) {
        return false;
    }
    const struct bytes text = bytes_of_string(token);
    return has_used_token(&self, text) || is_listed_in_token(&self, c->client, text);
}

/* ---- removed members ------------------------------------------------------------------------ */

/* Writes the contents of the removal file, which is the node's ID. `moonkeeper recover` gives the
 * directory a new ID, so an earlier removal then no longer applies. */
static enum err format_removal(const struct fs_port *fs, struct buffer *out)
{
    struct store_identity identity = {0};
    enum err e = identity_read(fs, &identity, NULL);
    buffer_add_format(out, "%016" PRIx64 "\n", identity.node_id);
    identity_close(&identity);
    return e;
}

void provision_record_removal(const struct fs_port *fs)
{
    struct buffer text = {0};
    if (format_removal(fs, &text) == ERR_OK) {
        (void)small_file_replace(fs, removal_file, &text, NULL);
    }
    buffer_close(&text);
}

enum err provision_check_not_removed(const char *data_dir, struct errmsg *errmsg)
{
    struct posix_fs *fs;
    if (posix_fs_open_existing(data_dir, &fs, NULL) != ERR_OK) {
        return ERR_OK;
    }
    struct buffer stored = {0}, own = {0};
    bool is_removed = small_file_read(posix_fs_port(fs), removal_file, &stored, NULL) == ERR_OK &&
                      format_removal(posix_fs_port(fs), &own) == ERR_OK &&
                      bytes_equal(buffer_bytes(&stored), buffer_bytes(&own));
    buffer_close(&stored);
    buffer_close(&own);
    posix_fs_close(fs);
    if (is_removed) {
        return err_format(errmsg, ERR_EXISTS,
                          "the node in %s was removed from the cluster; to rejoin, use an "
                          "empty data directory and a new invitation (moonkeeper invite)",
                          data_dir);
    }
    return ERR_OK;
}

/* ---- a new cluster -------------------------------------------------------------------------- */

/* Returns a random node or cluster ID. It is never 0, which means that there is no ID. */
static uint64_t generate_id(void)
{
    return entropy_u64(system_entropy()) | 1;
}

static void build_initial_identity(const struct config *c,
                                   const struct membership_invitation *invitation,
                                   const struct daemon_keys *keys, struct store_identity *out)
{
    struct membership first = {.count = 1};
    struct membership_member *self = &first.at[0];
    *out = (struct store_identity){.node_id = generate_id(), .cluster_id = generate_id()};
    snprintf(out->cluster_name, sizeof out->cluster_name, "%s", c->cluster);
    snprintf(out->node_name, sizeof out->node_name, "%s", c->id);
    *self = (struct membership_member){.id = out->node_id, .voter = true};
    snprintf(self->name, sizeof self->name, "%s", c->id);
    snprintf(self->address, sizeof self->address, "%s", c->address);
    if (keys->key != NULL) {
        memcpy(self->key, tls_key_hash(keys->key), sizeof self->key);
    }
    if (invitation != NULL) {
        first.invited[first.invited_count++] = *invitation;
        /* This host has seen the token, so removing the host must revoke the token. */
        memcpy(self->token, invitation->token, sizeof self->token);
    }
    membership_encode(&first, &out->bootstrap);
}

/* Loads the node's key, or generates it if it is missing. Only generating takes the directory lock,
 * so a new node must call this before it opens the store, which holds that lock. */
static enum err open_keys(const struct config *c, const struct log *log, struct daemon_keys *out,
                          struct errmsg *errmsg)
{
    struct addresses addresses;
    struct posix_fs *fs;
    enum err e = addresses_from_config(c, &addresses, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = posix_fs_open(c->data_dir, &fs, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    const struct daemon_keys_options options = {
        .config = c, .addresses = &addresses, .fs = posix_fs_port(fs), .log = log};
    e = daemon_keys_open(&options, out, errmsg);
    posix_fs_close(fs);
    return e;
}

enum err provision_cluster(const struct config *c, const struct membership_invitation *invitation,
                           struct buffer *key_hash, struct errmsg *errmsg)
{
    struct daemon_keys own = {.key = NULL};
    struct directory d;
    enum err e = check_new(c->data_dir, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = open_keys(c, NULL, &own, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    struct store_identity identity;
    build_initial_identity(c, invitation, &own, &identity);
    e = open_directory(c, &identity, &d, errmsg);
    identity_close(&identity);
    if (e != ERR_OK) {
        goto done;
    }
    close_directory(&d);
    char hash[TLS_HASH_TEXT_MAX];
    buffer_add_format(key_hash, "%s",
                      own.key != NULL ? tls_hash_text(tls_key_hash(own.key), hash) : "");
done:
    daemon_keys_close(&own);
    return e;
}

/* ---- joining a cluster ----------------------------------------------------------------------- */

static void format_join_file(const char *token, const char *name, struct buffer *out)
{
    buffer_add_format(out, "%s\n%s\n", token, name != NULL ? name : "");
}

/* Returns the second line of a join file, which is empty if the cluster is to choose the name. */
static struct bytes find_requested_name(struct buffer *join_text)
{
    const char *end = strchr(buffer_text(join_text), '\n');
    return end != NULL ? bytes_of(end + 1, strcspn(end + 1, "\n")) : bytes_of_string("");
}

/* Returns true if a process holds the lock on the data directory. */
static bool is_in_use(const struct fs_port *fs)
{
    struct fs_file *lock;
    if (fs->v->open(fs->ctx, lock_file, FS_WRITE, &lock) != ERR_OK) {
        return false;
    }
    enum err e = fs->v->lock(lock);
    fs->v->close(lock);
    return e != ERR_OK;
}

/* Erases and closes a buffer that holds a token. */
static void close_secret(struct buffer *text)
{
    if (text->size > 0) {
        explicit_bzero(text->data, text->size);
    }
    buffer_close(text);
}

/* A stored name may be changed only after it has been tried, because the cluster may have rejected
 * it. The first attempt to join creates the identity file. name may be NULL, and stored_name empty. */
static enum err check_rename(const struct fs_port *fs, const char *data_dir, const char *name,
                             struct buffer *stored_name, struct errmsg *errmsg)
{
    const bool is_renamed =
        name != NULL && stored_name->size > 0 && strcmp(name, buffer_text(stored_name)) != 0;
    if (is_renamed && !has_file(fs, identity_file)) {
        return err_format(
            errmsg, ERR_EXISTS,
            "cannot join as %s: this host is about to join as %s. To rename it, delete %s/%s first",
            name, buffer_text(stored_name), data_dir, join_file);
    }
    return ERR_OK;
}

static enum err replace_join_file(const struct fs_port *fs, const char *data_dir,
                                  struct buffer *text, struct errmsg *errmsg)
{
    if (is_in_use(fs)) {
        return err_format(
            errmsg, ERR_LOCKED,
            "cannot change the token or name: the node in %s is trying to join. Stop it first",
            data_dir);
    }
    return small_file_replace(fs, join_file, text, errmsg);
}

static enum err update_join_file(const struct fs_port *fs, const char *data_dir, const char *token,
                                 const char *name, bool *changed, struct errmsg *errmsg)
{
    struct buffer text = {0}, stored = {0}, stored_name = {0};
    bool exists = small_file_read(fs, join_file, &stored, NULL) == ERR_OK;
    if (exists) {
        buffer_add_bytes(&stored_name, find_requested_name(&stored));
    }
    format_join_file(token, name != NULL ? name : buffer_text(&stored_name), &text);
    *changed = !exists || !bytes_equal(buffer_bytes(&stored), buffer_bytes(&text));
    enum err e = check_rename(fs, data_dir, name, &stored_name, errmsg);
    if (e == ERR_OK && *changed) {
        e = replace_join_file(fs, data_dir, &text, errmsg);
    }
    close_secret(&text);
    close_secret(&stored);
    buffer_close(&stored_name);
    return e;
}

enum err provision_prepare_join(const char *data_dir, const char *token, const char *name,
                                bool *changed, struct errmsg *errmsg)
{
    struct posix_fs *fs;
    enum err e = check_new(data_dir, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = posix_fs_open(data_dir, &fs, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = update_join_file(posix_fs_port(fs), data_dir, token, name, changed, errmsg);
    posix_fs_close(fs);
    return e;
}

static enum err store_join_reply(struct directory *d, struct bytes reply, struct errmsg *errmsg)
{
    struct store_identity joined = {0};
    view_text(reply, "cluster", joined.cluster_name, sizeof joined.cluster_name);
    view_text(reply, "name", joined.node_name, sizeof joined.node_name);
    enum err e = node_decode_join_data(view_get(reply, "bootstrap"), &joined);
    if (e == ERR_OK) {
        e = store_join(d->store, &joined, errmsg);
    } else {
        e = err_format(errmsg, e, "malformed join reply from the cluster");
    }
    identity_close(&joined);
    return e;
}

static enum err report_corrupt_join_file(const struct config *c, struct errmsg *errmsg)
{
    return err_format(errmsg, ERR_CORRUPT, "%s/%s is corrupt: run moonkeeper join again",
                      c->data_dir, join_file);
}

/* Joins the cluster, and stores the resulting identity in d. text has the format of the join file.
 * key is this node's key, or NULL. */
static enum err join(const struct config *c, struct directory *d, const struct tls_key *key,
                     const struct log *log, struct buffer *text, struct errmsg *errmsg)
{
    struct buffer result = {0};
    const char *token = buffer_text(text), *newline = strchr(token, '\n');
    struct join_request j = {.config = c,
                             .node_id = store_identity(d->store)->node_id,
                             .key = key != NULL ? tls_key_hash(key) : NULL};
    if (newline == NULL) {
        return report_corrupt_join_file(c, errmsg);
    }
    j.token = bytes_of(token, (size_t)(newline - token));
    j.name = find_requested_name(text);
    enum err e = join_request_trust_keys(&j, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = join_request_retry(&j, log, &result, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = store_join_reply(d, buffer_bytes(&result), errmsg);
done:
    buffer_close(&result);
    tls_hashes_close(&j.trusted);
    return e;
}

enum err provision_join(const struct config *c, const struct provision_token *token,
                        const struct log *log, struct errmsg *errmsg)
{
    struct directory d;
    struct buffer text = {0};
    struct daemon_keys keys = {.key = NULL};
    const struct store_identity unnamed = {.node_id = generate_id()};
    enum err e = open_keys(c, log, &keys, errmsg);
    if (e == ERR_OK) {
        e = open_directory(c, &unnamed, &d, errmsg);
    }
    if (e != ERR_OK) {
        daemon_keys_close(&keys);
        return e;
    }
    const struct fs_port *fs = posix_fs_port(d.fs);
    if (token != NULL) {
        format_join_file(token->text, token->name, &text);
    } else {
        e = small_file_read(fs, join_file, &text, errmsg);
        if (e == ERR_CORRUPT) {
            e = report_corrupt_join_file(c, errmsg);
        }
    }
    if (e != ERR_OK) {
        goto done;
    }
    e = join(c, &d, keys.key, log, &text, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    fs->v->remove(fs->ctx, join_file); /* The token is no longer needed. */
    log_info(log, "joined", log_text("cluster", store_identity(d.store)->cluster_name),
             log_text("as", store_identity(d.store)->node_name));
done:
    close_secret(&text);
    close_directory(&d);
    daemon_keys_close(&keys);
    return e;
}

/* ---- refreshing an outdated member list ----------------------------------------------------- */

static enum err fetch_roster(struct join_request *j, struct store_identity *identity,
                             struct errmsg *errmsg)
{
    struct buffer result = {0};
    struct join_data data = {0};
    enum err e = join_request_trust_keys(j, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = join_request_try(j, &result, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    if (join_data_decode(view_get(buffer_bytes(&result), "bootstrap"), &data) != ERR_OK) {
        e = err_format(errmsg, ERR_INVALID, "cannot refresh the member list: malformed response");
    } else if (data.cluster_id != identity->cluster_id) {
        e = err_format(errmsg, ERR_WRONG_CLUSTER,
                       "cannot refresh the member list: the token is for another cluster");
    } else {
        buffer_clear(&identity->roster);
        buffer_add_bytes(&identity->roster, data.roster);
    }
done:
    buffer_close(&result);
    tls_hashes_close(&j->trusted);
    return e;
}

/* The caller holds the lock on the data directory. */
static enum err refresh_identity(const struct config *c, const struct fs_port *fs,
                                 const char *token, struct errmsg *errmsg)
{
    struct store_identity identity;
    struct daemon_keys keys = {.key = NULL};
    enum err e = identity_read(fs, &identity, errmsg);
    if (e == ERR_NOT_FOUND || (e == ERR_OK && identity.cluster_id == 0)) {
        e = err_format(errmsg, ERR_NOT_FOUND,
                       "cannot refresh %s: it is not a member's data directory. Omit --refresh",
                       c->data_dir);
    }
    if (e != ERR_OK) {
        goto done;
    }
    e = open_keys(c, NULL, &keys, errmsg);
    if (e == ERR_LOCKED) { /* Only the generation of a key needs the lock. */
        e = err_format(errmsg, ERR_NOT_FOUND,
                       "cannot refresh %s: its key.pem is missing. Restore that file, or run "
                       "moonkeeper members replace",
                       c->data_dir);
    }
    if (e != ERR_OK) {
        goto done;
    }
    struct join_request j = {.config = c,
                             .token = bytes_of_string(token),
                             .node_id = identity.node_id,
                             .key = keys.key != NULL ? tls_key_hash(keys.key) : NULL,
                             .refresh = true};
    e = fetch_roster(&j, &identity, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = identity_write(fs, &identity, errmsg);
done:
    daemon_keys_close(&keys);
    identity_close(&identity);
    return e;
}

enum err provision_refresh(const struct config *c, const char *token, struct errmsg *errmsg)
{
    struct posix_fs *directory;
    enum err e = posix_fs_open_existing(c->data_dir, &directory, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    const struct fs_port *fs = posix_fs_port(directory);
    struct fs_file *lock;
    e = fs->v->open(fs->ctx, lock_file, FS_WRITE | FS_CREATE, &lock);
    if (e != ERR_OK) {
        posix_fs_close(directory);
        return err_format(errmsg, e, "cannot lock %s: %s", c->data_dir, err_message(e));
    }
    e = fs->v->lock(lock);
    if (e == ERR_OK) {
        e = refresh_identity(c, fs, token, errmsg);
    } else {
        e = err_format(errmsg, e, "cannot refresh %s: it is in use. Stop the node first",
                       c->data_dir);
    }
    fs->v->close(lock);
    posix_fs_close(directory);
    return e;
}

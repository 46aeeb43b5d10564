#include "daemon/first_start.h"

#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "daemon/addresses.h"
#include "daemon/keys.h"
#include "guardian/notify.h"
#include "net/rpc_client.h"
#include "node/node.h"
#include "os/disk_thread.h"
#include "os/loop.h"
#include "os/posix_fs.h"
#include "os/system_entropy.h"
#include "rights/token.h"
#include "store/identity.h"
#include "store/small_file.h"
#include "wire/view.h"
#include "wire/writer.h"

static const char join_file[] =
    "join"; /* the token, and on a second line the name if there is one */

enum { ASK_TIMEOUT_US = 5000000, ASK_AGAIN_US = 1000000, SAY_AGAIN_US = 10000000 };

/* ---- a store without a node ----------------------------------------------------------------- */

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

static void ignore_failed(void *ctx, enum err err, const struct why *why)
{
    (void)ctx, (void)err, (void)why;
}

static void close_directory(struct directory *d)
{
    disk_thread_stop(d->disk);
    store_close(d->store);
    posix_fs_close(d->fs);
    *d = (struct directory){.fs = NULL};
}

/* identity: what a new directory is to say; its names may be "". */
static enum err open_directory(const char *path, const struct store_identity *identity,
                               struct directory *out, struct why *why)
{
    *out = (struct directory){.fs = NULL};
    enum err e = posix_fs_open(path, &out->fs, why);
    e = e != ERR_OK ? e : disk_thread_start(ignore_wake, NULL, &out->disk);
    if (e == ERR_OK) {
        const struct store_options options = {
            .fs = posix_fs_port(out->fs),
            .disk = disk_thread_port(out->disk),
            .entropy = system_entropy(),
            .cluster_name = identity->cluster_name[0] != 0 ? identity->cluster_name : NULL,
            .node_name = identity->node_name[0] != 0 ? identity->node_name : NULL,
            .node_id = identity->node_id,
            .cluster_id = identity->cluster_id,
            .founding = buffer_bytes(&identity->founding),
            .durable = ignore_durable,
            .failed = ignore_failed,
        };
        e = store_open(&options, &out->store, &out->recovered, why);
    }
    if (e != ERR_OK) {
        close_directory(out);
    }
    return e;
}

static bool has_file(const struct fs_port *fs, const char *name)
{
    struct buffer text = {0};
    enum err e = small_file_read(fs, name, &text, NULL);
    buffer_close(&text);
    return e != ERR_NOT_FOUND;
}

enum err first_names_read(const char *data_dir, struct first_names *out, struct why *why)
{
    *out = (struct first_names){.joins = false};
    struct posix_fs *fs;
    struct store_identity identity = {0};
    if (posix_fs_open_existing(data_dir, &fs, NULL) != ERR_OK) {
        return ERR_OK; /* who opens it in earnest says why not */
    }
    enum err e = identity_read(posix_fs_port(fs), &identity, why);
    if (e == ERR_OK && identity.cluster_id != 0) {
        memcpy(out->cluster, identity.cluster_name, sizeof out->cluster);
        memcpy(out->node, identity.node_name, sizeof out->node);
    } else if (e == ERR_OK || e == ERR_NOT_FOUND) {
        out->joins = has_file(posix_fs_port(fs), join_file);
        e = ERR_OK;
    }
    identity_close(&identity);
    posix_fs_close(fs);
    return e;
}

static void note_segment(void *is_there, const char *name)
{
    const char *end = strrchr(name, '.');
    *(bool *)is_there |= end != NULL && strcmp(end, ".log") == 0;
}

/* Errors: EXISTS, with why. */
static enum err check_new(const char *path, struct why *why)
{
    struct posix_fs *fs;
    if (posix_fs_open_existing(path, &fs, NULL) != ERR_OK) {
        return ERR_OK;
    }
    struct store_identity identity;
    enum err e = identity_read(posix_fs_port(fs), &identity, NULL);
    bool used = e != ERR_NOT_FOUND && (e != ERR_OK || identity.cluster_id != 0);
    bool has_log = false;
    (void)posix_fs_port(fs)->v->list(posix_fs_port(fs)->ctx, "wal", note_segment, &has_log);
    identity_close(&identity);
    posix_fs_close(fs);
    if (e == ERR_NOT_FOUND && has_log) {
        return err_why(
            why, ERR_EXISTS,
            "%s has the log of a node that has lost its file identity: put that back, or "
            "empty the directory if nobody needs it",
            path);
    }
    return used
               ? err_why(
                     why, ERR_EXISTS,
                     "%s has the data of a node already: start that (moonkeeper start; "
                     "moonkeeper invite then prints a token for others); if nobody needs it, "
                     "remove the directory, or choose another with "
                     "--data-dir. To update an outdated member list, use moonkeeper join --refresh",
                     path)
               : ERR_OK;
}

/* ---- a new cluster -------------------------------------------------------------------------- */

static void compose_first(const struct config *c, const struct membership_invitation *invitation,
                          const struct daemon_keys *keys, struct store_identity *out)
{
    struct membership first = {.count = 1};
    struct membership_member *self = &first.at[0];
    *out = (struct store_identity){.node_id = entropy_u64(system_entropy()) | 1,
                                   .cluster_id = entropy_u64(system_entropy()) | 1};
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
        /* This host has seen the token, so removing it must revoke the token. */
        memcpy(self->token, invitation->token, sizeof self->token);
    }
    membership_encode(&first, &out->founding);
}

/* Before the store is open, which has the lock that it needs. */
static enum err open_keys(const struct config *c, const struct log *log, struct daemon_keys *out,
                          struct why *why)
{
    struct addresses addresses;
    struct posix_fs *fs;
    enum err e = addresses_of(c, &addresses, why);
    e = e != ERR_OK ? e : posix_fs_open(c->data_dir, &fs, why);
    if (e == ERR_OK) {
        const struct daemon_keys_options options = {
            .config = c, .addresses = &addresses, .fs = posix_fs_port(fs), .log = log};
        e = daemon_keys_open(&options, out, why);
        posix_fs_close(fs);
    }
    return e;
}

enum err first_found(const struct config *c, const struct membership_invitation *invitation,
                     struct buffer *keys, struct why *why)
{
    struct daemon_keys own = {.key = NULL};
    struct directory d;
    enum err e = check_new(c->data_dir, why);
    e = e != ERR_OK ? e : open_keys(c, NULL, &own, why);
    if (e == ERR_OK) {
        struct store_identity identity;
        compose_first(c, invitation, &own, &identity);
        e = open_directory(c->data_dir, &identity, &d, why);
        identity_close(&identity);
    }
    if (e == ERR_OK) {
        close_directory(&d);
        char hash[TLS_HASH_TEXT_MAX];
        buffer_add_format(keys, "%s",
                          own.key != NULL ? tls_hash_text(tls_key_hash(own.key), hash) : "");
    }
    daemon_keys_close(&own);
    return e;
}

/* ---- joining one ---------------------------------------------------------------------------- */

enum err first_expect(const char *data_dir, const char *token, const char *name, struct why *why)
{
    struct posix_fs *fs;
    enum err e = check_new(data_dir, why);
    e = e != ERR_OK ? e : posix_fs_open(data_dir, &fs, why);
    if (e != ERR_OK) {
        return e;
    }
    struct buffer text = {0};
    buffer_add_format(&text, "%s\n%s\n", token, name != NULL ? name : "");
    e = small_file_replace(posix_fs_port(fs), join_file, &text, why);
    explicit_bzero(text.data, text.size);
    buffer_close(&text);
    posix_fs_close(fs);
    return e;
}

struct joining {
    const struct config *config;
    struct tls_hashes trusted;
    struct bytes token, name;
    uint64_t node_id;
    const uint8_t *key; /* hash; NULL: none */
    bool refresh;
};

static void write_params(const struct joining *j, struct buffer *out)
{
    write_array(out, 6);
    write_str(out, j->token);
    write_u64(out, j->node_id);
    if (j->refresh) {
        write_nil(out);
    } else {
        write_text(out, j->config->address);
    }
    if (j->key != NULL) {
        write_bin(out, bytes_of(j->key, TLS_HASH_BYTES));
    } else {
        write_nil(out);
    }
    if (j->name.size > 0) {
        write_str(out, j->name);
    } else {
        write_nil(out);
    }
    write_u64(out, ASK_TIMEOUT_US / 1000);
}

static enum err ask(const struct joining *j, const struct address *address, struct buffer *result,
                    struct why *why)
{
    struct rpc_client *client;
    struct rpc_outcome outcome;
    struct buffer params = {0};
    enum err e = rpc_client_open(address, (struct rpc_client_keys){.trusted = &j->trusted},
                                 ASK_TIMEOUT_US, &client, why);
    if (e != ERR_OK) {
        return e;
    }
    write_params(j, &params);
    e = rpc_client_call(client, "members_join", buffer_bytes(&params), 2 * ASK_TIMEOUT_US, &outcome,
                        why);
    if (e == ERR_OK) {
        buffer_add_bytes(result, outcome.result);
    }
    explicit_bzero(params.data, params.size);
    buffer_close(&params);
    rpc_client_close(client);
    return e;
}

/* Would another attempt end the same way? */
static bool is_final(enum err e)
{
    return e == ERR_DENIED || e == ERR_CONFLICT || e == ERR_NOT_FOUND || e == ERR_INVALID ||
           e == ERR_VERSION;
}

/* Ask each of "host:port,host:port" once, until one knows. */
static enum err ask_all(const struct joining *j, struct buffer *result, struct why *why)
{
    struct bytes nodes = token_nodes(j->token);
    enum err e = ERR_UNREACHABLE;
    if (nodes.size == 0) {
        return err_why(why, ERR_INVALID, "the token names no node that could be asked");
    }
    while (nodes.size > 0 && e != ERR_OK && !is_final(e)) {
        const uint8_t *comma = memchr(nodes.data, ',', nodes.size);
        size_t size = comma != NULL ? (size_t)(comma - nodes.data) : nodes.size;
        char text[ADDRESS_TEXT_MAX];
        struct address address;
        snprintf(text, sizeof text, "%.*s", (int)size, (const char *)nodes.data);
        e = address_parse(text, DEFAULT_CLIENT_PORT, &address, why);
        e = e != ERR_OK ? e : ask(j, &address, result, why);
        nodes = comma != NULL ? bytes_of(comma + 1, nodes.size - size - 1) : (struct bytes){0};
    }
    return e;
}

static enum err ask_until_answered(const struct joining *j, const struct log *log,
                                   struct buffer *result, struct why *why)
{
    struct clock_port clock = loop_clock();
    uint64_t said_us = 0;
    enum err e;
    while ((e = ask_all(j, result, why)) != ERR_OK && !is_final(e)) {
        uint64_t now_us = clock_now_us(&clock);
        if (said_us == 0) {
            notify_systemd("READY=1"); /* who starts this machine need not wait for the others */
        }
        if (said_us == 0 || now_us - said_us >= SAY_AGAIN_US) {
            said_us = now_us;
            log_warn(log, "cannot join the cluster yet; trying again",
                     log_text("reason", why->text));
        }
        usleep(ASK_AGAIN_US);
    }
    return e;
}

static enum err take_answer(struct directory *d, struct bytes answer, struct why *why)
{
    struct store_identity joined = {0};
    view_text(answer, "cluster", joined.cluster_name, sizeof joined.cluster_name);
    view_text(answer, "name", joined.node_name, sizeof joined.node_name);
    enum err e = node_decode_join_data(view_get(answer, "founding"), &joined);
    e = e == ERR_OK ? store_join(d->store, &joined, why)
                    : err_why(why, e, "what the cluster has answered cannot be understood");
    identity_close(&joined);
    return e;
}

static enum err trust_token_keys(struct joining *j, struct why *why)
{
    struct buffer hashes = {0};
    buffer_add_bytes(&hashes, token_keys(j->token));
    enum err e = hashes.size == 0 ? ERR_OK : tls_hashes_add(&j->trusted, buffer_text(&hashes), why);
    buffer_close(&hashes);
    return e;
}

/* key: this node's; NULL: it has none. */
static enum err join(const struct config *c, struct directory *d, const struct tls_key *key,
                     const struct log *log, struct buffer *text, struct why *why)
{
    struct buffer result = {0};
    const char *token = buffer_text(text), *name = strchr(token, '\n');
    struct joining j = {.config = c,
                        .node_id = store_identity(d->store)->node_id,
                        .key = key != NULL ? tls_key_hash(key) : NULL};
    if (name == NULL) {
        return err_why(why, ERR_CORRUPT, "%s/%s cannot be understood: moonkeeper join anew",
                       c->data_dir, join_file);
    }
    j.token = bytes_of(token, (size_t)(name - token));
    j.name = bytes_of(name + 1, strcspn(name + 1, "\n"));
    enum err e = trust_token_keys(&j, why);
    e = e != ERR_OK ? e : ask_until_answered(&j, log, &result, why);
    e = e != ERR_OK ? e : take_answer(d, buffer_bytes(&result), why);
    buffer_close(&result);
    tls_hashes_close(&j.trusted);
    return e;
}

enum err first_join(const struct config *c, const struct log *log, struct why *why)
{
    struct directory d;
    struct buffer text = {0};
    struct daemon_keys keys = {.key = NULL};
    const struct store_identity nobody = {.node_id = entropy_u64(system_entropy()) | 1};
    enum err e = open_keys(c, log, &keys, why);
    e = e != ERR_OK ? e : open_directory(c->data_dir, &nobody, &d, why);
    if (e != ERR_OK) {
        daemon_keys_close(&keys);
        return e;
    }
    const struct fs_port *fs = posix_fs_port(d.fs);
    e = small_file_read(fs, join_file, &text, why);
    e = e != ERR_OK ? e : join(c, &d, keys.key, log, &text, why);
    if (e == ERR_OK) { /* the secret is of no use any more */
        fs->v->remove(fs->ctx, join_file);
        log_info(log, "joined", log_text("cluster", store_identity(d.store)->cluster_name),
                 log_text("as", store_identity(d.store)->node_name));
    }
    if (text.size > 0) {
        explicit_bzero(text.data, text.size);
    }
    buffer_close(&text);
    close_directory(&d);
    daemon_keys_close(&keys);
    return e;
}

/* ---- refreshing an outdated member list ----------------------------------------------------- */

static enum err fetch_roster(struct joining *j, struct store_identity *identity, struct why *why)
{
    struct buffer result = {0};
    struct join_data data = {0};
    enum err e = trust_token_keys(j, why);
    e = e != ERR_OK ? e : ask_all(j, &result, why);
    if (e == ERR_OK &&
        join_data_decode(view_get(buffer_bytes(&result), "founding"), &data) != ERR_OK) {
        e = err_why(why, ERR_INVALID, "cannot refresh the member list: malformed response");
    } else if (e == ERR_OK && data.cluster_id != identity->cluster_id) {
        e = err_why(why, ERR_WRONG_CLUSTER,
                    "cannot refresh the member list: the token is for another cluster");
    } else if (e == ERR_OK) {
        buffer_clear(&identity->roster);
        buffer_add_bytes(&identity->roster, data.roster);
    }
    buffer_close(&result);
    tls_hashes_close(&j->trusted);
    return e;
}

/* The caller holds the lock on the data directory. */
static enum err refresh_identity(const struct config *c, const struct fs_port *fs,
                                 const char *token, struct why *why)
{
    struct store_identity identity;
    struct daemon_keys keys = {.key = NULL};
    enum err e = identity_read(fs, &identity, why);
    if (e == ERR_NOT_FOUND || (e == ERR_OK && identity.cluster_id == 0)) {
        e = err_why(why, ERR_NOT_FOUND,
                    "cannot refresh %s: it is not a member's data directory. Omit --refresh",
                    c->data_dir);
    }
    e = e != ERR_OK ? e : open_keys(c, NULL, &keys, why);
    struct joining j = {.config = c,
                        .token = bytes_of_string(token),
                        .node_id = identity.node_id,
                        .key = keys.key != NULL ? tls_key_hash(keys.key) : NULL,
                        .refresh = true};
    e = e != ERR_OK ? e : fetch_roster(&j, &identity, why);
    e = e != ERR_OK ? e : identity_write(fs, &identity, why);
    daemon_keys_close(&keys);
    identity_close(&identity);
    return e;
}

enum err first_refresh(const struct config *c, const char *token, struct why *why)
{
    struct posix_fs *directory;
    enum err e = posix_fs_open_existing(c->data_dir, &directory, why);
    if (e != ERR_OK) {
        return e;
    }
    const struct fs_port *fs = posix_fs_port(directory);
    struct fs_file *lock;
    e = fs->v->open(fs->ctx, "lock", FS_WRITE | FS_CREATE, &lock);
    if (e == ERR_OK) {
        e = fs->v->lock(lock);
        e = e == ERR_OK ? refresh_identity(c, fs, token, why)
                        : err_why(why, e, "cannot refresh %s: it is in use. Stop the node first",
                                  c->data_dir);
        fs->v->close(lock);
    } else {
        err_why(why, e, "cannot lock %s: %s", c->data_dir, err_message(e));
    }
    posix_fs_close(directory);
    return e;
}

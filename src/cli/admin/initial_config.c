#include "cli/admin/initial_config.h"

#include <ctype.h>
#include <errno.h>
#include <pwd.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "base/alloc.h"
#include "cli/admin/displaced_node.h"
#include "cli/admin/node_config.h"
#include "cli/admin/paths.h"
#include "cli/client/client.h"
#include "daemon/provision.h"
#include "net/address.h"
#include "wire/writer.h"

static void format_config(const struct initial_config *initial, struct buffer *out)
{
    const char *listen = initial->listen != NULL ? initial->listen : initial->address;
    const bool is_ipv6 = strchr(listen, ':') != NULL;
    const char *open = is_ipv6 ? "[" : "", *close = is_ipv6 ? "]" : "";
    buffer_add_format(
        out, "-- moonkeeper configuration. The node and cluster names are in the data directory.\n"
             "-- All settings: moonkeeper help config\n"
             "return {\n");
    static const char *const listeners[] = {"client", "peer", "http"};
    for (unsigned i = 0; i < sizeof listeners / sizeof listeners[0]; i++) {
        buffer_add_format(out, "  %s = \"%s%s%s:%u\",\n", listeners[i], open, listen, close,
                          initial->port + i);
    }
    if (initial->listen != NULL) {
        buffer_add_format(out, "  host = \"%s\",\n", initial->address);
    }
    buffer_add_format(out, "  data_dir = ");
    config_add_quoted(out, initial->data_dir);
    buffer_add_format(out, ",\n");
    if (initial->insecure) {
        buffer_add_format(out, "  insecure = true,\n");
    }
    buffer_add_format(
        out, "  -- Apps for this host only. To run one on all nodes: moonkeeper apps deploy\n"
             "  apps = {\n"
             "    -- { script = \"/etc/moonkeeper/hello.lua\" },\n"
             "  },\n"
             "}\n");
}

/* Returns false, with the cause in errno, on failure. */
static bool write_and_sync(const char *path, struct bytes text)
{
    FILE *file = fopen(path, "we");
    if (file == NULL) {
        return false;
    }
    const bool is_synced = fwrite(text.data, 1, text.size, file) == text.size &&
                           fflush(file) == 0 && fsync(fileno(file)) == 0;
    return fclose(file) == 0 && is_synced;
}

/* Writes the file atomically. Accepts an identical existing file, left by an interrupted
 * attempt. */
static enum err write_file(const char *path, struct bytes text, struct errmsg *errmsg)
{
    struct buffer existing = {0};
    FILE *file = fopen(path, "re");
    if (file != NULL) {
        /* The extra byte detects a file that only starts with the text. */
        existing.size = fread(buffer_reserve(&existing, text.size + 1), 1, text.size + 1, file);
        fclose(file);
        bool same = bytes_equal(buffer_bytes(&existing), text);
        buffer_close(&existing);
        if (same) {
            return ERR_OK;
        }
        return err_format(errmsg, ERR_EXISTS,
                          "configuration file %s already exists; repeat the flags that "
                          "created it, remove it, or choose another file with -c",
                          path);
    }
    struct buffer new_path = {0};
    buffer_add_format(&new_path, "%s.new", path);
    const bool written =
        write_and_sync(buffer_text(&new_path), text) && rename(buffer_text(&new_path), path) == 0;
    buffer_close(&new_path);
    if (!written) {
        return err_format(errmsg, err_from_errno(errno), "cannot write %s: %s", path,
                          strerror(errno));
    }
    return ERR_OK;
}

static bool strings_equal(const char *a, const char *b)
{
    return a != NULL && b != NULL && strcmp(a, b) == 0;
}

/* Replaces *c with the configuration in an existing file, which may have been edited, if their
 * addresses, data directory and security mode match. Returns true if it did. */
static bool reuse_existing_config(const char *path, struct config *c)
{
    struct config existing = {0};
    bool same = config_load(path, &existing, NULL) == ERR_OK &&
                strings_equal(existing.peer, c->peer) &&
                strings_equal(existing.client, c->client) &&
                (c->host == NULL || strings_equal(existing.host, c->host)) &&
                strings_equal(existing.data_dir, c->data_dir) && existing.insecure == c->insecure;
    if (same) {
        config_close(c);
        *c = existing;
    } else {
        config_close(&existing);
    }
    return same;
}

static enum err make_parent_dir(const char *path, struct errmsg *errmsg)
{
    char *dir = alloc_string(path);
    char *slash = strrchr(dir, '/');
    enum err e = ERR_OK;
    if (slash != NULL && slash != dir) {
        *slash = 0;
        struct stat info;
        e = stat(dir, &info) == 0 ? ERR_OK : paths_make_directory(dir, NULL, errmsg);
    }
    free(dir);
    return e;
}

/* Reports a failure to write a file or directory. The message names the account, because the owner
 * of a directory that is mounted in a container does not know which account the image uses. */
static enum err report_unwritable(enum err e, const char *reason, struct errmsg *errmsg)
{
    if (e != ERR_IO) {
        return err_format(errmsg, e, "%s", reason);
    }
    const struct passwd *user = getpwuid(geteuid());
    return err_format(errmsg, e, "%s. The account %s%s(UID %u, GID %u) needs write access", reason,
                      user != NULL ? user->pw_name : "", user != NULL ? " " : "",
                      (unsigned)geteuid(), (unsigned)getegid());
}

static enum err save_config(const struct initial_config *initial, struct bytes text,
                            struct errmsg *errmsg)
{
    struct errmsg reason = {""};
    enum err e = make_parent_dir(initial->path, &reason);
    if (e == ERR_OK) {
        e = write_file(initial->path, text, &reason);
    }
    if (e == ERR_OK) {
        return ERR_OK;
    }
    const bool is_default_path = strcmp(initial->path, PATHS_CONFIG) == 0;
    if (e != ERR_EXISTS && is_default_path && access(initial->data_dir, W_OK) == 0) {
        return err_format(errmsg, e,
                          "%s. To keep the configuration with the data, as in a container, "
                          "add -c %s/node.lua",
                          reason.text, initial->data_dir);
    }
    return report_unwritable(e, reason.text, errmsg);
}

static enum err prepare_data_dir(const struct config *c, struct errmsg *errmsg)
{
    struct errmsg reason = {""};
    enum err e = node_config_prepare_data_dir(c, &reason);
    if (e == ERR_OK && access(c->data_dir, W_OK | X_OK) != 0) {
        e = err_format(&reason, ERR_IO, "cannot write to %s: %s", c->data_dir, strerror(errno));
    }
    return e == ERR_OK ? ERR_OK : report_unwritable(e, reason.text, errmsg);
}

static struct address address_of(const char *host)
{
    struct address address = {.port = INITIAL_PORT};
    snprintf(address.host, sizeof address.host, "%s", host);
    return address;
}

/* Returns true for a name other than "localhost" that has only loopback addresses. Debian maps the
 * host's own name to 127.0.1.1, where no other host could reach the node. */
static bool is_loopback_alias(const char *host)
{
    struct address address;
    struct address_list found;
    if (address_parse(host, INITIAL_PORT, &address, NULL) != ERR_OK ||
        address_is_loopback(&address) || address_resolve(&address, &found, NULL) != ERR_OK) {
        return false;
    }
    for (uint32_t i = 0; i < found.count; i++) {
        if (!socket_address_is_loopback(&found.at[i])) {
            return false;
        }
    }
    return true;
}

static enum err check_host(const char *flag, const char *host, struct errmsg *errmsg)
{
    if (!address_is_host(host)) {
        return err_format(errmsg, ERR_INVALID,
                          "invalid --%s \"%s\": must be a host name or an IP address, without a "
                          "port or leading zeros",
                          flag, host);
    }
    if (is_loopback_alias(host)) {
        return err_format(
            errmsg, ERR_INVALID,
            "invalid --%s \"%s\": the name resolves only to loopback addresses, which "
            "other hosts cannot reach. Use this host's IP address or correct "
            "/etc/hosts. For a standalone node, use localhost",
            flag, host);
    }
    return ERR_OK;
}

static enum err check_addresses(const struct initial_config *initial, struct errmsg *errmsg)
{
    if (check_host("address", initial->address, errmsg) != ERR_OK ||
        (initial->listen != NULL && check_host("listen", initial->listen, errmsg) != ERR_OK)) {
        return ERR_INVALID;
    }
    char text[ADDRESS_TEXT_MAX];
    const struct address advertised = address_of(initial->address);
    const struct address listen =
        address_of(initial->listen != NULL ? initial->listen : initial->address);
    if (config_is_wildcard_address(address_text(&advertised, text))) {
        return err_format(errmsg, ERR_INVALID,
                          "invalid --address \"%s\": other hosts cannot connect to it. Use this "
                          "host's address, and pass the wildcard address to --listen",
                          initial->address);
    }
    if (address_is_loopback(&listen) && !address_is_loopback(&advertised) && !initial->insecure) {
        return err_format(errmsg, ERR_INVALID,
                          "invalid --listen \"%s\": a loopback listener uses neither TLS nor "
                          "authentication, so it must not be published at %s. Listen on another "
                          "address, or pass --insecure",
                          listen.host, initial->address);
    }
    return ERR_OK;
}

/* Returns ERR_EXISTS if the data directory belongs to a cluster but the configuration file is
 * missing. Without that file, nothing shows whether a repeated command has the same addresses. */
static enum err check_has_config(const char *path, const char *data_dir, struct errmsg *errmsg)
{
    struct provision_names names;
    if (access(path, F_OK) == 0 || provision_read_names(data_dir, &names, NULL) != ERR_OK ||
        names.cluster[0] == 0) {
        return ERR_OK;
    }
    return err_format(errmsg, ERR_EXISTS,
                      "%s already contains a node's data, but %s does not exist; restore that "
                      "file, or specify -c or --data-dir",
                      data_dir, path);
}

/* Returns ERR_LOCKED if the previous node of the data directory still runs. Starting its service
 * would then have no effect, and the new node would never run. */
static enum err check_previous_node(const char *data_dir, struct errmsg *errmsg)
{
    const pid_t pid = displaced_node_find(data_dir);
    if (pid == 0) {
        return ERR_OK;
    }
    return err_format(errmsg, ERR_LOCKED,
                      "the node whose files were in %s is still running as process %d; stop it, "
                      "for example with systemctl stop moonkeeper, and repeat this command",
                      data_dir, (int)pid);
}

enum err initial_config_write(struct initial_config *initial, struct config *out,
                              struct errmsg *errmsg)
{
    if (check_addresses(initial, errmsg) != ERR_OK) {
        return ERR_INVALID;
    }
    if (initial->path == NULL) {
        initial->path = PATHS_CONFIG;
    }
    if (initial->data_dir == NULL) {
        initial->data_dir = PATHS_DATA;
    }
    struct buffer text = {0};
    format_config(initial, &text);
    enum err e = config_load_text(initial->path, buffer_bytes(&text), out, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = check_previous_node(out->data_dir, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = check_has_config(initial->path, out->data_dir, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = save_config(initial, buffer_bytes(&text), errmsg);
done:
    if (e == ERR_EXISTS && reuse_existing_config(initial->path, out)) {
        e = ERR_OK;
    }
    buffer_close(&text);
    if (e != ERR_OK) {
        return e;
    }
    return prepare_data_dir(out, errmsg);
}

void initial_config_print_json(const struct cli *cli, const struct initial_config *initial,
                               const char *token, bool changed)
{
    struct buffer out = {0};
    struct open_map map = map_begin(&out);
    write_text_field(&out, "config", initial->path);
    write_text_field(&out, "data_dir", initial->data_dir);
    if (token != NULL) {
        write_text_field(&out, "token", token);
    }
    write_bool_field(&out, "changed", changed);
    client_print_json_take(cli, map);
}

void initial_config_print_start_hint(const struct initial_config *initial)
{
    if (strcmp(initial->path, PATHS_CONFIG) != 0) {
        printf("Start it:    moonkeeper start -c %s\n", initial->path);
    } else if (access("/run/systemd/system", F_OK) == 0) {
        printf("Start it:    systemctl enable --now moonkeeper\n");
    } else {
        printf("Start it:    moonkeeper start\n");
    }
}

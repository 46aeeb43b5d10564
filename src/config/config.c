#include "config/config.h"

#include <ctype.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "base/min.h"
#include "base/user_text.h"
#include "config/schema.h"
#include "net/address.h"
#include "script/core/bundled.h"
#include "script/script.h"

static const char default_client[] = "127.0.0.1:7117";

void config_close(struct config *c)
{
    settings_close(config_schema, c);
    free(c->address);
    free(c->path);
    *c = (struct config){0};
}

uint32_t config_changes(const struct config *a, const struct config *b,
                        const char *names[CONFIG_CHANGES_MAX])
{
    uint32_t count = 0;
    for (const struct setting *s = config_schema; s->key != NULL; s++) {
        if (strcmp(s->key, "apps") != 0 && !setting_equal(s, a, b)) {
            ASSERT(count < CONFIG_CHANGES_MAX);
            names[count++] = s->key;
        }
    }
    return count;
}

void config_add_quoted(struct buffer *out, const char *text)
{
    buffer_add_u8(out, '"');
    for (; *text != 0; text++) {
        if (*text == '"' || *text == '\\' || *text == '\n') {
            buffer_add_u8(out, '\\');
        }
        buffer_add_u8(out, (uint8_t)*text);
    }
    buffer_add_u8(out, '"');
}

/* ---- validation ------------------------------------------------------------------------------ */

static enum err check_name(const struct config *c, const char *setting, const char *name,
                           struct errmsg *errmsg)
{
    struct errmsg rule;
    if (membership_check_name(name, &rule) != ERR_OK) {
        return err_format(errmsg, ERR_INVALID, "%s: %s is \"%s\"; %s", c->path, setting, name,
                          rule.text);
    }
    return ERR_OK;
}

static enum err check_member_pair(const struct config *c, uint32_t i, uint32_t j,
                                  struct errmsg *errmsg)
{
    const struct config_member *a = &c->members[i], *b = &c->members[j];
    if (strcmp(a->id, b->id) == 0) {
        return err_format(errmsg, ERR_INVALID,
                          "%s: members[%u] and members[%u] have the same id \"%s\"", c->path, i + 1,
                          j + 1, a->id);
    }
    if (strcmp(a->peer, b->peer) == 0) {
        return err_format(errmsg, ERR_INVALID,
                          "%s: members[%u] and members[%u] have the same peer address %s; each "
                          "node must have a unique address",
                          c->path, i + 1, j + 1, a->peer);
    }
    if (a->client != NULL && b->client != NULL && strcmp(a->client, b->client) == 0) {
        return err_format(errmsg, ERR_INVALID,
                          "%s: members[%u] and members[%u] have the same client address %s; each "
                          "node must have a unique address",
                          c->path, i + 1, j + 1, a->client);
    }
    return ERR_OK;
}

static enum err check_members(const struct config *c, struct errmsg *errmsg)
{
    for (uint32_t i = 0; i < c->members_count; i++) {
        const struct config_member *m = &c->members[i];
        char setting[32];
        snprintf(setting, sizeof setting, "members[%u].id", i + 1);
        enum err e = check_name(c, setting, m->id, errmsg);
        if (e != ERR_OK) {
            return e;
        }
        if (strlen(m->peer) > MEMBER_ADDRESS_MAX) {
            return err_format(errmsg, ERR_INVALID, "%s: members[%u].peer is longer than %d bytes",
                              c->path, i + 1, MEMBER_ADDRESS_MAX);
        }
        for (uint32_t j = 0; j < i; j++) {
            e = check_member_pair(c, j, i, errmsg);
            if (e != ERR_OK) {
                return e;
            }
        }
    }
    return ERR_OK;
}

static const struct config_member *find_self(const struct config *c)
{
    for (uint32_t i = 0; i < c->members_count; i++) {
        if (strcmp(c->members[i].id, c->id) == 0) {
            return &c->members[i];
        }
    }
    return NULL;
}

/* Validates the host and strips the brackets from an IPv6 address. */
static enum err normalize_host(struct config *c, struct errmsg *errmsg)
{
    /* The host must fit in a member's address together with brackets and a port. */
    enum { HOST_MAX = MEMBER_ADDRESS_MAX - (int)(sizeof "[]:65535" - 1) };
    if (c->host == NULL) {
        return ERR_OK;
    }
    size_t size = strlen(c->host);
    if (size > 2 && c->host[0] == '[' && c->host[size - 1] == ']') {
        memmove(c->host, c->host + 1, size - 2);
        c->host[size - 2] = 0;
    }
    if (strlen(c->host) > HOST_MAX) {
        return err_format(errmsg, ERR_INVALID, "%s: host is longer than %d bytes", c->path,
                          HOST_MAX);
    }
    if (!address_is_host(c->host)) {
        return err_format(errmsg, ERR_INVALID,
                          "%s: host is \"%s\"; it must be a name or an address without a port",
                          c->path, c->host);
    }
    return ERR_OK;
}

bool config_is_wildcard_address(const char *address)
{
    return strncmp(address, "0.0.0.0:", 8) == 0 || strncmp(address, "[::]:", 5) == 0;
}

/* Returns true unless the host in HOST:PORT is an IPv4 or IPv6 address. */
static bool has_dns_name(const char *address)
{
    return address[0] != '[' && address[strspn(address, "0123456789.:")] != 0;
}

/* Defaults the peer listen address to this node's entry in members. Errors: INVALID. */
static enum err set_default_peer(struct config *c, struct errmsg *errmsg)
{
    if (c->peer != NULL) {
        return ERR_OK;
    }
    const struct config_member *self = find_self(c);
    if (c->members_count == 0) {
        return err_format(
            errmsg, ERR_INVALID,
            "%s: peer is missing; set it to the peer listen address, such as \"HOST:7118\"",
            c->path);
    }
    if (self == NULL) {
        struct buffer known = {0};
        for (uint32_t i = 0; i < c->members_count; i++) {
            buffer_add_format(&known, "%s%s", i > 0 ? ", " : "", c->members[i].id);
        }
        err_format(errmsg, ERR_INVALID,
                   "%s: id \"%s\" is not listed in members (%s); if this is intended, set peer = "
                   "\"HOST:7118\"",
                   c->path, c->id, buffer_text(&known));
        buffer_close(&known);
        return ERR_INVALID;
    }
    c->peer = alloc_string(self->peer);
    return ERR_OK;
}

/* Appends the address at which other nodes reach this one. port includes its colon. */
static void add_advertised_peer(const struct config *c, const char *port, struct buffer *out)
{
    if (c->advertise.peer != NULL) {
        buffer_add_format(out, "%s", c->advertise.peer);
        return;
    }
    if (c->host != NULL) {
        const bool is_ipv6 = strchr(c->host, ':') != NULL;
        buffer_add_format(out, is_ipv6 ? "[%s]%s" : "%s%s", c->host, port);
        return;
    }
    /* The entry in members is better than the listen address if the latter is a wildcard, which
     * cannot be dialed, or if the entry is a name, which stays valid when the address changes. */
    const struct config_member *self = find_self(c);
    const bool prefers_entry =
        self != NULL && (config_is_wildcard_address(c->peer) || has_dns_name(self->peer));
    buffer_add_format(out, "%s", prefers_entry ? self->peer : c->peer);
}

/* Derives the peer listen address and the advertised address. */
static enum err derive_peer_address(struct config *c, struct errmsg *errmsg)
{
    enum err e = set_default_peer(c, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    const char *port = strrchr(c->peer, ':');
    if (port == NULL || strlen(c->peer) > MEMBER_ADDRESS_MAX) {
        return err_format(errmsg, ERR_INVALID, "%s: peer is \"%s\"; it must be HOST:PORT", c->path,
                          c->peer);
    }
    if (c->advertise.peer != NULL && strlen(c->advertise.peer) > MEMBER_ADDRESS_MAX) {
        return err_format(errmsg, ERR_INVALID, "%s: advertise.peer is longer than %d bytes",
                          c->path, MEMBER_ADDRESS_MAX);
    }
    struct buffer address = {0};
    add_advertised_peer(c, port, &address);
    free(c->address);
    c->address = alloc_string(buffer_text(&address));
    buffer_close(&address);
    return ERR_OK;
}

static enum err check_identity(const struct config *c, struct errmsg *errmsg)
{
    if (c->cluster != NULL && c->id != NULL) {
        return ERR_OK;
    }
    return err_format(errmsg, ERR_INVALID,
                      "%s: %s is missing and the data directory is not initialized; run moonkeeper "
                      "init to create a cluster or moonkeeper join to join one. If this node has "
                      "lost its data, first run moonkeeper members replace on another member",
                      c->path, c->cluster == NULL ? "cluster" : "id");
}

enum err config_check_times(const struct config *c, struct errmsg *errmsg)
{
    if (c->election_min_ms >= c->election_max_ms) {
        return err_format(errmsg, ERR_INVALID,
                          "%s: election_ms is {%" PRIu64 ", %" PRIu64
                          "}; the first (minimum) must be below the second (maximum)",
                          c->path, c->election_min_ms, c->election_max_ms);
    }
    if (c->heartbeat_ms >= c->election_min_ms) {
        return err_format(errmsg, ERR_INVALID,
                          "%s: heartbeat_ms is %" PRIu64
                          ", which must be below the minimum of election_ms (%" PRIu64
                          "); one third is recommended",
                          c->path, c->heartbeat_ms, c->election_min_ms);
    }
    return ERR_OK;
}

/* Checks that a bundled script exists. Script files are checked at load time. */
static enum err check_script(const struct config *c, uint32_t i, struct errmsg *errmsg)
{
    struct bytes text;
    struct errmsg reason = {""};
    if (is_bundled_path(c->apps[i].script) &&
        bundled_find(c->apps[i].script, &text, &reason) != ERR_OK) {
        return err_format(errmsg, ERR_INVALID, "%s: apps[%u].script: %s", c->path, i + 1,
                          reason.text);
    }
    return ERR_OK;
}

bool config_lua_path_is_invalid(const char *lua_path, struct bytes *template)
{
    while (lua_path != NULL) {
        size_t size = strcspn(lua_path, ";");
        if (memchr(lua_path, '?', size) == NULL) {
            *template = bytes_of(lua_path, size);
            return true;
        }
        lua_path = lua_path[size] == ';' ? lua_path + size + 1 : NULL;
    }
    return false;
}

static enum err check_lua_path(const struct config *c, uint32_t i, struct errmsg *errmsg)
{
    enum { SHOWN_BYTES_MAX = 200 };
    struct bytes template;
    if (!config_lua_path_is_invalid(c->apps[i].lua_path, &template)) {
        return ERR_OK;
    }
    return err_format(errmsg, ERR_INVALID,
                      "%s: apps[%u].lua_path: missing \"?\" in \"%.*s\"; expected a list like "
                      "\"/usr/share/lua/5.4/?.lua;/usr/share/lua/5.4/?/init.lua\"",
                      c->path, i + 1, (int)min_u64(template.size, SHOWN_BYTES_MAX),
                      (const char *)template.data);
}

static void set_default_app_name(struct config_app *app)
{
    char name[SCRIPT_NAME_MAX];
    if (app->name == NULL) {
        script_default_name(app->script, name);
        app->name = alloc_string(name);
    }
}

/* Gives each unnamed app its default name, and validates the apps. */
static enum err complete_apps(struct config *c, struct errmsg *errmsg)
{
    for (uint32_t i = 0; i < c->apps_count; i++) {
        char setting[32];
        snprintf(setting, sizeof setting, "apps[%u].name", i + 1);
        enum err e = check_script(c, i, errmsg);
        if (e != ERR_OK) {
            return e;
        }
        e = check_lua_path(c, i, errmsg);
        if (e != ERR_OK) {
            return e;
        }
        set_default_app_name(&c->apps[i]);
        e = check_name(c, setting, c->apps[i].name, errmsg);
        if (e != ERR_OK) {
            return e;
        }
        for (uint32_t j = 0; j < i; j++) {
            if (strcmp(c->apps[i].name, c->apps[j].name) == 0) {
                return err_format(errmsg, ERR_INVALID,
                                  "%s: apps[%u] and apps[%u] are both named \"%s\"", c->path, j + 1,
                                  i + 1, c->apps[i].name);
            }
        }
    }
    return ERR_OK;
}

static enum err check_log(const struct config *c, struct errmsg *errmsg)
{
    enum log_level level;
    enum log_format format;
    if (!log_level_parse(c->log_level, &level)) {
        return err_format(errmsg, ERR_INVALID,
                          "%s: log level \"%s\" must be one of debug, info, warn, error, off",
                          c->path, c->log_level);
    }
    if (c->log_format != NULL && !log_format_parse(c->log_format, &format)) {
        return err_format(errmsg, ERR_INVALID,
                          "%s: log format \"%s\" must be one of console, logfmt, json", c->path,
                          c->log_format);
    }
    return ERR_OK;
}

static enum err check_secret(const struct config *c, struct errmsg *errmsg)
{
    if (c->secret != NULL &&
        user_text_trim(bytes_of_string(c->secret)).size < CONFIG_SECRET_BYTES_MIN) {
        return err_format(errmsg, ERR_INVALID,
                          "%s: secret is too short; generate one with openssl rand -hex 32",
                          c->path);
    }
    return ERR_OK;
}

static enum err check_tls(const struct config *c, struct errmsg *errmsg)
{
    if ((c->tls_certificate == NULL) != (c->tls_key == NULL)) {
        return err_format(
            errmsg, ERR_INVALID, "%s: tls.%s is set but tls.%s is not; both are required", c->path,
            c->tls_key == NULL ? "certificate" : "key", c->tls_key == NULL ? "key" : "certificate");
    }
    return ERR_OK;
}

static void set_default_client(struct config *c)
{
    if (c->client == NULL) {
        const struct config_member *self = find_self(c);
        bool is_listed = self != NULL && self->client != NULL;
        c->client = alloc_string(is_listed ? self->client : default_client);
    }
}

/* Validates the names of the cluster and its members, and derives this node's peer addresses. */
static enum err complete_membership(struct config *c, struct errmsg *errmsg)
{
    enum err e = check_identity(c, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = check_name(c, "cluster", c->cluster, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = check_name(c, "id", c->id, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = check_members(c, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = normalize_host(c, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    return derive_peer_address(c, errmsg);
}

const char *config_find_data_dir_mistake(const char *path)
{
    for (const char *c = path; *c != 0; c++) {
        if (iscntrl((unsigned char)*c)) {
            return "contains a control character, such as the carriage return of a CRLF line end";
        }
    }
    if (*path == '~') {
        return "begins with ~, which only a shell expands; write the full path";
    }
    if (user_text_trim(bytes_of_string(path)).size != strlen(path)) {
        return "begins or ends with a space";
    }
    return NULL;
}

enum err config_check(struct config *c, struct errmsg *errmsg)
{
    enum err e = complete_membership(c, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = config_check_times(c, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = complete_apps(c, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = check_log(c, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = check_secret(c, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = check_tls(c, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    if (c->data_dir == NULL) {
        return err_format(errmsg, ERR_INVALID,
                          "%s: data_dir is missing; set it in the file or pass --data-dir",
                          c->path);
    }
    const char *mistake = config_find_data_dir_mistake(c->data_dir);
    if (mistake != NULL) {
        return err_format(errmsg, ERR_INVALID, "%s: data_dir %s", c->path, mistake);
    }
    set_default_client(c);
    return ERR_OK;
}

void config_membership(const struct config *c, struct membership *out)
{
    ASSERT(c->members_count <= RAFT_MEMBERS_MAX);
    *out = (struct membership){0};
    for (uint32_t i = 0; i < c->members_count; i++) {
        struct membership_member *m = &out->at[out->count++];
        ASSERT(strlen(c->members[i].id) <= MEMBER_NAME_MAX);
        ASSERT(strlen(c->members[i].peer) <= MEMBER_ADDRESS_MAX);
        m->voter = true;
        snprintf(m->name, sizeof m->name, "%s", c->members[i].id);
        /* All initial members must arrive at the same list, so only a node that is alone in it can
         * substitute its advertised address. */
        bool is_sole_member = c->members_count == 1 && find_self(c) != NULL;
        snprintf(m->address, sizeof m->address, "%s",
                 is_sole_member ? c->address : c->members[i].peer);
    }
}

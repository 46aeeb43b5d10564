#include "daemon/addresses.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* Parses the value of a setting, and names the file and the setting in an error. */
static enum err parse(const struct config *c, const char *setting, const char *text,
                      uint16_t default_port, struct address *out, struct errmsg *errmsg)
{
    struct errmsg reason = {""};
    if (address_parse(text, default_port, out, &reason) != ERR_OK) {
        return err_format(errmsg, ERR_INVALID, "%s: %s: %s", c->path, setting, reason.text);
    }
    return ERR_OK;
}

static enum err check_members(const struct config *c, struct errmsg *errmsg)
{
    for (uint32_t i = 0; i < c->members_count; i++) {
        const struct config_member *m = &c->members[i];
        struct address peer, client;
        char setting[40];
        snprintf(setting, sizeof setting, "members[%u].peer", i + 1);
        enum err e = parse(c, setting, m->peer, DEFAULT_PEER_PORT, &peer, errmsg);
        if (e == ERR_OK && peer.port == 0) {
            e = err_format(errmsg, ERR_INVALID, "%s: %s needs a port for peers to connect to",
                           c->path, setting);
        }
        if (e == ERR_OK && m->client != NULL) {
            snprintf(setting, sizeof setting, "members[%u].client", i + 1);
            e = parse(c, setting, m->client, DEFAULT_CLIENT_PORT, &client, errmsg);
        }
        if (e != ERR_OK) {
            return e;
        }
    }
    return ERR_OK;
}

/* Rejects two listeners with the same address. Port 0 cannot conflict, because the system chooses a
 * free one. */
static enum err check_distinct(const struct config *c, const char *setting, const struct address *a,
                               const char *other, const struct address *b, struct errmsg *errmsg)
{
    if (a->port == 0 || a->port != b->port || strcmp(a->host, b->host) != 0) {
        return ERR_OK;
    }
    char text[ADDRESS_TEXT_MAX];
    return err_format(errmsg, ERR_INVALID,
                      "%s: %s and %s are both %s; each listener needs its own port", c->path,
                      setting, other, address_text(a, text));
}

static bool has_tls(const struct config *c, const struct address *a)
{
    return address_is_loopback(a) ? c->tls_loopback : !c->insecure;
}

static enum err parse_advertised(const struct config *c, const char *setting, const char *text,
                                 struct address *out, struct errmsg *errmsg)
{
    enum err e = parse(c, setting, text, 0, out, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    if (out->port == 0 || config_is_wildcard_address(text) || strlen(text) > MEMBER_ADDRESS_MAX) {
        return err_format(errmsg, ERR_INVALID,
                          "%s: %s is \"%s\"; it must be a HOST:PORT of at most %d bytes to which "
                          "other hosts can connect",
                          c->path, setting, text, MEMBER_ADDRESS_MAX);
    }
    return ERR_OK;
}

/* Returns the advertised form of a listen address that has no entry in `advertise`. Its host is the
 * setting `host`. Without that, a wildcard borrows the host of the advertised peer address. */
static struct address default_advertised_address(const struct config *c,
                                                 const struct address *listen)
{
    char text[ADDRESS_TEXT_MAX];
    struct address advertised = *listen, peer;
    if (c->host != NULL) {
        snprintf(advertised.host, sizeof advertised.host, "%s", c->host);
    } else if (config_is_wildcard_address(address_text(listen, text)) &&
               address_parse(c->address, DEFAULT_PEER_PORT, &peer, NULL) == ERR_OK) {
        memcpy(advertised.host, peer.host, sizeof advertised.host);
    }
    return advertised;
}

static enum err set_advertised(const struct config *c, struct addresses *a, struct errmsg *errmsg)
{
    const struct config_advertise *given = &c->advertise;
    struct address peer; /* only validated, because config_check() has put it in c->address */
    enum err e = ERR_OK;
    a->advertised_client = default_advertised_address(c, &a->client);
    a->advertised_http = default_advertised_address(c, &a->http);
    if (given->peer != NULL) {
        e = parse_advertised(c, "advertise.peer", given->peer, &peer, errmsg);
    }
    if (e == ERR_OK && given->client != NULL) {
        e = parse_advertised(c, "advertise.client", given->client, &a->advertised_client, errmsg);
    }
    if (e == ERR_OK && given->http != NULL) {
        e = parse_advertised(c, "advertise.http", given->http, &a->advertised_http, errmsg);
    }
    return e;
}

static enum err parse_listeners(const struct config *c, struct addresses *out,
                                struct errmsg *errmsg)
{
    enum err e = parse(c, "peer", c->peer, DEFAULT_PEER_PORT, &out->peer, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = parse(c, "client", c->client, DEFAULT_CLIENT_PORT, &out->client, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = check_distinct(c, "peer", &out->peer, "client", &out->client, errmsg);
    if (e != ERR_OK || !out->has_http) {
        return e;
    }
    e = parse(c, "http", c->http, DEFAULT_HTTP_PORT, &out->http, errmsg);
    out->http_has_tls = has_tls(c, &out->http);
    if (e != ERR_OK) {
        return e;
    }
    e = check_distinct(c, "peer", &out->peer, "http", &out->http, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    return check_distinct(c, "client", &out->client, "http", &out->http, errmsg);
}

enum err addresses_from_config(const struct config *c, struct addresses *out, struct errmsg *errmsg)
{
    *out = (struct addresses){.has_http = c->http != NULL};
    enum err e = check_members(c, errmsg);
    if (e == ERR_OK) {
        e = parse_listeners(c, out, errmsg);
    }
    out->client_has_tls = has_tls(c, &out->client);
    out->peer_has_tls = has_tls(c, &out->peer);
    if (e != ERR_OK) {
        return e;
    }
    return set_advertised(c, out, errmsg);
}

enum err addresses_check_peer(const char *peer_address, struct errmsg *errmsg)
{
    struct address peer;
    enum err e = address_parse(peer_address, 0, &peer, errmsg);
    if (e == ERR_OK && peer.port == 0) {
        e = err_format(errmsg, ERR_INVALID, "invalid peer address \"%s\": port must not be 0",
                       peer_address);
    }
    return e;
}

bool addresses_require_tokens(const struct config *c, const struct addresses *a)
{
    bool is_exposed =
        !address_is_loopback(&a->client) || (a->has_http && !address_is_loopback(&a->http));
    return c->tokens || (is_exposed && !c->insecure);
}

enum err daemon_local_address(const char *data_dir, struct address *out, struct errmsg *errmsg)
{
    char directory[PATH_MAX], path[PATH_MAX + sizeof "/" LOCAL_SOCKET_NAME];
    if (realpath(data_dir, directory) == NULL) {
        return err_format(errmsg, ERR_IO, "cannot find the data directory %s", data_dir);
    }
    snprintf(path, sizeof path, "%s/" LOCAL_SOCKET_NAME, directory);
    return address_from_path(path, out, errmsg);
}

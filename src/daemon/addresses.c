#include "daemon/addresses.h"

#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static enum err parse(const struct config *c, const char *what, const char *text, uint16_t port,
                      struct address *out, struct why *why)
{
    struct why reason = {""};
    if (address_parse(text, port, out, &reason) != ERR_OK) {
        return err_why(why, ERR_INVALID, "%s: %s: %s", c->path, what, reason.text);
    }
    return ERR_OK;
}

static enum err parse_members(const struct config *c, struct why *why)
{
    for (uint32_t i = 0; i < c->members_count; i++) {
        const struct config_member *m = &c->members[i];
        struct address peer, client;
        char what[40];
        snprintf(what, sizeof what, "members[%u].peer", i + 1);
        enum err e = parse(c, what, m->peer, DEFAULT_PEER_PORT, &peer, why);
        if (e == ERR_OK && peer.port == 0) {
            e = err_why(why, ERR_INVALID, "%s: %s needs a port, for others to dial", c->path, what);
        }
        if (e == ERR_OK && m->client != NULL) {
            snprintf(what, sizeof what, "members[%u].client", i + 1);
            e = parse(c, what, m->client, DEFAULT_CLIENT_PORT, &client, why);
        }
        if (e != ERR_OK) {
            return e;
        }
    }
    return ERR_OK;
}

static enum err check_distinct(const struct config *c, const char *what, const struct address *a,
                               const char *other, const struct address *b, struct why *why)
{
    if (a->port == 0 || a->port != b->port || strcmp(a->host, b->host) != 0) {
        return ERR_OK;
    }
    char text[ADDRESS_TEXT_MAX];
    return err_why(why, ERR_INVALID, "%s: %s and %s are both %s; each listener needs its own port",
                   c->path, what, other, address_text(a, text));
}

static bool has_tls(const struct config *c, const struct address *a)
{
    return address_is_loopback(a) ? c->tls_loopback : !c->insecure;
}

/* Whoever reaches a new node could found a cluster with it. */
static enum err check_founders(const struct config *c, const struct addresses *a, struct why *why)
{
    if (!a->peer_has_tls || c->members_count <= 1 || c->secret != NULL) {
        return ERR_OK;
    }
    return err_why(why, ERR_INVALID,
                   "%s: the first members find each other where others may be: give all of them "
                   "the same secret, as openssl rand -hex 32 makes one; or leave members out, and "
                   "use moonkeeper init and join",
                   c->path);
}

enum err addresses_of(const struct config *c, struct addresses *out, struct why *why)
{
    *out = (struct addresses){.has_http = c->http != NULL};
    enum err e = parse_members(c, why);
    e = e != ERR_OK ? e : parse(c, "peer", c->peer, DEFAULT_PEER_PORT, &out->peer, why);
    e = e != ERR_OK ? e : parse(c, "client", c->client, DEFAULT_CLIENT_PORT, &out->client, why);
    e = e != ERR_OK ? e : check_distinct(c, "peer", &out->peer, "client", &out->client, why);
    if (e == ERR_OK && out->has_http) {
        e = parse(c, "http", c->http, DEFAULT_HTTP_PORT, &out->http, why);
        e = e != ERR_OK ? e : check_distinct(c, "peer", &out->peer, "http", &out->http, why);
        e = e != ERR_OK ? e : check_distinct(c, "client", &out->client, "http", &out->http, why);
        out->http_has_tls = has_tls(c, &out->http);
    }
    out->client_has_tls = has_tls(c, &out->client);
    out->peer_has_tls = has_tls(c, &out->peer);
    return e != ERR_OK ? e : check_founders(c, out, why);
}

enum err addresses_check_peer(const char *peer_address, struct why *why)
{
    struct address peer;
    enum err e = address_parse(peer_address, 0, &peer, why);
    if (e == ERR_OK && peer.port == 0) {
        e = err_why(why, ERR_INVALID, "\"%s\" cannot be connected to: its port is 0", peer_address);
    }
    return e;
}

bool addresses_ask_tokens(const struct config *c, const struct addresses *a)
{
    bool is_reached =
        !address_is_loopback(&a->client) || (a->has_http && !address_is_loopback(&a->http));
    return c->tokens || (is_reached && !c->insecure);
}

const char *address_for_others(const struct config *c, const struct address *a,
                               char out[ADDRESS_TEXT_MAX])
{
    struct address told = *a, peer;
    if (c->host != NULL) {
        snprintf(told.host, sizeof told.host, "%s", c->host);
    } else if (config_listens_everywhere(address_text(a, out)) &&
               address_parse(c->address, DEFAULT_PEER_PORT, &peer, NULL) == ERR_OK) {
        memcpy(told.host, peer.host, sizeof told.host);
    }
    return address_text(&told, out);
}

enum err daemon_local_address(const char *data_dir, struct address *out, struct why *why)
{
    char directory[PATH_MAX], path[PATH_MAX + sizeof "/client.sock"];
    if (realpath(data_dir, directory) == NULL) {
        return err_why(why, ERR_IO, "cannot find the data directory %s", data_dir);
    }
    snprintf(path, sizeof path, "%s/client.sock", directory);
    return address_of_path(path, out, why);
}

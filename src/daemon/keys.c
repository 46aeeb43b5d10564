#include "daemon/keys.h"

#include <ifaddrs.h>
#include <string.h>
#include <unistd.h>

#include <arpa/inet.h>

#include "net/tls/hosts.h"
#include "store/small_file.h"
#include "store/vital_files.h"

/* ---- certificate names ----------------------------------------------------------------------- */

/* Appends the addresses of all network interfaces. Like all lists in this file, they are separated
 * by spaces. */
static void add_all_addresses(struct buffer *out)
{
    struct ifaddrs *all;
    if (getifaddrs(&all) != 0) {
        return;
    }
    for (const struct ifaddrs *i = all; i != NULL; i = i->ifa_next) {
        char text[INET6_ADDRSTRLEN] = "";
        int family = i->ifa_addr != NULL ? i->ifa_addr->sa_family : AF_UNSPEC;
        if (family == AF_INET) {
            inet_ntop(family, &((const struct sockaddr_in *)(const void *)i->ifa_addr)->sin_addr,
                      text, sizeof text);
        } else if (family == AF_INET6) {
            inet_ntop(family, &((const struct sockaddr_in6 *)(const void *)i->ifa_addr)->sin6_addr,
                      text, sizeof text);
        }
        buffer_add_format(out, "%s ", text);
    }
    freeifaddrs(all);
}

static void add_listener(const struct address *listen, const struct address *advertised,
                         struct buffer *out)
{
    if (strcmp(listen->host, "0.0.0.0") == 0 || strcmp(listen->host, "::") == 0) {
        add_all_addresses(out);
    } else {
        buffer_add_format(out, "%s ", listen->host);
    }
    if (strcmp(advertised->host, listen->host) != 0) {
        buffer_add_format(out, "%s ", advertised->host);
    }
}

/* Collects all names and addresses that clients may use for this node. */
static void collect_hosts(const struct daemon_keys_options *o, struct buffer *out)
{
    char name[256] = "";
    gethostname(name, sizeof name - 1);
    buffer_add_format(out, "localhost %s ", name);
    if (o->config->http_names != NULL) {
        buffer_add_format(out, "%s ", o->config->http_names);
    }
    add_listener(&o->addresses->client, &o->addresses->advertised_client, out);
    if (o->addresses->has_http) {
        add_listener(&o->addresses->http, &o->addresses->advertised_http, out);
    }
}

static void warn_of_invalid_names(const struct daemon_keys_options *o)
{
    const char *rest = o->config->http_names != NULL ? o->config->http_names : "";
    for (size_t size = strcspn(rest, " "); size > 0; size = strcspn(rest, " ")) {
        struct buffer name = {0};
        buffer_add(&name, rest, size);
        const char *list = buffer_text(&name);
        /* tls_hosts_next() skips invalid entries, and this list has only one. */
        if (!tls_hosts_next(&list, &(struct tls_host){0})) {
            log_warn(o->log, "the certificate omits an invalid entry of http_names",
                     log_text("name", buffer_text(&name)));
        }
        buffer_close(&name);
        rest += size + strspn(rest + size, " ");
    }
}

/* Appends the DNS names that the node had at its first start, which are kept in the file "names".
 * If that file is missing or unreadable, uses `current` instead, and a starting node saves them in
 * the file. */
static void add_first_names(const struct daemon_keys_options *o, const char *current,
                            struct buffer *out)
{
    static const char file[] = "names";
    struct buffer text = {0};
    struct errmsg reason = {""};
    enum err e = small_file_read(o->fs, file, &text, &reason);
    if (e != ERR_OK && e != ERR_NOT_FOUND) {
        log_warn(o->log, "cannot read the certificate names", log_text("error", reason.text));
    }
    if (e != ERR_OK) {
        buffer_clear(&text);
        buffer_add_format(&text, "%s\n", current);
    }
    const char *line = buffer_text(&text);
    buffer_add(out, line, strcspn(line, "\n"));
    /* The file matters only after a change of names, so a full disk must not prevent the start. */
    if (e != ERR_OK && o->is_starting &&
        small_file_replace(o->fs, file, &text, &reason) != ERR_OK) {
        log_warn(o->log, "cannot save the certificate names", log_text("error", reason.text));
    }
    buffer_close(&text);
}

/* Loads the key and creates its certificates. The DNS names of the default leaf must never change
 * (net/tls/key.h), so it gets the current addresses but the first names. Later names get separate
 * leaves. */
static enum err certify_key(const struct daemon_keys_options *o, struct bytes pem,
                            struct tls_key **out, struct errmsg *errmsg)
{
    struct buffer hosts = {0}, names = {0}, defaults = {0};
    warn_of_invalid_names(o);
    collect_hosts(o, &hosts);
    const char *rest = buffer_text(&hosts);
    for (struct tls_host host; tls_hosts_next(&rest, &host);) {
        buffer_add_format(host.is_address ? &defaults : &names, "%s ", host.text);
    }
    add_first_names(o, buffer_text(&names), &defaults);
    enum err e = tls_key_open(pem, buffer_text(&defaults), out, errmsg);
    if (e == ERR_OK) {
        e = tls_key_add_names(*out, buffer_text(&names), errmsg);
    }
    buffer_close(&hosts);
    buffer_close(&names);
    buffer_close(&defaults);
    return e;
}

/* ---- the key -------------------------------------------------------------------------------- */

/* Generates the key under the directory lock, so that concurrent processes cannot create different
 * keys. */
static enum err generate_key(const struct fs_port *fs, struct buffer *pem, struct errmsg *errmsg)
{
    struct fs_file *lock;
    enum err e = fs->v->open(fs->ctx, "lock", FS_WRITE | FS_CREATE, &lock);
    if (e != ERR_OK) {
        return err_format(errmsg, e, "cannot write to %s: %s", fs->v->path(fs->ctx),
                          err_message(e));
    }
    e = fs->v->lock(lock);
    if (e != ERR_OK) {
        err_format(errmsg, e, "the data directory %s is in use", fs->v->path(fs->ctx));
        goto done;
    }
    /* Another process may have created the key before this one took the lock. */
    e = vital_file_read(fs, VITAL_KEY, pem, errmsg);
    if (e != ERR_NOT_FOUND) {
        goto done;
    }
    e = tls_key_generate(pem, errmsg);
    if (e == ERR_OK) {
        e = small_file_replace(fs, vital_file_name(VITAL_KEY), pem, errmsg);
    }
done:
    fs->v->close(lock);
    return e;
}

static enum err load_or_generate_key(const struct fs_port *fs, struct buffer *pem,
                                     struct errmsg *errmsg)
{
    enum err e = vital_file_read(fs, VITAL_KEY, pem, errmsg);
    return e == ERR_NOT_FOUND ? generate_key(fs, pem, errmsg) : e;
}

static enum err open_key(const struct daemon_keys_options *o, struct tls_key **out,
                         struct errmsg *errmsg)
{
    struct buffer pem = {0};
    struct errmsg reason = {""};
    enum err e = load_or_generate_key(o->fs, &pem, errmsg);
    if (e == ERR_OK) {
        e = certify_key(o, buffer_bytes(&pem), out, &reason);
        if (e != ERR_OK) {
            e = err_format(errmsg, e, "%s/%s: %s", o->fs->v->path(o->fs->ctx),
                           vital_file_name(VITAL_KEY), reason.text);
        }
    }
    if (pem.size > 0) {
        explicit_bzero(pem.data, pem.size);
    }
    buffer_close(&pem);
    return e;
}

enum err daemon_keys_open(const struct daemon_keys_options *options, struct daemon_keys *out,
                          struct errmsg *errmsg)
{
    const struct addresses *a = options->addresses;
    if (!a->peer_has_tls && !a->client_has_tls && !a->http_has_tls) {
        return ERR_OK;
    }
    enum err e = open_key(options, &out->key, errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    e = tls_new(out->key, &out->own, errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    e = tls_self_test(out->key, &out->defects, errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    if (a->http_has_tls) {
        const struct tls_server_options site = {
            .key = out->key,
            .certificate_file = options->config->tls_certificate,
            .private_key_file = options->config->tls_key,
            .client_ca_file = options->config->tls_client_ca,
            .refuses_certificates = out->defects.lacks_screening,
            .log = options->log,
        };
        e = tls_server_new(&site, &out->http, errmsg);
        if (e != ERR_OK) {
            goto fail;
        }
    }
    char hash[TLS_HASH_TEXT_MAX];
    log_info(options->log, "node key loaded",
             log_text("key", tls_hash_text(tls_key_hash(out->key), hash)));
    return ERR_OK;

fail:
    daemon_keys_close(out); /* The caller may retry. */
    return e;
}

void daemon_keys_close(struct daemon_keys *k)
{
    tls_server_free(k->http);
    tls_free(k->own);
    tls_key_free(k->key);
    *k = (struct daemon_keys){0};
}

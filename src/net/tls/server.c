#include "net/tls/server.h"

#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include <event2/event.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/tls/internal.h"
#include "net/tls/tls.h"
#include "os/loop.h"
#include "os/read_file.h"

enum {
    RELOAD_CHECK_US = 1000000,
    FILE_BYTES_MAX = 16 << 20,
    FILES = 3,        /* certificate, private key and client CA */
    SERVER_INDEX = 0, /* the ex_data slot that OpenSSL reserves for the application */
};

/* File identity, used to detect certificate renewal. */
struct version {
    dev_t device;
    ino_t inode;
    off_t size;
    struct timespec changed;
};

struct tls_server {
    struct tls_server_options options;
    struct clock_port clock;
    SSL_CTX *context;
    X509_STORE *client_authorities; /* NULL without a CA file */
    struct version files[FILES];    /* as of the last load attempt */
    uint64_t checked_us;
    struct errmsg reload_error; /* empty unless the last attempt has failed */
    const struct tls_plaintext_handler *plaintext_handler; /* the latest one; used by all streams */
};

/* ---- certificates ---------------------------------------------------------------------------- */

static struct version file_version(const char *path)
{
    struct stat s;
    struct version v;
    memset(&v, 0, sizeof v); /* Clear the padding for memcmp(). */
    if (path != NULL && stat(path, &s) == 0) {
        v.device = s.st_dev;
        v.inode = s.st_ino;
        v.size = s.st_size;
        v.changed = s.st_ctim; /* This also covers the owner and the permissions. */
    }
    return v;
}

static enum err load_certificate_files(const struct tls_server_options *o, SSL_CTX *context,
                                       struct errmsg *errmsg)
{
    struct buffer chain = {0}, key = {0};
    enum err e = read_file(o->certificate_file, FILE_BYTES_MAX, &chain, errmsg);
    if (e == ERR_OK) {
        e = read_file(o->private_key_file, FILE_BYTES_MAX, &key, errmsg);
    }
    if (e == ERR_OK) {
        const struct tls_identity identity = {.chain = buffer_bytes(&chain),
                                              .key = buffer_bytes(&key),
                                              .chain_name = o->certificate_file,
                                              .key_name = o->private_key_file};
        e = tls_use_identity(context, &identity, errmsg);
    }
    if (key.size > 0) {
        explicit_bzero(key.data, key.size);
    }
    buffer_close(&key);
    buffer_close(&chain);
    return e == ERR_OK ? ERR_OK : ERR_INVALID;
}

/* Prefers HTTP/1.1, so that only gRPC clients, which offer nothing else, get HTTP/2. */
static int select_protocol(SSL *ssl, const unsigned char **out, unsigned char *out_size,
                           const unsigned char *offered, unsigned offered_size, void *ctx)
{
    (void)ssl, (void)ctx;
    static const unsigned char supported[] = "\x08http/1.1\x02h2";
    unsigned char *selected;
    if (SSL_select_next_proto(&selected, out_size, supported, sizeof supported - 1, offered,
                              offered_size) != OPENSSL_NPN_NEGOTIATED) {
        return SSL_TLSEXT_ERR_NOACK;
    }
    *out = selected;
    return SSL_TLSEXT_ERR_OK;
}

/* Presents the generated leaf for the name that the client has asked for, if there is one. */
static int select_leaf(SSL *ssl, void *key)
{
    const char *name = SSL_get_servername(ssl, TLSEXT_NAMETYPE_host_name);
    X509 *leaf = name != NULL ? tls_key_find_leaf(key, name) : NULL;
    return leaf == NULL || SSL_use_certificate(ssl, leaf) == 1;
}

/* Excludes the finite-field groups, with which a client can multiply the cost of a handshake. */
static bool set_groups(SSL_CTX *c)
{
    char classic[] = "X25519:P-256:P-384:P-521",
         hybrid[] = "X25519MLKEM768:X25519:P-256:P-384:P-521";
    bool has_hybrid = SSL_CTX_set1_groups_list(c, hybrid) == 1; /* OpenSSL 3.5 and later */
    ERR_clear_error();
    return has_hybrid || SSL_CTX_set1_groups_list(c, classic) == 1;
}

static enum err configure_context(const struct tls_server_options *o, SSL_CTX *c,
                                  struct errmsg *errmsg)
{
    SSL_CTX_set_options(c, SSL_OP_NO_RENEGOTIATION | SSL_OP_NO_TICKET);
    tls_limit_key_updates(c);
    SSL_CTX_set_alpn_select_cb(c, select_protocol, NULL);
    SSL_CTX_set_mode(c, SSL_MODE_RELEASE_BUFFERS);
    SSL_CTX_set_session_cache_mode(c, SSL_SESS_CACHE_OFF);
    if (SSL_CTX_set_min_proto_version(c, TLS1_2_VERSION) != 1 ||
        SSL_CTX_set_cipher_list(c, "ECDHE+AESGCM:ECDHE+CHACHA20") != 1 ||
        SSL_CTX_set_num_tickets(c, 0) != 1 || !set_groups(c) ||
        (o->certificate_file == NULL && !tls_key_use(o->key, c))) {
        return err_format(errmsg, ERR_IO, "cannot set up TLS for HTTP: %s", tls_pop_error());
    }
    if (o->certificate_file != NULL) {
        return load_certificate_files(o, c, errmsg);
    }
    SSL_CTX_set_cert_cb(c, select_leaf, (void *)(uintptr_t)o->key);
    return ERR_OK;
}

/* Trusts each certificate of the file, and adds it to the issuers that the context lists. */
static enum err load_authorities(const char *ca_file, SSL_CTX *c, X509_STORE *authorities,
                                 struct errmsg *errmsg)
{
    struct buffer pem = {0};
    STACK_OF(X509) *certificates = NULL;
    enum err e = read_file(ca_file, FILE_BYTES_MAX, &pem, errmsg);
    if (e == ERR_OK) {
        e = tls_parse_certificates(buffer_bytes(&pem), ca_file, &certificates, errmsg);
    }
    for (int i = 0; i < sk_X509_num(certificates); i++) {
        X509 *authority = sk_X509_value(certificates, i);
        ASSERT(X509_STORE_add_cert(authorities, authority) == 1);
        ASSERT(SSL_CTX_add_client_CA(c, authority) == 1);
    }
    sk_X509_pop_free(certificates, X509_free);
    buffer_close(&pem);
    return e == ERR_OK ? ERR_OK : ERR_INVALID;
}

/* Asks clients for an optional certificate. The request lists the accepted issuers; otherwise, a
 * browser would ask its user to choose among unrelated certificates. The caller frees *authorities
 * even on failure. */
static enum err request_certificates(const char *ca_file, SSL_CTX *c, X509_STORE **authorities,
                                     struct errmsg *errmsg)
{
    STACK_OF(X509_NAME) *issuers = sk_X509_NAME_new_null();
    X509_NAME *token_issuer = client_certificate_token_issuer();
    ASSERT(issuers != NULL && token_issuer != NULL); /* Allocation failure is fatal. */
    ASSERT(sk_X509_NAME_push(issuers, token_issuer) > 0);
    SSL_CTX_set_client_CA_list(c, issuers); /* The context takes ownership. */
    SSL_CTX_set_verify(c, SSL_VERIFY_PEER, NULL);
    tls_defer_verification(c);
    if (ca_file == NULL) {
        return ERR_OK;
    }
    *authorities = X509_STORE_new();
    ASSERT(*authorities != NULL);
    return load_authorities(ca_file, c, *authorities, errmsg);
}

/* Creates the context and the client authorities. Keeps the old ones on failure. */
static enum err load(struct tls_server *s, struct errmsg *errmsg)
{
    ERR_clear_error();
    X509_STORE *authorities = NULL;
    SSL_CTX *c = SSL_CTX_new(TLS_method());
    ASSERT(c != NULL); /* Allocation failure is fatal. */
    enum err e = configure_context(&s->options, c, errmsg);
    if (e == ERR_OK) {
        e = request_certificates(s->options.client_ca_file, c, &authorities, errmsg);
    }
    if (s->options.refuses_certificates) { /* This overrides request_certificates(). */
        SSL_CTX_set_verify(c, SSL_VERIFY_NONE, NULL);
    }
    if (e != ERR_OK) {
        X509_STORE_free(authorities);
        SSL_CTX_free(c);
        return e;
    }
    SSL_CTX_free(s->context); /* Existing connections hold their own reference. */
    X509_STORE_free(s->client_authorities);
    s->context = c;
    s->client_authorities = authorities;
    return ERR_OK;
}

/* Records the current versions of the files. Returns true if one has changed. */
static bool update_file_versions(struct tls_server *s)
{
    const char *const paths[FILES] = {s->options.certificate_file, s->options.private_key_file,
                                      s->options.client_ca_file};
    bool has_changed = false;
    for (int i = 0; i < FILES; i++) {
        const struct version version = file_version(paths[i]);
        has_changed |= memcmp(&version, &s->files[i], sizeof version) != 0;
        s->files[i] = version;
    }
    return has_changed;
}

static void maybe_reload(struct tls_server *s)
{
    uint64_t now_us = clock_now_us(&s->clock);
    if (now_us - s->checked_us < RELOAD_CHECK_US) {
        return;
    }
    s->checked_us = now_us;
    struct errmsg errmsg = {""};
    const bool has_changed = update_file_versions(s);
    /* After a failure, the remedy may be outside the files, as in the permissions of a directory. */
    if (!has_changed && s->reload_error.text[0] == 0) {
        return;
    }
    if (load(s, &errmsg) == ERR_OK) {
        log_info(s->options.log, "HTTPS certificate reloaded");
    } else if (strcmp(errmsg.text, s->reload_error.text) != 0) {
        log_error(s->options.log, "cannot load the new certificate; keeping the old one",
                  log_text("err", errmsg.text));
    }
    s->reload_error = errmsg;
}

const char *tls_server_reload(struct tls_server *s)
{
    maybe_reload(s);
    return s->reload_error.text[0] != 0 ? s->reload_error.text : NULL;
}

bool tls_server_is_expiring(const struct tls_server *s)
{
    return s->options.certificate_file != NULL &&
           clock_wall_ms(&s->clock) >= tls_renewal_ms(SSL_CTX_get0_certificate(s->context));
}

bool tls_server_has_expired(const struct tls_server *s)
{
    const ASN1_TIME *end = X509_get0_notAfter(SSL_CTX_get0_certificate(s->context));
    return ASN1_TIME_cmp_time_t(end, (time_t)(clock_wall_ms(&s->clock) / 1000)) < 0;
}

/* ---- streams -------------------------------------------------------------------------------- */

/* Inspects the first record header to detect plaintext clients. A connection has only one message
 * callback, so this one calls tls_screen_message(), and reinstates it after that header. */
static void on_record_header(int written, int version, int type, const void *data, size_t size,
                             SSL *ssl, void *stream)
{
    tls_screen_message(written, version, type, data, size, ssl, NULL);
    if (written == 0 && type == SSL3_RT_HEADER) {
        const struct tls_server *s = SSL_get_ex_data(ssl, SERVER_INDEX);
        const struct tls_plaintext_handler *handler = s->plaintext_handler;
        struct bytes first = bytes_of(data, size);
        SSL_set_msg_callback(ssl, tls_screen_message);
        if (!tls_is_handshake_byte(first.data[0])) {
            handler->callback(handler->ctx, stream, first);
        }
    }
}

enum err tls_server_handshake(struct bufferevent *stream, short *awaited)
{
    SSL *ssl = bufferevent_openssl_get_ssl(stream);
    int error = SSL_get_error(ssl, SSL_accept(ssl));
    ERR_clear_error();
    *awaited = error == SSL_ERROR_WANT_WRITE ? EV_WRITE : EV_READ;
    if (error == SSL_ERROR_WANT_READ || error == SSL_ERROR_WANT_WRITE) {
        return ERR_BUSY;
    }
    return error == SSL_ERROR_NONE ? ERR_OK : ERR_UNREACHABLE;
}

bool tls_server_verify_client(struct bufferevent *stream, struct client_certificate *out)
{
    const SSL *ssl = bufferevent_openssl_get_ssl(stream);
    const struct tls_server *s = SSL_get_ex_data(ssl, SERVER_INDEX);
    return client_certificate_verify(ssl, s->client_authorities, out);
}

struct bufferevent *tls_server_stream(struct tls_server *s, struct event_base *base,
                                      const struct tls_plaintext_handler *plaintext_handler)
{
    maybe_reload(s);
    SSL *ssl = SSL_new(s->context);
    ASSERT(ssl != NULL && SSL_set_ex_data(ssl, SERVER_INDEX, s) == 1);
    s->plaintext_handler = plaintext_handler;
    /* The caller sets the socket later. The state is OPEN so that libevent leaves the handshake to
     * tls_server_handshake(). */
    struct bufferevent *stream =
        bufferevent_openssl_socket_new(base, -1, ssl, BUFFEREVENT_SSL_OPEN, BEV_OPT_CLOSE_ON_FREE);
    ASSERT(stream != NULL);
    SSL_set_msg_callback(ssl, on_record_header);
    SSL_set_msg_callback_arg(ssl, stream);
    return stream;
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

enum err tls_server_check_files(const struct tls_server_options *options, struct errmsg *errmsg)
{
    SSL_CTX *c = SSL_CTX_new(TLS_method());
    ASSERT(c != NULL); /* Allocation failure is fatal. */
    X509_STORE *authorities = NULL;
    enum err e = request_certificates(options->client_ca_file, c, &authorities, errmsg);
    if (e == ERR_OK && options->certificate_file != NULL) {
        e = load_certificate_files(options, c, errmsg);
    }
    X509_STORE_free(authorities);
    SSL_CTX_free(c);
    return e;
}

enum err tls_server_new(const struct tls_server_options *options, struct tls_server **out,
                        struct errmsg *errmsg)
{
    struct tls_server *s = NEW(struct tls_server);
    s->options = *options;
    s->clock = loop_clock();
    (void)update_file_versions(s);
    enum err e = load(s, errmsg);
    if (e != ERR_OK) {
        free(s);
        return e;
    }
    *out = s;
    return ERR_OK;
}

void tls_server_free(struct tls_server *s)
{
    if (s != NULL) {
        SSL_CTX_free(s->context);
        X509_STORE_free(s->client_authorities);
        free(s);
    }
}

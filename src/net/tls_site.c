#include "net/tls_site.h"

#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/tls.h"
#include "net/tls_internal.h"
#include "os/loop.h"

enum { LOOK_US = 1000000 };

/* Which file is it? A renewal replaces it, or what it links to. */
struct version {
    dev_t device;
    ino_t number;
    off_t size;
    struct timespec changed;
};

struct tls_site {
    struct tls_site_options options;
    struct clock_port clock;
    SSL_CTX *context;
    struct version certificate, private_key; /* of the files that were read last, good or not */
    uint64_t looked_us;
    const struct tls_stranger *stranger;
    struct loop *loop; /* on which handshakes run */
};

/* ---- certificates --------------------------------------------------------------------------- */

static struct version version_of(const char *path)
{
    struct stat s;
    struct version v;
    memset(&v, 0, sizeof v); /* they are compared as bytes */
    if (stat(path, &s) == 0) {
        v.device = s.st_dev;
        v.number = s.st_ino;
        v.size = s.st_size;
        v.changed = s.st_mtim;
    }
    return v;
}

static enum err use_files(const struct tls_site_options *o, SSL_CTX *context, struct why *why)
{
    const char *wrong = NULL;
    if (SSL_CTX_use_certificate_chain_file(context, o->certificate_file) != 1) {
        wrong = o->certificate_file;
    } else if (SSL_CTX_use_PrivateKey_file(context, o->private_key_file, SSL_FILETYPE_PEM) != 1) {
        wrong = o->private_key_file;
    }
    return wrong == NULL ? ERR_OK : err_why(why, ERR_INVALID, "%s: %s", wrong, tls_pop_error());
}

static enum err set_up(const struct tls_site_options *o, SSL_CTX *c, struct why *why)
{
    SSL_CTX_set_options(c, SSL_OP_NO_RENEGOTIATION | SSL_OP_NO_TICKET);
    tls_limit_key_updates(c);
    SSL_CTX_set_mode(c, SSL_MODE_RELEASE_BUFFERS);
    SSL_CTX_set_session_cache_mode(c, SSL_SESS_CACHE_OFF);
    if (SSL_CTX_set_min_proto_version(c, TLS1_2_VERSION) != 1 ||
        SSL_CTX_set_num_tickets(c, 0) != 1 ||
        (o->certificate_file == NULL && !tls_key_use(o->key, c))) {
        return err_why(why, ERR_IO, "cannot set up TLS for HTTP: %s", tls_pop_error());
    }
    return o->certificate_file != NULL ? use_files(o, c, why) : ERR_OK;
}

static enum err new_context(const struct tls_site_options *o, SSL_CTX **out, struct why *why)
{
    ERR_clear_error();
    SSL_CTX *c = SSL_CTX_new(TLS_method());
    ASSERT(c != NULL); /* as for any memory */
    enum err e = set_up(o, c, why);
    if (e != ERR_OK) {
        SSL_CTX_free(c);
        return e;
    }
    *out = c;
    return ERR_OK;
}

/* Have the files changed since they were read? From now on they count as read. */
static bool have_changed(struct tls_site *s)
{
    const struct version certificate = version_of(s->options.certificate_file),
                         private_key = version_of(s->options.private_key_file);
    bool changed = memcmp(&certificate, &s->certificate, sizeof certificate) != 0 ||
                   memcmp(&private_key, &s->private_key, sizeof private_key) != 0;
    s->certificate = certificate;
    s->private_key = private_key;
    return changed;
}

static void look_again(struct tls_site *s)
{
    uint64_t now_us = clock_now_us(&s->clock);
    if (s->options.certificate_file == NULL || now_us - s->looked_us < LOOK_US) {
        return;
    }
    s->looked_us = now_us;
    struct why why = {""};
    SSL_CTX *context;
    if (!have_changed(s)) {
        return;
    }
    if (new_context(&s->options, &context, &why) != ERR_OK) {
        log_error(s->options.log, "the new certificate is no good; the old one stays in use",
                  log_text("err", why.text));
        return;
    }
    SSL_CTX_free(s->context); /* connections have a reference */
    s->context = context;
    log_info(s->options.log, "the certificate for HTTP was read again",
             log_text("file", s->options.certificate_file));
}

/* ---- streams -------------------------------------------------------------------------------- */

/* Told of each record's head, before OpenSSL judges it. Only the first can be something else. */
static void on_head(int written, int version, int type, const void *data, size_t size, SSL *ssl,
                    void *stream)
{
    (void)version;
    if (written == 0 && type == SSL3_RT_HEADER) {
        const struct tls_site *site = SSL_get_ex_data(ssl, 0);
        const struct tls_stranger *s = site->stranger;
        struct bytes first = bytes_of(data, size);
        SSL_set_msg_callback(ssl, NULL);
        if (!tls_begins(first.data[0])) {
            s->told(s->ctx, stream, first);
        }
    }
}

/* OpenSSL calls this around each read and write until the handshake is complete. */
static long
on_descriptor(BIO *b, int operation, const char *data, size_t size, int number, long more,
              int outcome,
              size_t *done) /* NOLINT(readability-non-const-parameter): OpenSSL's type */
{
    (void)data, (void)size, (void)number, (void)more, (void)done;
    if (operation != BIO_CB_READ && operation != BIO_CB_WRITE) {
        return outcome; /* of its end too, when ssl is half gone */
    }
    SSL *ssl = (SSL *)(void *)BIO_get_callback_arg(b);
    struct tls_site *s = SSL_get_ex_data(ssl, 0);
    loop_limit_client_events(s->loop);
    if (SSL_is_init_finished(ssl) == 1) {
        BIO_set_callback_ex(b, NULL);
    }
    return outcome;
}

void tls_site_take_turns(struct bufferevent *stream, struct loop *loop)
{
    SSL *ssl = bufferevent_openssl_get_ssl(stream);
    BIO *b = SSL_get_rbio(ssl);
    struct tls_site *s = SSL_get_ex_data(ssl, 0);
    s->loop = loop;
    BIO_set_callback_arg(b, (char *)ssl);
    BIO_set_callback_ex(b, on_descriptor);
}

struct bufferevent *tls_site_stream(struct tls_site *s, struct event_base *base,
                                    const struct tls_stranger *stranger)
{
    look_again(s);
    SSL *ssl = SSL_new(s->context);
    ASSERT(ssl != NULL && SSL_set_ex_data(ssl, 0, s) == 1);
    s->stranger = stranger;
    struct bufferevent *stream = bufferevent_openssl_socket_new(
        base, -1, ssl, BUFFEREVENT_SSL_ACCEPTING, BEV_OPT_CLOSE_ON_FREE);
    ASSERT(stream != NULL);
    SSL_set_msg_callback(ssl, on_head);
    SSL_set_msg_callback_arg(ssl, stream);
    return stream;
}

/* ---- life ----------------------------------------------------------------------------------- */

enum err tls_site_new(const struct tls_site_options *options, struct tls_site **out,
                      struct why *why)
{
    enum err e = ERR_OK;
    struct tls_site *s = NEW(struct tls_site);
    s->options = *options;
    s->clock = loop_clock();
    if (options->certificate_file != NULL) {
        (void)have_changed(s);
    }
    e = new_context(options, &s->context, why);
    if (e != ERR_OK) {
        free(s);
        return e;
    }
    *out = s;
    return ERR_OK;
}

void tls_site_free(struct tls_site *s)
{
    if (s != NULL) {
        SSL_CTX_free(s->context);
        free(s);
    }
}

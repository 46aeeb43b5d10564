#include "net/tls/tls.h"

#include <errno.h>
#include <limits.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>

#include "base/alloc.h"
#include "base/assert.h"
#include "net/tls/internal.h"

enum {
    RECORD_BYTES = 16 * 1024, /* maximum plaintext per TLS record */
    WRITE_BYTES = 8 * RECORD_BYTES,
    READ_BYTES = 64 * 1024,
    RECORDS_PER_READ_MAX = 512, /* needed because a record can be as small as one byte */
    KEY_UPDATES_MAX = 128,      /* per connection; one key can encrypt hundreds of gigabytes */
    UNSENT_BYTES_MAX = 1 << 20,
};

struct tls {
    SSL_CTX *context;
    BIO_METHOD *socket_bio;        /* connects OpenSSL to the socket and buffer of a tls_stream */
    uint8_t scratch[RECORD_BYTES]; /* coalesces small writes */
};

struct tls_stream {
    struct tls *tls;
    SSL *ssl;
    int fd;
    bool has_received;
    uint8_t first_byte; /* valid if has_received; shows whether the peer uses TLS at all */
    bool would_block;   /* the last read would have blocked */
    bool eof;           /* socket EOF */
    bool failed;        /* ssl must not be used again */
    bool is_refused;    /* see tls_stream_is_refused() */
    int errnum;         /* errno of a socket failure */
    const char *error;  /* static OpenSSL error string */
    bool more;          /* see tls_stream_has_more() */
    bool recv_was_full; /* the last recv() filled its buffer, so the socket may hold more */
    struct buffer out;  /* unsent ciphertext */
    size_t out_sent;
    size_t input_left_bytes; /* SIZE_MAX: unlimited. */
    size_t unreported_bytes; /* plaintext bytes encrypted but not yet reported as written */
};

/* ---- socket BIO ------------------------------------------------------------------------------ */

static void record_input(struct tls_stream *s, struct bytes input)
{
    if (s->input_left_bytes != SIZE_MAX) {
        s->input_left_bytes -= input.size;
    }
    if (!s->has_received) {
        s->has_received = true;
        s->first_byte = input.data[0];
    }
}

static int socket_bio_read(BIO *b, char *out, int size)
{
    struct tls_stream *s = BIO_get_data(b);
    BIO_clear_retry_flags(b);
    if (s->input_left_bytes == 0) {
        s->error = "too much data before authentication or outside the stream";
        return -1;
    }
    if ((size_t)size > s->input_left_bytes) {
        size = (int)s->input_left_bytes;
    }
    ssize_t got = recv(s->fd, out, (size_t)size, 0);
    if (got > 0) {
        record_input(s, bytes_of(out, (size_t)got));
    } else if (got == 0) {
        s->eof = true;
    } else if (errno == EAGAIN || errno == EINTR) {
        BIO_set_retry_read(b);
        s->would_block = true;
    } else {
        s->errnum = errno;
    }
    s->recv_was_full = got == size;
    return (int)got;
}

/* Buffers records so that they are sent in one system call. */
static int socket_bio_write(BIO *b, const char *data, int size)
{
    struct tls_stream *s = BIO_get_data(b);
    BIO_clear_retry_flags(b);
    /* The peer is triggering responses without reading them. */
    if (s->out.size > UNSENT_BYTES_MAX) {
        return -1;
    }
    buffer_add(&s->out, data, (size_t)size);
    return size;
}

/* OpenSSL requires a flush to succeed. The output is really sent by flush_output(), and no other
 * command is supported. */
static long socket_bio_control(BIO *b, int command, long number, void *data)
{
    (void)b, (void)number, (void)data;
    return command == BIO_CTRL_FLUSH;
}

/* Sends as much of the buffered ciphertext as the socket accepts. Returns false with errno set if
 * the socket has failed. */
static bool flush_output(struct tls_stream *s)
{
    while (s->out_sent < s->out.size) {
        ssize_t sent =
            send(s->fd, s->out.data + s->out_sent, s->out.size - s->out_sent, MSG_NOSIGNAL);
        if (sent < 0) {
            return errno == EAGAIN || errno == EINTR;
        }
        s->out_sent += (size_t)sent;
    }
    s->out_sent = 0;
    buffer_close(&s->out); /* idle connections hold no memory */
    return true;
}

/* ---- key updates ---------------------------------------------------------------------------- */

static int key_updates_index; /* Index of the count of key updates in each connection's ex_data. */

static uintptr_t get_key_updates(const SSL *ssl)
{
    return (uintptr_t)SSL_get_ex_data(ssl, key_updates_index);
}

static void allocate_key_updates_index(void)
{
    key_updates_index = SSL_get_ex_new_index(0, NULL, NULL, NULL, NULL);
    ASSERT(key_updates_index > 0);
}

/* Counts the key updates and session tickets that the peer sends. An info callback cannot return an
 * error, so at the limit it makes OpenSSL believe that the peer has sent close_notify. */
static void count_key_update(const SSL *connection, int where, int value)
{
    (void)value;
    OSSL_HANDSHAKE_STATE state = SSL_get_state(connection);
    bool is_counted = state == TLS_ST_SR_KEY_UPDATE || state == TLS_ST_CR_KEY_UPDATE ||
                      state == TLS_ST_CR_SESSION_TICKET;
    if ((where & SSL_CB_LOOP) == 0 || !is_counted) {
        return;
    }
    SSL *ssl = (SSL *)(uintptr_t)connection;
    uintptr_t count = get_key_updates(ssl) + 1;
    if (SSL_set_ex_data(ssl, key_updates_index, (void *)count) != 1 || count > KEY_UPDATES_MAX) {
        SSL_set_shutdown(ssl, SSL_RECEIVED_SHUTDOWN);
    }
}

void tls_limit_key_updates(SSL_CTX *context)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, allocate_key_updates_index);
    SSL_CTX_set_info_callback(context, count_key_update);
}

/* ---- error handling -------------------------------------------------------------------------- */

/* Records a failure and clears OpenSSL's error queue. SSL_get_error() requires the queue to be
 * empty before each SSL call, but clearing it there would cost 10% on small records. */
static void fail(struct tls_stream *s)
{
    s->failed = true;
    if (ERR_GET_REASON(ERR_peek_error()) == SSL_R_TLSV1_ALERT_USER_CANCELLED) {
        s->is_refused = true;
    }
    const char *error = tls_pop_error();
    if (s->error == NULL) {
        s->error = error;
    }
}

/* The outcome of an SSL call. */
enum outcome {
    OUTCOME_OK,
    OUTCOME_EOF,
    OUTCOME_ERRNO, /* errno is set, possibly to EAGAIN */
};

/* Classifies an unsuccessful SSL call, and marks the stream as failed unless the call would have
 * blocked or the peer has sent close_notify. */
static enum outcome handle_unsuccessful_call(struct tls_stream *s, int returned)
{
    if (s->would_block) {
        errno = EAGAIN;
        return OUTCOME_ERRNO;
    }
    /* This comes first, because count_key_update() stops OpenSSL by simulating a close_notify. */
    if (get_key_updates(s->ssl) > KEY_UPDATES_MAX) {
        s->error = "too many key updates or session tickets";
    } else if (SSL_get_error(s->ssl, returned) == SSL_ERROR_ZERO_RETURN) {
        return OUTCOME_EOF;
    }
    fail(s);
    errno = s->errnum != 0 ? s->errnum : EPROTO;
    return s->eof ? OUTCOME_EOF : OUTCOME_ERRNO;
}

bool tls_stream_has_failed(const struct tls_stream *s)
{
    return s->failed;
}

const char *tls_stream_error(const struct tls_stream *s)
{
    return s->error != NULL ? s->error : "the connection was closed";
}

/* ---- the handshake -------------------------------------------------------------------------- */

/* A peer that uses TLS begins with a handshake record or an alert. */
static bool has_received_plaintext(const struct tls_stream *s)
{
    return s->has_received && !tls_is_handshake_byte(s->first_byte) &&
           s->first_byte != SSL3_RT_ALERT;
}

struct bytes tls_refusal(void)
{
    /* The header has the type, the legacy version and the length (RFC 8446 §5.1). */
    static const uint8_t record[] = {SSL3_RT_ALERT,        3, 3, 0, 2, SSL3_AL_FATAL,
                                     SSL_AD_USER_CANCELLED};
    return bytes_of(record, sizeof record);
}

bool tls_stream_is_refused(const struct tls_stream *s)
{
    return s->is_refused;
}

enum err tls_stream_handshake(struct tls_stream *s, struct errmsg *errmsg)
{
    s->would_block = false;
    int done = s->failed ? -1 : SSL_do_handshake(s->ssl);
    enum outcome outcome = done == 1 ? OUTCOME_OK : handle_unsuccessful_call(s, done);
    int errnum = errno;
    if (!flush_output(s)) {
        return err_format(errmsg, ERR_UNREACHABLE, "%s", strerror(errno));
    }
    if (outcome == OUTCOME_OK) {
        s->more = SSL_has_pending(s->ssl) == 1; /* Data may have arrived with the handshake. */
        return ERR_OK;
    }
    if (outcome == OUTCOME_ERRNO && errnum == EAGAIN) {
        return ERR_BUSY;
    }
    if (has_received_plaintext(s)) {
        return err_format(errmsg, ERR_UNREACHABLE, "peer does not use TLS");
    }
    return err_format(errmsg, ERR_UNREACHABLE, "TLS: %s", tls_stream_error(s));
}

enum err tls_stream_expect_name(struct tls_stream *s, const char *name, struct errmsg *errmsg)
{
    X509_VERIFY_PARAM *expected = SSL_get0_param(s->ssl);
    X509_VERIFY_PARAM_set_hostflags(expected, X509_CHECK_FLAG_NO_PARTIAL_WILDCARDS);
    if (X509_VERIFY_PARAM_set1_ip_asc(expected, name) == 1) {
        return ERR_OK; /* An IP address must not be announced (RFC 6066 §3). */
    }
    if (X509_VERIFY_PARAM_set1_host(expected, name, 0) == 1 &&
        SSL_ctrl(s->ssl, SSL_CTRL_SET_TLSEXT_HOSTNAME, TLSEXT_NAMETYPE_host_name,
                 (void *)(uintptr_t)name) == 1) {
        return ERR_OK;
    }
    return err_format(errmsg, ERR_INVALID, "invalid server name \"%s\": %s", name, tls_pop_error());
}

const char *tls_stream_verification_error(const struct tls_stream *s)
{
    long result = SSL_get_verify_result(s->ssl);
    if (result == X509_V_OK || SSL_get_verify_mode(s->ssl) == SSL_VERIFY_NONE) {
        return NULL;
    }
    return X509_verify_cert_error_string(result);
}

const char *tls_stream_peer_certificate(const struct tls_stream *s, struct buffer *der)
{
    const X509 *certificate = SSL_get0_peer_certificate(s->ssl);
    uint8_t *data = NULL;
    int size = certificate != NULL ? i2d_X509(certificate, &data) : 0;
    if (size <= 0) {
        return NULL;
    }
    buffer_add(der, data, (size_t)size);
    OPENSSL_free(data);
    return OBJ_nid2sn(X509_get_signature_nid(certificate));
}

bool tls_stream_is_up(const struct tls_stream *s)
{
    return SSL_is_init_finished(s->ssl) == 1;
}

bool tls_stream_key(const struct tls_stream *s, uint8_t out[TLS_HASH_BYTES])
{
    X509 *certificate = SSL_get0_peer_certificate(s->ssl);
    return certificate != NULL && tls_hash_certificate_key(certificate, out);
}

bool tls_stream_ca_certificate(const struct tls_stream *s, struct buffer *pem)
{
    /* A node sends its leaf first and its CA last. */
    const STACK_OF(X509) *chain = SSL_get_peer_cert_chain(s->ssl);
    return chain != NULL && sk_X509_num(chain) > 1 &&
           tls_write_certificate(sk_X509_value(chain, sk_X509_num(chain) - 1), pem);
}

bool tls_stream_binding(const struct tls_stream *s, uint8_t out[TLS_HASH_BYTES])
{
    static const char label[] = "EXPORTER-moonkeeper-binding";
    return SSL_export_keying_material(s->ssl, out, TLS_HASH_BYTES, label, sizeof label - 1, NULL, 0,
                                      0) == 1;
}

bool tls_stream_prove(const struct tls_stream *s, const char *secret, struct bytes text,
                      uint8_t out[TLS_HASH_BYTES])
{
    uint8_t binding[TLS_HASH_BYTES];
    struct buffer all = {0};
    if (!tls_stream_binding(s, binding)) {
        return false;
    }
    buffer_add(&all, binding, sizeof binding);
    buffer_add_bytes(&all, text);
    bool made =
        HMAC(EVP_sha256(), secret, (int)strlen(secret), all.data, all.size, out, NULL) != NULL;
    buffer_close(&all);
    return made;
}

/* ---- reading -------------------------------------------------------------------------------- */

/* Reads as much of part as is available. Sets *is_drained if no further SSL_read() can succeed
 * without new input, and *outcome if the last one failed. */
static size_t read_part(struct tls_stream *s, struct iovec part, bool *is_drained,
                        enum outcome *outcome)
{
    size_t filled = 0;
    for (int i = 0; i < RECORDS_PER_READ_MAX && filled < part.iov_len && !*is_drained; i++) {
        size_t left = part.iov_len - filled;
        s->would_block = false;
        int got = SSL_read(s->ssl, (uint8_t *)part.iov_base + filled,
                           left > INT_MAX ? INT_MAX : (int)left);
        if (got <= 0) {
            *outcome = handle_unsuccessful_call(s, got);
            *is_drained = true;
            return filled;
        }
        filled += (size_t)got;
        /* With nothing buffered, wait for the socket to become readable. */
        *is_drained = SSL_has_pending(s->ssl) == 0;
    }
    return filled;
}

ssize_t tls_stream_read(struct tls_stream *s, const struct iovec *parts, int count)
{
    ssize_t total = 0;
    enum outcome outcome = OUTCOME_OK;
    bool is_drained = false;
    if (s->failed) {
        errno = EPROTO;
        return -1;
    }
    for (int i = 0; i < count && !is_drained; i++) {
        size_t filled = read_part(s, parts[i], &is_drained, &outcome);
        total += (ssize_t)filled;
        if (filled < parts[i].iov_len) {
            break;
        }
    }
    int errnum = outcome == OUTCOME_ERRNO ? errno : 0;
    /* If an EOF or an error follows the data, only the next read can report it. */
    bool has_unreported_end = total > 0 && outcome != OUTCOME_OK && errnum != EAGAIN;
    s->more = !is_drained || s->recv_was_full || has_unreported_end;
    if (!flush_output(s)) { /* handshake or key update output */
        return -1;
    }
    errno = errnum;
    if (total == 0 && outcome == OUTCOME_ERRNO) {
        return -1;
    }
    return total;
}

void tls_stream_limit_input(struct tls_stream *s, size_t size_bytes)
{
    s->input_left_bytes = size_bytes;
}

bool tls_stream_has_more(const struct tls_stream *s)
{
    return s->more;
}

/* ---- writing -------------------------------------------------------------------------------- */

/* Position in an iovec array. */
struct cursor {
    const struct iovec *parts;
    int count;
    size_t used; /* offset in parts[0] */
};

/* Advances by up to `space` bytes within the current part, and returns their number. Copies them
 * unless `to` is NULL. */
static size_t advance_cursor(struct cursor *c, uint8_t *to, size_t space)
{
    size_t left = c->parts->iov_len - c->used;
    size_t size = left < space ? left : space;
    if (to != NULL) {
        memcpy(to, (const uint8_t *)c->parts->iov_base + c->used, size);
    }
    c->used += size;
    if (c->used == c->parts->iov_len) {
        c->parts++;
        c->count--;
        c->used = 0;
    }
    return size;
}

/* Returns the next record's plaintext, copying to scratch only if it spans several parts. */
static struct bytes next_record(struct cursor *c, uint8_t scratch[RECORD_BYTES])
{
    if (c->count == 1 || c->parts->iov_len - c->used >= RECORD_BYTES) {
        const uint8_t *data = (const uint8_t *)c->parts->iov_base + c->used;
        return bytes_of(data, advance_cursor(c, NULL, RECORD_BYTES));
    }
    size_t size = 0;
    while (c->count > 0 && size < RECORD_BYTES) {
        size += advance_cursor(c, scratch + size, RECORD_BYTES - size);
    }
    return bytes_of(scratch, size);
}

/* Encrypts up to WRITE_BYTES. Any short write is fatal; it can only result from an error or an
 * incomplete key update. */
static bool encrypt(struct tls_stream *s, const struct iovec *parts, int count)
{
    struct cursor at = {.parts = parts, .count = count};
    while (at.count > 0 && s->unreported_bytes < WRITE_BYTES) {
        struct bytes record = next_record(&at, s->tls->scratch);
        if (record.size > 0 &&
            SSL_write(s->ssl, record.data, (int)record.size) != (int)record.size) {
            fail(s);
            errno = EPROTO;
            return false;
        }
        s->unreported_bytes += record.size;
    }
    return true;
}

ssize_t tls_stream_write(struct tls_stream *s, const struct iovec *parts, int count)
{
    if (s->failed) {
        errno = EPROTO;
        return -1;
    }
    if (!flush_output(s)) {
        return -1;
    }
    /* Data is reported as written only when all of its ciphertext has been sent. Until then, the
     * caller passes the same data again, which must not be encrypted twice. */
    bool takes_new_data = s->out.size == 0 && s->unreported_bytes == 0;
    if (takes_new_data && (!encrypt(s, parts, count) || !flush_output(s))) {
        return -1;
    }
    if (s->out.size > 0) {
        errno = EAGAIN;
        return -1;
    }
    if (count <= 0) {
        return 0; /* The caller only flushes. The bytes are reported when it repeats its data. */
    }
    ssize_t sent = (ssize_t)s->unreported_bytes;
    s->unreported_bytes = 0;
    return sent;
}

bool tls_stream_wants_write(const struct tls_stream *s)
{
    return s->out.size > 0;
}

void tls_stream_shutdown(struct tls_stream *s)
{
    if (!s->failed && tls_stream_is_up(s)) {
        if (SSL_shutdown(s->ssl) < 0) {
            fail(s);
        }
        (void)flush_output(s);
    }
}

/* ---- lifecycle ------------------------------------------------------------------------------- */

static bool configure_context(struct tls *t, const struct tls_key *key)
{
    SSL_CTX *c = t->context;
    char algorithms[] = "ECDSA+SHA256", groups[] = "X25519:P-256";
    tls_limit_key_updates(c);
    tls_defer_verification(c); /* The caller checks the key hash. */
    SSL_CTX_set_mode(c, SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER);
    SSL_CTX_set_session_cache_mode(c, SSL_SESS_CACHE_OFF);
    return SSL_CTX_set_min_proto_version(c, TLS1_3_VERSION) == 1 &&
           SSL_CTX_set1_sigalgs_list(c, algorithms) == 1 &&
           SSL_CTX_set1_groups_list(c, groups) == 1 &&
           SSL_CTX_set_ciphersuites(c, "TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256") ==
               1 &&
           SSL_CTX_set_num_tickets(c, 0) == 1 && (key == NULL || tls_key_use(key, c));
}

static enum err fail_setup(struct errmsg *errmsg)
{
    return err_format(errmsg, ERR_IO, "cannot set up TLS: %s", tls_pop_error());
}

/* Returns an unconfigured context, or NULL on failure. */
static struct tls *new_context(void)
{
    struct tls *t = NEW(struct tls);
    t->context = SSL_CTX_new(TLS_method());
    t->socket_bio = BIO_meth_new(BIO_TYPE_SOURCE_SINK, "descriptor");
    if (t->context == NULL || t->socket_bio == NULL) {
        tls_free(t);
        return NULL;
    }
    BIO_meth_set_read(t->socket_bio, socket_bio_read);
    BIO_meth_set_write(t->socket_bio, socket_bio_write);
    BIO_meth_set_ctrl(t->socket_bio, socket_bio_control);
    return t;
}

enum err tls_new(const struct tls_key *key, struct tls **out, struct errmsg *errmsg)
{
    struct tls *t = new_context();
    if (t == NULL || !configure_context(t, key)) {
        tls_free(t);
        return fail_setup(errmsg);
    }
    *out = t;
    return ERR_OK;
}

enum err tls_new_web_client(const struct socket_tls *options, const struct tls *trusting,
                            struct tls **out, struct errmsg *errmsg)
{
    struct tls *t = new_context();
    X509_STORE *store = trusting != NULL ? SSL_CTX_get_cert_store(trusting->context) : NULL;
    enum err e = t != NULL ? tls_configure_web_client(t->context, options, store, errmsg)
                           : fail_setup(errmsg);
    if (e != ERR_OK) {
        tls_free(t);
        return e;
    }
    *out = t;
    return ERR_OK;
}

void tls_free(struct tls *t)
{
    if (t == NULL) {
        return;
    }
    SSL_CTX_free(t->context);
    BIO_meth_free(t->socket_bio);
    free(t);
}

struct tls_stream *tls_stream_new(struct tls *t, int fd, enum tls_role role)
{
    struct tls_stream *s = NEW(struct tls_stream);
    s->tls = t;
    s->fd = fd;
    s->input_left_bytes = SIZE_MAX;
    s->ssl = SSL_new(t->context);
    BIO *b = BIO_new(t->socket_bio);
    ASSERT(s->ssl != NULL && b != NULL); /* Allocation failure is fatal. */
    BIO_set_data(b, s);
    BIO_set_init(b, 1);
    SSL_set_bio(s->ssl, b, b);
    SSL_set_read_ahead(s->ssl, 1);
    SSL_set_default_read_buffer_len(s->ssl, READ_BYTES);
    if (role == TLS_ROLE_CLIENT) {
        SSL_set_connect_state(s->ssl);
    } else if (role == TLS_ROLE_SERVER_MUTUAL) {
        /* The few peer connections keep their 80 KB buffers; reallocating them costs 10% on small
         * records. */
        SSL_set_accept_state(s->ssl);
        SSL_set_verify(s->ssl, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, NULL);
    } else {
        SSL_set_mode(s->ssl, SSL_MODE_RELEASE_BUFFERS);
        SSL_set_accept_state(s->ssl);
        SSL_set_verify(s->ssl, SSL_VERIFY_PEER, NULL);
    }
    return s;
}

void tls_stream_free(struct tls_stream *s)
{
    if (s == NULL) {
        return;
    }
    tls_stream_shutdown(s);
    SSL_free(s->ssl);
    buffer_close(&s->out);
    free(s);
}

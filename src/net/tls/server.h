/* TLS for the HTTP server, using the node's own certificate (key.h) or certificate files. The
 * files are checked for changes on new connections; if they are invalid, the old certificate stays
 * in use. The same applies to the CA file for client certificates (client_certificate.h).
 *
 * Sessions are never resumed, so every connection must prove possession of its key. */
#ifndef MK_NET_TLS_SERVER_H
#define MK_NET_TLS_SERVER_H

#include <event2/bufferevent.h>

#include "base/bytes.h"
#include "base/err.h"
#include "base/log.h"
#include "net/tls/client_certificate.h"
#include "net/tls/key.h"

struct tls_server;

struct tls_server_options {
    const struct tls_key *key;    /* used if no files are given */
    const char *certificate_file; /* PEM certificate chain; may be NULL */
    const char *private_key_file; /* PEM */
    const char *client_ca_file;   /* PEM certificates; may be NULL */
    bool refuses_certificates;    /* Clients are not asked for a certificate. */
    const struct log *log;
};

/* Tests whether tls_server_new() can load the files. Uses no other option. Errors: INVALID. */
enum err tls_server_check_files(const struct tls_server_options *options, struct errmsg *errmsg);
/* Errors: IO; INVALID if the files cannot be loaded. */
enum err tls_server_new(const struct tls_server_options *options, struct tls_server **out,
                        struct errmsg *errmsg);
/* Accepts NULL. */
void tls_server_free(struct tls_server *s);

/* Loads the files if they have changed, as a new connection does. Returns why the server still uses
 * their earlier contents, or NULL. */
const char *tls_server_reload(struct tls_server *s);
/* Returns true if the certificate from the files expires soon or has expired. */
bool tls_server_is_expiring(const struct tls_server *s);
bool tls_server_has_expired(const struct tls_server *s);

/* Callback that receives the first bytes from a client that does not use TLS. */
struct tls_plaintext_handler {
    void *ctx;
    void (*callback)(void *ctx, struct bufferevent *stream, struct bytes first);
};

/* Creates a bufferevent for a new connection. The bufferevent must remain disabled until
 * tls_server_handshake() has succeeded. The handler must outlive it, and must be the same for all
 * streams of a server. */
struct bufferevent *tls_server_stream(struct tls_server *s, struct event_base *base,
                                      const struct tls_plaintext_handler *plaintext_handler);

/* Verifies the client's certificate. Returns false if the client presented none, or the handshake
 * is incomplete. An invalid certificate does not fail the handshake, because the client may have a
 * token. */
bool tls_server_verify_client(struct bufferevent *stream, struct client_certificate *out);

/* Advances the handshake. Errors: BUSY (call again after the socket event *awaited, which is EV_READ
 * or EV_WRITE), UNREACHABLE. */
enum err tls_server_handshake(struct bufferevent *stream, short *awaited);

#endif

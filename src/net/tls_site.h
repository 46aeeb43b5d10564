/* TLS for foreign HTTP clients, which want a certificate: the node's own (tls_key.h), or one from
 * files that somebody renews. Those are looked at again when connections come in; new ones that are
 * no good leave the old certificate in place. */
#ifndef MK_NET_TLS_SITE_H
#define MK_NET_TLS_SITE_H

#include <event2/bufferevent.h>

#include "base/bytes.h"
#include "base/err.h"
#include "base/log.h"
#include "net/tls_key.h"

struct loop;
struct tls_site;

struct tls_site_options {
    const struct tls_key *key;    /* the node's own; used unless there are files */
    const char *certificate_file; /* PEM, with those that lead to an authority; may be NULL */
    const char *private_key_file; /* PEM */
    const struct log *log;
};

/* Errors: IO, INVALID, the files are no good. */
enum err tls_site_new(const struct tls_site_options *options, struct tls_site **out,
                      struct why *why);
/* Accepts NULL. */
void tls_site_free(struct tls_site *s);

/* Is told of who has connected and does not speak TLS: its first bytes. */
struct tls_stranger {
    void *ctx;
    void (*told)(void *ctx, struct bufferevent *stream, struct bytes first);
};

/* A stream for a connection that is yet to be accepted. stranger stays where it is as long. */
struct bufferevent *tls_site_stream(struct tls_site *s, struct event_base *base,
                                    const struct tls_stranger *stranger);

/* Subjects the handshake to loop_limit_client_events(). Call it once the stream has its socket. */
void tls_site_take_turns(struct bufferevent *stream, struct loop *loop);

#endif

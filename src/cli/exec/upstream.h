/* A non-blocking connection from the proxy of `moonkeeper run` to the HTTP listener of a node. */
#ifndef MK_CLI_EXEC_UPSTREAM_H
#define MK_CLI_EXEC_UPSTREAM_H

#include <sys/types.h>

#include "net/address.h"
#include "net/stream.h"

/* A member's HTTP endpoint. */
struct target {
    char address[ADDRESS_TEXT_MAX];
    char key[TLS_HASH_TEXT_MAX]; /* "" without TLS */
};

/* A connection to a node. */
struct upstream {
    struct stream stream; /* The descriptor is -1 while there is no connection. */
    struct target to;
    struct address_list addresses; /* resolved addresses of `to` */
    enum { UPSTREAM_CONNECTING, UPSTREAM_HANDSHAKE, UPSTREAM_OPEN } state;
    uint64_t deadline_us; /* connect deadline */
};

void upstream_close(struct upstream *upstream);
/* Resolves the target and starts connecting. Returns false if no connection could be started. */
bool upstream_dial(struct upstream *upstream, const struct target *to);
/* Advances the connect and handshake, and moves on to the target's next address after a failure or
 * a timeout. has_events says whether poll() has reported the socket. Returns ERR_BUSY while in
 * progress. */
enum err upstream_continue_connect(struct tls *tls, struct upstream *upstream, bool has_events);
/* Returns the poll() events that the connection itself needs, regardless of data to be sent. */
short upstream_events(const struct upstream *upstream);
/* Interprets the result of a read, together with errno. */
bool is_eof_or_error(ssize_t got);

#endif

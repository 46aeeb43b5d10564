/* Implements port/sockets.h.
 *
 * The script thread sends and receives directly. A lazily started thread reports readiness and does
 * the work that can be slow: it connects, reads certificates and performs TLS handshakes. */
#ifndef MK_NET_SCRIPT_SOCKETS_H
#define MK_NET_SCRIPT_SOCKETS_H

#include "port/sockets.h"

struct blocked_calls;
struct script_sockets;

struct script_sockets_options {
    uint32_t sockets_max;                /* One app may open a quarter of them. */
    struct blocked_calls *blocked_calls; /* borrowed; may be NULL */
    /* Completes a port call, on either thread. It must not call the port. */
    void (*reply)(void *ctx, uint64_t call, enum err err, const char *message,
                  struct slice result_take);
    void *ctx;
};

struct script_sockets *script_sockets_new(const struct script_sockets_options *options);
/* Joins the thread. The port remains usable, but no call completes any more. Accepts NULL. */
void script_sockets_stop(struct script_sockets *all);
/* Stops the thread and frees the object. All sockets must be closed. Accepts NULL. */
void script_sockets_free(struct script_sockets *all);
const struct sockets_port *script_sockets_port(const struct script_sockets *all);

#endif

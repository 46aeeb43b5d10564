/* Outbound sockets for scripts.
 *
 * The caller assigns unique, nonzero call IDs. A function that takes one completes exactly once,
 * with nil or an error, through the implementation's completion callback. The callback may run on
 * any thread, and before the function returns.
 *
 * send() and receive() never block, and the port does not queue plaintext. The caller can therefore
 * check a lease immediately before data is handed to the kernel.
 *
 * Call the functions from the script thread. Unless noted, only close() is allowed while
 * connect() or start_tls() is pending, and after any error of a stream other than BUSY. */
#ifndef MK_PORT_SOCKETS_H
#define MK_PORT_SOCKETS_H

#include <stdbool.h>
#include <stdint.h>

#include "base/bytes.h"
#include "base/err.h"
#include "port/call_label.h"

enum {
    SOCKET_HOST_MAX = 255,
    SOCKET_CHUNK_BYTES = 64 << 10, /* Holds any UDP datagram. */
    SOCKETS_PER_APP_MAX = 256,
};

/* All pointers are borrowed for the duration of the call. */
struct socket_spec {
    const char *host; /* A name, an IP address without brackets, or the path of a Unix socket. */
    uint16_t port;    /* 0 if host is a path, which must be absolute. */
    bool is_datagram;
    struct call_label lookup_label;
    uint64_t timeout_us; /* The caller enforces it. The simulator reports it to tests. */
};

/* All pointers are borrowed for the duration of the call. The caller has read the PEM files. */
struct socket_tls {
    const char *server_name; /* The host name or IP address that the certificate must contain. */
    struct bytes ca_pem;     /* Empty selects the system's certificate authorities. */
    struct bytes cert_pem, key_pem; /* The client's identity. Both or neither may be empty. */
    bool skips_verification;
};

enum socket_direction { SOCKET_RECEIVE, SOCKET_SEND, SOCKET_DIRECTIONS };

struct sockets_port {
    void *ctx;
    uint32_t per_app_max; /* Open sockets of one app; at most SOCKETS_PER_APP_MAX. */

    /* Creates a socket and connects it. The socket must be closed even if the call fails. Errors:
     * UNREACHABLE, BUSY (too many sockets, lookups or descriptors), INVALID (path too long). */
    void *(*connect)(void *ctx, uint64_t call, const struct socket_spec *spec);
    /* Performs a TLS handshake on a stream socket that has no pending call and does not use TLS yet.
     * Errors: UNREACHABLE (including a rejected certificate), INVALID (unusable file). */
    void (*start_tls)(void *socket, uint64_t call, const struct socket_tls *tls);
    /* Appends the server's certificate in DER format, and returns the static name of its signature
     * algorithm. Returns NULL unless a handshake has finished. Allowed in any state. The function
     * is NULL if the port has no certificates. */
    const char *(*peer_certificate)(void *socket, struct buffer *der);

    /* Sends one datagram, or at least one byte of a stream. After BUSY, the next call must pass the
     * same data. Errors: BUSY, UNREACHABLE, TOO_LARGE (datagram). */
    enum err (*send)(void *socket, struct bytes data, size_t *sent, struct errmsg *errmsg);
    /* Receives one datagram or the next part of a stream. For a stream, a size of 0 means that the
     * peer has finished sending. Errors: BUSY, UNREACHABLE. */
    enum err (*receive)(void *socket, uint8_t out[SOCKET_CHUNK_BYTES], size_t *size,
                        struct errmsg *errmsg);
    /* Completes when an operation that has returned BUSY may succeed, or when the socket is closed.
     * A call that is still waiting for the same direction is forgotten. */
    void (*wait)(void *socket, uint64_t call, enum socket_direction direction);
    /* Ends the sending direction of a stream. */
    void (*shutdown)(void *socket);

    /* Prepares for close(): discards input, and returns false while the peer has yet to acknowledge
     * data. Allowed in any state. */
    bool (*is_drained)(void *socket);
    /* Frees the socket and completes its pending calls. With `resets`, the connection is reset and
     * its unacknowledged data is discarded before the function returns. */
    void (*close)(void *socket, bool resets);
};

#endif

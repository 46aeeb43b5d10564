/* Parses, resolves and listens on addresses: "host:port", "[::1]:7118", ":7117" (loopback) and Unix
 * socket paths. */
#ifndef MK_NET_ADDRESS_H
#define MK_NET_ADDRESS_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/socket.h>

#include "base/err.h"

enum { ADDRESS_HOST_MAX = 255, ADDRESS_TEXT_MAX = 300 };

struct address {
    /* Host without brackets; defaults to "127.0.0.1". A leading slash denotes a Unix socket, which
     * only address_from_path() produces. */
    char host[ADDRESS_HOST_MAX + 1];
    uint16_t port; /* 0: any free port (listeners only) */
};

/* Returns true for a host name, an IPv4 address of four decimal numbers without leading zeros, or an
 * IPv6 address without brackets. */
bool address_is_host(const char *host);
/* Like address_parse(), but accepts almost any host. Use it for patterns, and for the addresses in a
 * member list or a token, which an earlier release may have accepted. */
enum err address_split(const char *text, uint16_t default_port, struct address *out,
                       struct errmsg *errmsg);
/* Parses an address that a user has written. If default_port is 0, the port is required. Errors:
 * INVALID. */
enum err address_parse(const char *text, uint16_t default_port, struct address *out,
                       struct errmsg *errmsg);
/* Builds a Unix socket address from an absolute path. Errors: INVALID if too long. */
enum err address_from_path(const char *path, struct address *out, struct errmsg *errmsg);
/* Formats "host:port", with IPv6 brackets, or the socket path. Returns out. */
const char *address_text(const struct address *a, char out[ADDRESS_TEXT_MAX]);
/* Returns true for loopback IP addresses, "localhost" and Unix sockets. */
bool address_is_loopback(const struct address *a);

struct socket_address {
    struct sockaddr_storage storage;
    socklen_t size;
};

/* Returns true if an IPv4 or IPv6 address is a loopback address. */
bool socket_address_is_loopback(const struct socket_address *a);

/* Resolves an IP address or "localhost" without blocking. Returns ERR_NOT_FOUND if DNS is
 * needed. */
enum err address_resolve_numeric(const struct address *a, struct socket_address *out);

enum { ADDRESS_LIST_MAX = 16 };

/* The addresses of one host in order of preference, with a cursor for trying them in turn. */
struct address_list {
    struct socket_address at[ADDRESS_LIST_MAX];
    uint32_t count;
    uint32_t tried; /* Number of addresses that socket_connect_next() has consumed. */
};

static inline uint32_t address_list_remaining(const struct address_list *list)
{
    return list->count - list->tried;
}

/* Resolves a host to its first ADDRESS_LIST_MAX addresses. May block on DNS, so it must not be
 * called on an event loop thread. Errors: UNREACHABLE. */
enum err address_resolve(const struct address *a, struct address_list *out, struct errmsg *errmsg);
/* "127.0.0.1:7117" */
const char *socket_address_text(const struct socket_address *a, char out[ADDRESS_TEXT_MAX]);

/* Opens a non-blocking, close-on-exec listener and stores the actual address in the optional
 * *bound. A Unix socket replaces any existing file and has mode 0600. Errors: LOCKED if the port is
 * in use; UNREACHABLE if the address is not local; INVALID, IO. */
enum err address_listen(const struct address *a, int *fd, struct address *bound,
                        struct errmsg *errmsg);

/* Reserves a free loopback port for a child process to listen on, for as long as *fd stays open.
 * Errors: IO. */
enum err address_reserve(struct address *out, int *fd, struct errmsg *errmsg);

#endif

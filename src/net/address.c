#include "net/address.h"

#include <arpa/inet.h>
#include <errno.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#include "base/assert.h"
#include "base/json_text.h"

enum { LISTEN_BACKLOG = 512 };

/* ---- text ---- */

static enum err parse_port(const char *text, uint16_t *out)
{
    char *end;
    errno = 0;
    unsigned long port = strtoul(text, &end, 10);
    if (*text < '0' || *text > '9' || *end != 0 || errno != 0 || port > UINT16_MAX) {
        return ERR_INVALID;
    }
    *out = (uint16_t)port;
    return ERR_OK;
}

struct address_parts {
    const char *host; /* without brackets, and not terminated */
    size_t host_size;
    const char *port; /* NULL if absent */
};

/* Splits "host:port" or "[host]:port". Returns false if the brackets are malformed. */
static bool split_host_port(const char *text, struct address_parts *out)
{
    *out = (struct address_parts){.host = text, .host_size = strlen(text)};
    if (*text == '[') {
        const char *close = strchr(text, ']');
        if (close == NULL || (close[1] != 0 && close[1] != ':')) {
            return false;
        }
        out->host = text + 1;
        out->host_size = (size_t)(close - out->host);
        out->port = close[1] == ':' ? close + 2 : NULL;
        return true;
    }
    /* Text with several colons is a bare IPv6 address, which has no port. */
    const char *colon = strchr(text, ':');
    if (colon != NULL && colon == strrchr(text, ':')) {
        out->host_size = (size_t)(colon - text);
        out->port = colon + 1;
    }
    return true;
}

static enum err reject_host(const char *text, struct errmsg *errmsg)
{
    struct buffer shown = {};
    text_add_printable(&shown, bytes_of_string(text), TEXT_ONE_LINE);
    err_format(errmsg, ERR_INVALID, "\"%.64s\" is not a valid host name or IP address",
               buffer_text(&shown));
    buffer_close(&shown);
    return ERR_INVALID;
}

enum err address_split(const char *text, uint16_t default_port, struct address *out,
                       struct errmsg *errmsg)
{
    *out = (struct address){.port = default_port};
    struct address_parts parts;
    if (!split_host_port(text, &parts) ||
        (parts.port != NULL && parse_port(parts.port, &out->port) != ERR_OK)) {
        return err_format(errmsg, ERR_INVALID,
                          "invalid address \"%s\"; expected host:port with a port up to 65535",
                          text);
    }
    if (parts.port == NULL && default_port == 0) {
        return err_format(errmsg, ERR_INVALID, "\"%s\" has no port; expected host:port", text);
    }
    /* A leading slash would make the result denote a Unix socket. */
    if (parts.host_size > ADDRESS_HOST_MAX || memchr(parts.host, ' ', parts.host_size) != NULL ||
        *parts.host == '/') {
        return reject_host(text, errmsg);
    }
    if (parts.host_size == 0) {
        snprintf(out->host, sizeof out->host, "127.0.0.1");
    } else {
        memcpy(out->host, parts.host, parts.host_size);
    }
    return ERR_OK;
}

#define DIGITS     "0123456789"
#define NAME_CHARS "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ" DIGITS "-_"

/* Accepts a zone, as in "fe80::1%eth0". The interface may be that of another host. */
static bool is_ipv6(const char *host)
{
    char number[INET6_ADDRSTRLEN];
    struct in6_addr unused;
    const size_t size = strcspn(host, "%");
    if (size >= sizeof number) {
        return false;
    }
    if (host[size] == '%') {
        const char *zone = host + size + 1;
        if (*zone == 0 || zone[strspn(zone, NAME_CHARS ".")] != 0) {
            return false;
        }
    }
    snprintf(number, sizeof number, "%.*s", (int)size, host);
    return inet_pton(AF_INET6, number, &unused) == 1;
}

/* RFC 1123 §2.1, with underscores and an optional final dot. */
static bool is_host_name(const char *host)
{
    /* The resolver would read such a name as a number: 10.0.0.010 as 10.0.0.8, 10.1 as 10.0.0.1. */
    struct in_addr unused;
    if (inet_aton(host, &unused) != 0 || *host == '-') {
        return false;
    }
    const char *label = host;
    size_t size = strspn(label, NAME_CHARS);
    while (size > 0 && label[size] == '.' && label[size + 1] != 0) {
        label += size + 1;
        size = strspn(label, NAME_CHARS);
    }
    /* No top-level domain is a number, but the ID of a container, which is its name, can be. */
    const bool is_mistyped_number = label != host && strspn(label, DIGITS) == size;
    return size > 0 && !is_mistyped_number && (label[size] == 0 || strcmp(label + size, ".") == 0);
}

bool address_is_host(const char *host)
{
    struct in_addr unused;
    return strlen(host) <= ADDRESS_HOST_MAX &&
           (inet_pton(AF_INET, host, &unused) == 1 || is_ipv6(host) || is_host_name(host));
}

enum err address_parse(const char *text, uint16_t default_port, struct address *out,
                       struct errmsg *errmsg)
{
    const enum err e = address_split(text, default_port, out, errmsg);
    if (e == ERR_OK && !address_is_host(out->host)) {
        return reject_host(text, errmsg);
    }
    return e;
}

static bool is_path(const struct address *a)
{
    return a->host[0] == '/';
}

enum err address_from_path(const char *path, struct address *out, struct errmsg *errmsg)
{
    ASSERT(*path == '/');
    size_t size = strlen(path) + 1;
    if (size > sizeof((struct sockaddr_un){0}.sun_path)) {
        return err_format(
            errmsg, ERR_INVALID,
            "socket path \"%s\" is too long (limit: %zu bytes); use a shorter directory path", path,
            sizeof((struct sockaddr_un){0}.sun_path) - 1);
    }
    *out = (struct address){0};
    memcpy(out->host, path, size);
    return ERR_OK;
}

const char *address_text(const struct address *a, char out[ADDRESS_TEXT_MAX])
{
    if (is_path(a)) {
        memcpy(out, a->host, strlen(a->host) + 1);
        return out;
    }
    bool brackets = strchr(a->host, ':') != NULL;
    snprintf(out, ADDRESS_TEXT_MAX, brackets ? "[%s]:%u" : "%s:%u", a->host, a->port);
    return out;
}

bool socket_address_is_loopback(const struct socket_address *a)
{
    if (a->storage.ss_family == AF_INET) {
        const struct sockaddr_in *in = (const struct sockaddr_in *)&a->storage;
        return ntohl(in->sin_addr.s_addr) >> 24 == 127; /* 127.0.0.0/8 */
    }
    const struct sockaddr_in6 *in6 = (const struct sockaddr_in6 *)&a->storage;
    return IN6_IS_ADDR_LOOPBACK(&in6->sin6_addr);
}

bool address_is_loopback(const struct address *a)
{
    struct socket_address s;
    return is_path(a) ||
           (address_resolve_numeric(a, &s) == ERR_OK && socket_address_is_loopback(&s));
}

/* ---- resolving ---- */

static void resolve_path(const struct address *a, struct socket_address *out)
{
    struct sockaddr_un *local = (struct sockaddr_un *)&out->storage;
    *local = (struct sockaddr_un){.sun_family = AF_UNIX};
    memcpy(local->sun_path, a->host, strnlen(a->host, sizeof local->sun_path - 1));
    out->size = sizeof *local;
}

/* Returns 0 or an error code of getaddrinfo(3). */
static int resolve(const struct address *a, int flags, struct address_list *out)
{
    *out = (struct address_list){0};
    if (is_path(a)) {
        resolve_path(a, &out->at[out->count++]);
        return 0;
    }
    char port[8];
    snprintf(port, sizeof port, "%u", a->port);
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = flags | AI_NUMERICSERV};
    struct addrinfo *found = NULL;
    int code = getaddrinfo(a->host, port, &hints, &found);
    if (code != 0) {
        return code;
    }
    for (struct addrinfo *i = found; i != NULL && out->count < ADDRESS_LIST_MAX; i = i->ai_next) {
        struct socket_address *address = &out->at[out->count++];
        address->size = i->ai_addrlen;
        memcpy(&address->storage, i->ai_addr, i->ai_addrlen);
    }
    freeaddrinfo(found);
    return 0;
}

enum err address_resolve_numeric(const struct address *a, struct socket_address *out)
{
    struct address number = *a;
    if (strcmp(a->host, "localhost") == 0) {
        snprintf(number.host, sizeof number.host, "127.0.0.1");
    }
    struct address_list list;
    if (resolve(&number, AI_NUMERICHOST, &list) != 0) {
        return ERR_NOT_FOUND;
    }
    *out = list.at[0];
    return ERR_OK;
}

enum err address_resolve(const struct address *a, struct address_list *out, struct errmsg *errmsg)
{
    *out = (struct address_list){.count = 1};
    if (address_resolve_numeric(a, &out->at[0]) == ERR_OK) {
        return ERR_OK;
    }
    int code = resolve(a, 0, out);
    if (code != 0) {
        return err_format(errmsg, ERR_UNREACHABLE, "cannot resolve host \"%s\": %s", a->host,
                          gai_strerror(code));
    }
    return ERR_OK;
}

const char *socket_address_text(const struct socket_address *a, char out[ADDRESS_TEXT_MAX])
{
    struct address text = {0};
    char port[8] = "0";
    if (getnameinfo((const struct sockaddr *)&a->storage, a->size, text.host, sizeof text.host,
                    port, sizeof port, NI_NUMERICHOST | NI_NUMERICSERV) != 0) {
        snprintf(text.host, sizeof text.host, "?");
    }
    text.port = (uint16_t)strtoul(port, NULL, 10);
    return address_text(&text, out);
}

/* ---- listening ---- */

static enum err format_bind_error(const struct address *a, int errnum, struct errmsg *errmsg)
{
    char text[ADDRESS_TEXT_MAX];
    address_text(a, text);
    switch (errnum) {
    case EADDRINUSE:
        return err_format(errmsg, ERR_LOCKED,
                          "cannot listen on %s: the port is in use; stop the process using it (see "
                          "ss -ltnp 'sport = :%u') or choose another port",
                          text, a->port);
    case EADDRNOTAVAIL:
        return err_format(errmsg, ERR_UNREACHABLE,
                          "cannot listen on %s: not a local address (see ip addr)", text);
    case EACCES:
        return err_format(
            errmsg, ERR_INVALID,
            "cannot listen on %s: permission denied; ports below 1024 require CAP_NET_BIND_SERVICE",
            text);
    default:
        return err_format(errmsg, ERR_IO, "cannot listen on %s: %s", text, strerror(errnum));
    }
}

/* Copies a to bound, with the port that the kernel has assigned to fd. They may be the same. */
static void get_bound_address(int fd, const struct address *a, struct address *bound)
{
    *bound = *a;
    if (is_path(a)) {
        return;
    }
    union {
        struct sockaddr any;
        struct sockaddr_in v4;
        struct sockaddr_in6 v6;
    } s = {.v6 = {0}};
    socklen_t size = sizeof s;
    if (getsockname(fd, &s.any, &size) == 0) {
        bound->port = ntohs(s.any.sa_family == AF_INET6 ? s.v6.sin6_port : s.v4.sin_port);
    }
}

enum err address_listen(const struct address *a, int *fd, struct address *bound,
                        struct errmsg *errmsg)
{
    struct address_list list;
    enum err e = address_resolve(a, &list, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    const struct socket_address where = list.at[0];
    int s = socket(where.storage.ss_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (s < 0) {
        return format_bind_error(a, errno, errmsg);
    }
    int on = 1; /* Let a restarted node rebind its port immediately. */
    setsockopt(s, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (is_path(a)) {
        unlink(a->host);
        fchmod(s, S_IRUSR | S_IWUSR); /* The file created by bind() inherits the socket's mode. */
    }
    if (bind(s, (const struct sockaddr *)&where.storage, where.size) != 0 ||
        listen(s, LISTEN_BACKLOG) != 0) {
        e = format_bind_error(a, errno, errmsg);
        close(s);
        return e;
    }
    if (bound != NULL) {
        get_bound_address(s, a, bound);
    }
    *fd = s;
    return ERR_OK;
}

enum err address_reserve(struct address *out, int *fd, struct errmsg *errmsg)
{
    /* A socket that is bound with SO_REUSEADDR but is not listening keeps the kernel from assigning
     * the port automatically. Another SO_REUSEADDR socket can still bind to the port explicitly. */
    *out = (struct address){.host = "127.0.0.1"};
    struct socket_address where;
    enum err e = address_resolve_numeric(out, &where);
    ASSERT(e == ERR_OK);
    int on = 1;
    *fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (*fd < 0 || setsockopt(*fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on) != 0 ||
        bind(*fd, (const struct sockaddr *)&where.storage, where.size) != 0) {
        e = err_format(errmsg, ERR_IO, "cannot reserve a port: %s", strerror(errno));
        if (*fd >= 0) {
            close(*fd);
        }
        return e;
    }
    get_bound_address(*fd, out, out);
    return ERR_OK;
}

#include "net/peer_user.h"

#include <arpa/inet.h>
#include <errno.h>
#include <linux/inet_diag.h>
#include <linux/netlink.h>
#include <linux/sock_diag.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

enum { REPLY_BYTES = 4096, ENDPOINT_BYTES = 48 };

/* A TCP endpoint. IPv4-mapped IPv6 addresses are normalized to IPv4. */
struct endpoint {
    int family;
    uint32_t address[4]; /* network order */
    uint16_t port;       /* network order */
};

/* Returns false if the address does not belong to a TCP endpoint. */
static bool endpoint_from_sockaddr(const struct sockaddr_storage *from, struct endpoint *out)
{
    *out = (struct endpoint){.family = from->ss_family};
    if (from->ss_family == AF_INET) {
        const struct sockaddr_in *in = (const void *)from;
        memcpy(out->address, &in->sin_addr, 4);
        out->port = in->sin_port;
    } else if (from->ss_family == AF_INET6) {
        const struct sockaddr_in6 *in6 = (const void *)from;
        if (IN6_IS_ADDR_V4MAPPED(&in6->sin6_addr)) { /* The last four bytes are the IPv4 address. */
            out->family = AF_INET;
            memcpy(out->address, in6->sin6_addr.s6_addr + 12, 4);
        } else {
            memcpy(out->address, in6->sin6_addr.s6_addr, 16);
        }
        out->port = in6->sin6_port;
    }
    return out->port != 0;
}

/* Returns true if a socket is the client end of an established, possibly half-closed, connection.
 * For a remote client, the kernel's lookup falls back to a local listener on the client's source
 * port. A socket that its process has closed has no inode and reports root as its owner. */
static bool identifies_client(unsigned state, uint32_t inode)
{
    return inode != 0 &&
           (state == TCP_ESTABLISHED || state == TCP_FIN_WAIT1 || state == TCP_FIN_WAIT2);
}

/* Looks up the client's socket, whose source is remote_end, with sock_diag(7). Returns false if
 * that interface is unavailable. Otherwise sets *found, and *user if the socket was found. */
static bool query_sock_diag(const struct endpoint *remote_end, const struct endpoint *local_end,
                            bool *found, uid_t *user)
{
    struct {
        struct nlmsghdr head;
        struct inet_diag_req_v2 body;
    } query = {
        .head = {.nlmsg_len = sizeof query,
                 .nlmsg_type = SOCK_DIAG_BY_FAMILY,
                 .nlmsg_flags = NLM_F_REQUEST},
        .body = {.sdiag_family = (uint8_t)remote_end->family,
                 .sdiag_protocol = IPPROTO_TCP,
                 .idiag_states = ~0u,
                 .id = {.idiag_sport = remote_end->port,
                        .idiag_dport = local_end->port,
                        .idiag_cookie = {INET_DIAG_NOCOOKIE, INET_DIAG_NOCOOKIE}}},
    };
    union {
        struct nlmsghdr head;
        char bytes[REPLY_BYTES];
    } reply;
    memcpy(query.body.id.idiag_src, remote_end->address, sizeof remote_end->address);
    memcpy(query.body.id.idiag_dst, local_end->address, sizeof local_end->address);
    int fd = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC | SOCK_NONBLOCK, NETLINK_SOCK_DIAG);
    if (fd < 0) {
        return false;
    }
    /* The reply is queued before send() returns. */
    ssize_t size = send(fd, &query, sizeof query, 0) < 0 ? -1 : recv(fd, &reply, sizeof reply, 0);
    close(fd);
    if (size < (ssize_t)sizeof reply.head || !NLMSG_OK(&reply.head, (uint32_t)size)) {
        return false;
    }
    if (reply.head.nlmsg_type == NLMSG_ERROR) {
        const struct nlmsgerr *error = NLMSG_DATA(&reply.head);
        *found = false;
        return error->error == -ENOENT;
    }
    const struct inet_diag_msg *socket = NLMSG_DATA(&reply.head);
    *found = identifies_client(socket->idiag_state, socket->idiag_inode);
    *user = socket->idiag_uid;
    return true;
}

/* Formats an endpoint as in /proc/net/tcp ("0100007F:1BCD"), adding the IPv4-mapped prefix for
 * tcp6. */
static void format_endpoint(const struct endpoint *endpoint, bool in_tcp6, char out[ENDPOINT_BYTES])
{
    static const char mapped[] = "0000000000000000FFFF0000";
    const bool is_ipv4 = endpoint->family == AF_INET;
    const int words_count = is_ipv4 ? 1 : 4;
    int at = snprintf(out, ENDPOINT_BYTES, "%s", in_tcp6 && is_ipv4 ? mapped : "");
    for (int i = 0; i < words_count; i++) {
        at += snprintf(out + at, (size_t)(ENDPOINT_BYTES - at), "%08X", endpoint->address[i]);
    }
    snprintf(out + at, (size_t)(ENDPOINT_BYTES - at), ":%04X", ntohs(endpoint->port));
}

/* Looks up the client's socket in /proc/net/tcp or tcp6. Returns true if it was found. */
static bool search_proc_net(const char *path, bool is_tcp6, const struct endpoint *remote_end,
                            const struct endpoint *local_end, uid_t *user)
{
    char line[512], from[ENDPOINT_BYTES], to[ENDPOINT_BYTES], line_from[ENDPOINT_BYTES],
        line_to[ENDPOINT_BYTES];
    unsigned long uid, inode;
    unsigned state;
    bool found = false;
    FILE *file = fopen(path, "re");
    if (file == NULL) {
        *user = (uid_t)-1;
        return false;
    }
    format_endpoint(remote_end, is_tcp6, from);
    format_endpoint(local_end, is_tcp6, to);
    while (!found && fgets(line, sizeof line, file) != NULL) {
        /* The columns are the slot, the local and the remote address, the state, the queues, the
         * timer, the retransmissions, the user, the probes and the inode. */
        int fields_count = sscanf(line, "%*s %47s %47s %x %*s %*s %*s %lu %*s %lu", line_from,
                                  line_to, &state, &uid, &inode);
        found = fields_count == 5 && strcmp(line_from, from) == 0 && strcmp(line_to, to) == 0 &&
                identifies_client(state, (uint32_t)inode);
    }
    fclose(file);
    *user = found ? (uid_t)uid : (uid_t)-1;
    return found;
}

bool peer_user(int fd, uid_t *out)
{
    struct sockaddr_storage remote = {0}, local = {0};
    socklen_t remote_size = sizeof remote, local_size = sizeof local;
    struct endpoint remote_end, local_end;
    struct ucred cred;
    socklen_t cred_size = sizeof cred;
    if (getpeername(fd, (struct sockaddr *)&remote, &remote_size) != 0 ||
        getsockname(fd, (struct sockaddr *)&local, &local_size) != 0) {
        return false;
    }
    if (local.ss_family == AF_UNIX) {
        bool ok = getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &cred, &cred_size) == 0;
        *out = ok ? cred.uid : (uid_t)-1;
        return ok;
    }
    bool found;
    if (!endpoint_from_sockaddr(&remote, &remote_end) ||
        !endpoint_from_sockaddr(&local, &local_end)) {
        return false;
    }
    if (query_sock_diag(&remote_end, &local_end, &found, out)) {
        return found;
    }
    /* An IPv4 client may use an IPv6 socket with a mapped address, which only tcp6 lists. */
    return (remote_end.family == AF_INET &&
            search_proc_net("/proc/net/tcp", false, &remote_end, &local_end, out)) ||
           search_proc_net("/proc/net/tcp6", true, &remote_end, &local_end, out);
}

bool peer_is_owner(int fd)
{
    uid_t user;
    return peer_user(fd, &user) && (user == 0 || user == geteuid());
}

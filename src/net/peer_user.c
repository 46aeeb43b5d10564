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

enum { ANSWER_BYTES = 4096, END_BYTES = 48 };

/* One end of a connection. What speaks IPv4 is that, though its socket may be of the other family.
 */
struct end {
    int family;
    uint32_t address[4]; /* network order */
    uint16_t port;       /* likewise */
};

static bool end_of(const struct sockaddr_storage *from, struct end *out)
{
    *out = (struct end){.family = from->ss_family};
    if (from->ss_family == AF_INET) {
        const struct sockaddr_in *in = (const void *)from;
        memcpy(out->address, &in->sin_addr, 4);
        out->port = in->sin_port;
    } else if (from->ss_family == AF_INET6) {
        const struct sockaddr_in6 *in6 = (const void *)from;
        bool mapped = IN6_IS_ADDR_V4MAPPED(&in6->sin6_addr);
        out->family = mapped ? AF_INET : AF_INET6;
        memcpy(out->address, in6->sin6_addr.s6_addr + (mapped ? 12 : 0), mapped ? 4 : 16);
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

/* sock_diag(7). False: the kernel cannot be asked so. */
static bool ask_kernel(const struct end *theirs, const struct end *ours, bool *found, uid_t *user)
{
    struct {
        struct nlmsghdr head;
        struct inet_diag_req_v2 body;
    } question = {
        .head = {.nlmsg_len = sizeof question,
                 .nlmsg_type = SOCK_DIAG_BY_FAMILY,
                 .nlmsg_flags = NLM_F_REQUEST},
        .body = {.sdiag_family = (uint8_t)theirs->family,
                 .sdiag_protocol = IPPROTO_TCP,
                 .idiag_states = ~0u,
                 .id = {.idiag_sport = theirs->port,
                        .idiag_dport = ours->port,
                        .idiag_cookie = {INET_DIAG_NOCOOKIE, INET_DIAG_NOCOOKIE}}},
    };
    union {
        struct nlmsghdr head;
        char bytes[ANSWER_BYTES];
    } answer;
    memcpy(question.body.id.idiag_src, theirs->address, sizeof theirs->address);
    memcpy(question.body.id.idiag_dst, ours->address, sizeof ours->address);
    int fd = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC | SOCK_NONBLOCK, NETLINK_SOCK_DIAG);
    if (fd < 0) {
        return false;
    }
    /* The answer is there when send() returns. */
    ssize_t size =
        send(fd, &question, sizeof question, 0) < 0 ? -1 : recv(fd, &answer, sizeof answer, 0);
    close(fd);
    if (size < (ssize_t)sizeof answer.head || !NLMSG_OK(&answer.head, (uint32_t)size)) {
        return false;
    }
    if (answer.head.nlmsg_type == NLMSG_ERROR) {
        const struct nlmsgerr *error = NLMSG_DATA(&answer.head);
        *found = false;
        return error->error == -ENOENT;
    }
    const struct inet_diag_msg *socket = NLMSG_DATA(&answer.head);
    *found = identifies_client(socket->idiag_state, socket->idiag_inode);
    *user = socket->idiag_uid;
    return true;
}

/* As /proc/net/tcp has it: "0100007F:1BCD"; in tcp6 with the address in front that an IPv4 one has
 * there. */
static void write_end(const struct end *end, bool in_tcp6, char out[END_BYTES])
{
    static const char mapped[] = "0000000000000000FFFF0000";
    int at = snprintf(out, END_BYTES, "%s", in_tcp6 && end->family == AF_INET ? mapped : "");
    for (int i = 0; i < (end->family == AF_INET ? 1 : 4); i++) {
        at += snprintf(out + at, (size_t)(END_BYTES - at), "%08X", end->address[i]);
    }
    snprintf(out + at, (size_t)(END_BYTES - at), ":%04X", ntohs(end->port));
}

static bool look_in(const char *path, bool is_tcp6, const struct end *theirs,
                    const struct end *ours, uid_t *user)
{
    char line[512], from[END_BYTES], to[END_BYTES], line_from[END_BYTES], line_to[END_BYTES];
    unsigned long uid, inode;
    unsigned state;
    bool found = false;
    FILE *file = fopen(path, "re");
    write_end(theirs, is_tcp6, from);
    write_end(ours, is_tcp6, to);
    while (file != NULL && !found && fgets(line, sizeof line, file) != NULL) {
        found = sscanf(line, "%*s %47s %47s %x %*s %*s %*s %lu %*s %lu", line_from, line_to, &state,
                       &uid, &inode) == 5 &&
                strcmp(line_from, from) == 0 && strcmp(line_to, to) == 0 &&
                identifies_client(state, (uint32_t)inode);
    }
    if (file != NULL) {
        fclose(file);
    }
    *user = found ? (uid_t)uid : (uid_t)-1;
    return found;
}

bool peer_user(int fd, uid_t *out)
{
    struct sockaddr_storage remote = {0}, local = {0};
    socklen_t remote_size = sizeof remote, local_size = sizeof local;
    struct end theirs, ours;
    struct ucred who;
    socklen_t who_size = sizeof who;
    if (getpeername(fd, (struct sockaddr *)&remote, &remote_size) != 0 ||
        getsockname(fd, (struct sockaddr *)&local, &local_size) != 0) {
        return false;
    }
    if (local.ss_family == AF_UNIX) {
        bool told = getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &who, &who_size) == 0;
        *out = told ? who.uid : (uid_t)-1;
        return told;
    }
    bool found;
    if (!end_of(&remote, &theirs) || !end_of(&local, &ours)) {
        return false;
    }
    if (ask_kernel(&theirs, &ours, &found, out)) {
        return found;
    }
    return (theirs.family == AF_INET && look_in("/proc/net/tcp", false, &theirs, &ours, out)) ||
           look_in("/proc/net/tcp6", true, &theirs, &ours, out);
}

bool peer_is_owner(int fd)
{
    uid_t user;
    return peer_user(fd, &user) && (user == 0 || user == geteuid());
}

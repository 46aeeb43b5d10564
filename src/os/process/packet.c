#include "os/process/packet.h"

#include <errno.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

/* The buffer for SCM_RIGHTS data, aligned for its header. */
union control {
    struct cmsghdr aligned;
    char bytes[CMSG_SPACE(PACKET_FDS_MAX * sizeof(int))];
};

bool packet_send(int socket_fd, struct bytes data, const struct packet_fds *fds)
{
    union control control = {.bytes = {0}};
    struct iovec part = {.iov_base = (void *)(uintptr_t)data.data, .iov_len = data.size};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1};
    if (fds != NULL && fds->count > 0) {
        size_t size = fds->count * sizeof(int);
        message.msg_control = control.bytes;
        message.msg_controllen = CMSG_SPACE(size);
        control.aligned.cmsg_level = SOL_SOCKET;
        control.aligned.cmsg_type = SCM_RIGHTS;
        control.aligned.cmsg_len = CMSG_LEN(size);
        memcpy(control.bytes + CMSG_LEN(0), fds->items, size);
    }
    return sendmsg(socket_fd, &message, MSG_NOSIGNAL | MSG_DONTWAIT) >= 0;
}

ssize_t packet_receive(int socket_fd, void *out, size_t capacity, struct packet_fds *out_fds)
{
    union control control;
    struct iovec part = {.iov_base = out, .iov_len = capacity};
    struct msghdr message = {.msg_iov = &part,
                             .msg_iovlen = 1,
                             .msg_control = control.bytes,
                             .msg_controllen = CMSG_LEN(sizeof out_fds->items)};
    out_fds->count = 0;
    ssize_t got = recvmsg(socket_fd, &message, MSG_DONTWAIT | MSG_CMSG_CLOEXEC);
    /* A peer that closes the socket with unread input causes this error once. The messages that it
     * has sent can still be read afterward. */
    if (got < 0 && errno == ECONNRESET) {
        got = recvmsg(socket_fd, &message, MSG_DONTWAIT | MSG_CMSG_CLOEXEC);
    }
    if (got < 0) {
        return -1;
    }
    const struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    if (header != NULL && header->cmsg_level == SOL_SOCKET && header->cmsg_type == SCM_RIGHTS) {
        out_fds->count = (header->cmsg_len - CMSG_LEN(0)) / sizeof(int);
        memcpy(out_fds->items, control.bytes + CMSG_LEN(0), out_fds->count * sizeof(int));
    }
    const bool is_truncated = (message.msg_flags & (MSG_TRUNC | MSG_CTRUNC)) != 0;
    if (got == 0 || is_truncated) {
        packet_fds_close(out_fds);
        errno = EMSGSIZE;
        return got == 0 ? 0 : -1;
    }
    return got;
}

void packet_fds_close(struct packet_fds *fds)
{
    while (fds->count > 0) {
        close(fds->items[--fds->count]);
    }
}

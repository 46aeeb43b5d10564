#include "guardian/notify.h"

#include <errno.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

/* Sends a state with the given sendmsg() flags. Unless data is NULL, attaches it as a control
 * message of the given type. It must not be larger than struct ucred. After a failed system call,
 * errno is preserved for the caller. */
static bool send_state(const char *state, int flags, int type, const void *data, size_t data_size)
{
    const char *path = getenv("NOTIFY_SOCKET");
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    if (path == NULL || (path[0] != '/' && path[0] != '@') ||
        strlen(path) >= sizeof address.sun_path) {
        return false;
    }
    size_t size = strlen(path);
    memcpy(address.sun_path, path, size);
    if (path[0] == '@') {
        address.sun_path[0] = 0; /* the abstract namespace */
    }
    int fd = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    if (fd < 0) {
        return false;
    }
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(struct ucred))] = {0};
    struct msghdr message = {.msg_name = &address,
                             .msg_namelen =
                                 (socklen_t)(offsetof(struct sockaddr_un, sun_path) + size),
                             .msg_iov = &(struct iovec){(void *)state, strlen(state)},
                             .msg_iovlen = 1};
    if (data != NULL) {
        const struct cmsghdr header = {
            .cmsg_len = CMSG_LEN(data_size), .cmsg_level = SOL_SOCKET, .cmsg_type = type};
        memcpy(control, &header, sizeof header);
        memcpy(control + CMSG_LEN(0), data, data_size);
        message.msg_control = control;
        message.msg_controllen = CMSG_SPACE(data_size);
    }
    bool is_sent = sendmsg(fd, &message, MSG_NOSIGNAL | flags) >= 0;
    const int saved_errno = errno;
    close(fd);
    errno = saved_errno;
    return is_sent;
}

void notify_systemd(const char *state)
{
    (void)send_state(state, 0, 0, NULL, 0);
}

bool notify_systemd_try(const char *state)
{
    errno = 0; /* Without a socket, send_state() fails but does not set errno. */
    return send_state(state, MSG_DONTWAIT, 0, NULL, 0) || errno != EAGAIN;
}

bool notify_systemd_as(pid_t pid, const char *state)
{
    const struct ucred sender = {.pid = pid, .uid = getuid(), .gid = getgid()};
    int ends[2];
    if (!send_state(state, 0, SCM_CREDENTIALS, &sender, sizeof sender) || pipe(ends) != 0) {
        return false;
    }
    /* systemd handles messages in order, and closes the descriptor when it reaches this one. */
    bool is_sent = send_state("BARRIER=1", 0, SCM_RIGHTS, &ends[1], sizeof ends[1]);
    close(ends[1]);
    bool is_processed = is_sent && read(ends[0], &(char){0}, 1) == 0;
    close(ends[0]);
    return is_processed;
}

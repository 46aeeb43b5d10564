/* Usage: work NAME
 * Exclusive work that proves when it was running, by echoing the timestamps of observer.py. */
#include <arpa/inet.h>
#include <err.h>
#include <stdio.h>
#include <sys/mman.h>
#include <unistd.h>

enum { OBSERVER_PORT = 9000, INTERVAL_US = 100000 };

int main(int argc, char **argv)
{
    if (argc != 2) {
        errx(2, "usage: work NAME");
    }
    /* Work that is evicted together with its supervisor would hide most overlaps. */
    if (mlockall(MCL_CURRENT) != 0) {
        err(1, "cannot lock memory");
    }
    const struct sockaddr_in observer = {.sin_family = AF_INET,
                                         .sin_port = htons(OBSERVER_PORT),
                                         .sin_addr.s_addr = inet_addr("10.0.0.254")};
    int fd = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK, 0);
    if (connect(fd, (const struct sockaddr *)&observer, sizeof observer) != 0) {
        err(1, "cannot reach the observer");
    }
    double timestamp = 0;
    for (;;) {
        char message[128];
        int size = snprintf(message, sizeof message, "%.32s %d %f", argv[1], getpid(), timestamp);
        send(fd, message, (size_t)size, 0);
        usleep(INTERVAL_US);
        while (recv(fd, &timestamp, sizeof timestamp, 0) > 0) {
        }
    }
}

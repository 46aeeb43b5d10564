/* Delays IP packets in user space, for kernels without netem.
 *
 *     delay_packets DEVICE MICROSECONDS
 *
 * Every packet that the kernel routes to the existing TUN device is returned to the kernel after
 * the delay. Prints one empty line when it is ready, and runs until it is killed. */
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/queue.h>
#include <time.h>
#include <unistd.h>

enum { PACKET_BYTES_MAX = 1 << 17, NS_PER_SECOND = 1000000000 };

struct packet {
    STAILQ_ENTRY(packet) link;
    int64_t due_ns;
    size_t size;
    char data[];
};
STAILQ_HEAD(queue, packet);

static int64_t now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * NS_PER_SECOND + now.tv_nsec;
}

/* Offloading keeps large TCP segments intact, so that the delay costs little CPU time. */
static int open_device(const char *name)
{
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    snprintf(request.ifr_name, sizeof request.ifr_name, "%s", name);
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (device < 0 || ioctl(device, TUNSETIFF, &request) != 0 ||
        ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4) != 0) {
        err(1, "cannot open %s", name);
    }
    return device;
}

static void receive_packet(int device, int64_t delay_ns, struct queue *queue)
{
    static char data[PACKET_BYTES_MAX];
    ssize_t size = read(device, data, sizeof data);
    if (size < 0 && errno == EAGAIN) {
        return;
    }
    struct packet *packet = size < 0 ? NULL : malloc(sizeof *packet + (size_t)size);
    if (packet == NULL) {
        err(1, "cannot receive a packet");
    }
    packet->due_ns = now_ns() + delay_ns;
    packet->size = (size_t)size;
    memcpy(packet->data, data, packet->size);
    STAILQ_INSERT_TAIL(queue, packet, link);
}

/* Sends the packets that are due. Returns the time until the next one, at most one second. */
static int64_t send_packets(int device, struct queue *queue)
{
    struct packet *packet;
    while ((packet = STAILQ_FIRST(queue)) != NULL) {
        int64_t wait_ns = packet->due_ns - now_ns();
        if (wait_ns > 0) {
            return wait_ns < NS_PER_SECOND ? wait_ns : NS_PER_SECOND;
        }
        if (write(device, packet->data, packet->size) < 0) {
            err(1, "cannot send a packet");
        }
        STAILQ_REMOVE_HEAD(queue, link);
        free(packet);
    }
    return NS_PER_SECOND;
}

int main(int argc, char **argv)
{
    if (argc != 3) {
        errx(2, "usage: delay_packets DEVICE MICROSECONDS");
    }
    struct pollfd device = {.fd = open_device(argv[1]), .events = POLLIN};
    int64_t delay_ns = strtoll(argv[2], NULL, 10) * 1000;
    struct queue queue = STAILQ_HEAD_INITIALIZER(queue);
    prctl(PR_SET_TIMERSLACK, 1);
    puts("");
    fflush(stdout);
    for (;;) {
        int64_t wait_ns = send_packets(device.fd, &queue);
        const struct timespec timeout = {wait_ns / NS_PER_SECOND, wait_ns % NS_PER_SECOND};
        if (ppoll(&device, 1, &timeout, NULL) > 0) {
            receive_packet(device.fd, delay_ns, &queue);
        }
    }
}

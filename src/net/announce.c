#include "net/announce.h"

#include <arpa/inet.h>
#include <errno.h>
#include <ifaddrs.h>
#include <linux/rtnetlink.h>
#include <net/if.h>
#include <netinet/icmp6.h>
#include <netinet/if_ether.h>
#include <netpacket/packet.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

enum { NEIGHBOR_HOP_LIMIT = 255 };     /* Receivers discard advertisements with any other value. */
enum { ALTERNATIVE_NAME_BYTES = 128 }; /* ALTIFNAMSIZ of the kernel */

union ip_address {
    struct sockaddr any;
    struct sockaddr_in v4;
    struct sockaddr_in6 v6;
};

struct interface {
    char name[IF_NAMESIZE]; /* primary name */
    struct sockaddr_ll link;
    bool has_address;        /* has the IP address that is to be announced */
    bool resolves_addresses; /* uses ARP and neighbor discovery */
};

static bool parse_ip(const char *text, union ip_address *out)
{
    *out = (union ip_address){.v6 = {.sin6_family = AF_INET6}};
    if (inet_pton(AF_INET6, text, &out->v6.sin6_addr) == 1) {
        return true;
    }
    out->v4 = (struct sockaddr_in){.sin_family = AF_INET};
    return inet_pton(AF_INET, text, &out->v4.sin_addr) == 1;
}

static bool is_same_ip(const union ip_address *ip, const struct sockaddr *candidate)
{
    union ip_address other;
    if (candidate->sa_family != ip->any.sa_family) {
        return false;
    }
    if (candidate->sa_family == AF_INET) {
        memcpy(&other.v4, candidate, sizeof other.v4);
        return other.v4.sin_addr.s_addr == ip->v4.sin_addr.s_addr;
    }
    memcpy(&other.v6, candidate, sizeof other.v6);
    return memcmp(&other.v6.sin6_addr, &ip->v6.sin6_addr, sizeof other.v6.sin6_addr) == 0;
}

/* Returns the index of the interface with this primary or alternative name, or 0. An alternative
 * name can be too long for if_nametoindex(). */
static unsigned find_interface(const char *name)
{
    const size_t size = strlen(name) + 1;
    if (size <= IF_NAMESIZE || size > ALTERNATIVE_NAME_BYTES) {
        return if_nametoindex(name);
    }
    struct {
        struct nlmsghdr header;
        struct ifinfomsg link;
        struct rtattr attribute;
        char name[ALTERNATIVE_NAME_BYTES];
    } message = {
        .header = {.nlmsg_len = sizeof message,
                   .nlmsg_type = RTM_GETLINK,
                   .nlmsg_flags = NLM_F_REQUEST},
        .attribute = {.rta_len = RTA_LENGTH(ALTERNATIVE_NAME_BYTES), .rta_type = IFLA_ALT_IFNAME}};
    memcpy(message.name, name, size);
    const int fd = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETLINK_ROUTE);
    if (fd < 0) {
        return 0;
    }
    /* The reply begins with the same two structures. The kernel discards what does not fit. */
    const bool is_found = send(fd, &message, sizeof message, 0) >= 0 &&
                          recv(fd, &message, sizeof message, 0) > 0 &&
                          message.header.nlmsg_type == RTM_NEWLINK;
    close(fd);
    return is_found ? (unsigned)message.link.ifi_index : 0;
}

/* Describes the named interface, or leaves *out zeroed if there is none. Returns false and sets
 * errno if the interfaces cannot be listed. */
static bool describe_interface(const char *name, const union ip_address *ip, struct interface *out)
{
    *out = (struct interface){0};
    if (if_indextoname(find_interface(name), out->name) == NULL) {
        return true;
    }
    struct ifaddrs *all;
    if (getifaddrs(&all) != 0) {
        return false;
    }
    for (const struct ifaddrs *a = all; a != NULL; a = a->ifa_next) {
        /* An IPv4 address with a label, such as eth0:1, is listed under that label. */
        if (a->ifa_addr == NULL ||
            (strcmp(a->ifa_name, out->name) != 0 && strcmp(a->ifa_name, name) != 0)) {
            continue;
        }
        if (a->ifa_addr->sa_family == AF_PACKET) {
            memcpy(&out->link, a->ifa_addr, sizeof out->link);
            out->resolves_addresses = (a->ifa_flags & (IFF_NOARP | IFF_LOOPBACK)) == 0;
        }
        out->has_address |= is_same_ip(ip, a->ifa_addr);
    }
    freeifaddrs(all);
    return true;
}

/* Broadcasts a gratuitous request, which asks for the address of its own sender. */
static bool send_arp(int fd, const struct sockaddr_ll *link, const struct sockaddr_in *ip)
{
    struct ether_arp request = {.ea_hdr = {.ar_hrd = htons(ARPHRD_ETHER),
                                           .ar_pro = htons(ETHERTYPE_IP),
                                           .ar_hln = ETH_ALEN,
                                           .ar_pln = sizeof ip->sin_addr,
                                           .ar_op = htons(ARPOP_REQUEST)}};
    memcpy(request.arp_sha, link->sll_addr, ETH_ALEN);
    memcpy(request.arp_spa, &ip->sin_addr, sizeof request.arp_spa);
    memcpy(request.arp_tpa, &ip->sin_addr, sizeof request.arp_tpa);
    struct sockaddr_ll broadcast = {.sll_family = AF_PACKET,
                                    .sll_protocol = htons(ETHERTYPE_ARP),
                                    .sll_ifindex = link->sll_ifindex,
                                    .sll_halen = ETH_ALEN};
    memset(broadcast.sll_addr, 0xff, ETH_ALEN);
    return sendto(fd, &request, sizeof request, 0, (const struct sockaddr *)&broadcast,
                  sizeof broadcast) >= 0;
}

/* Returns true if the interface forwards IPv6 packets. */
static bool is_router(const struct interface *interface)
{
    char path[64];
    snprintf(path, sizeof path, "/proc/sys/net/ipv6/conf/%s/forwarding", interface->name);
    FILE *file = fopen(path, "re");
    if (file == NULL) {
        return false;
    }
    const int digit = fgetc(file);
    fclose(file);
    return digit != EOF && digit != '0';
}

/* Sends a neighbor advertisement from ip to all nodes on the link. The kernel computes the
 * checksum. The length of an option is given in units of 8 bytes. */
static bool send_advertisement(int fd, const struct interface *interface, struct sockaddr_in6 ip)
{
    const struct sockaddr_ll *link = &interface->link;
    struct {
        struct nd_neighbor_advert header;
        struct nd_opt_hdr option;
        uint8_t link_address[ETH_ALEN];
    } message = {
        .header = {.nd_na_hdr = {.icmp6_type = ND_NEIGHBOR_ADVERT}, .nd_na_target = ip.sin6_addr},
        .option = {.nd_opt_type = ND_OPT_TARGET_LINKADDR, .nd_opt_len = 1}};
    message.header.nd_na_flags_reserved = ND_NA_FLAG_OVERRIDE;
    /* Without this flag, neighbors delete their default routes through ip (RFC 4861 §7.2.5). */
    if (is_router(interface)) {
        message.header.nd_na_flags_reserved |= ND_NA_FLAG_ROUTER;
    }
    memcpy(message.link_address, link->sll_addr, ETH_ALEN);
    ip.sin6_scope_id = (uint32_t)link->sll_ifindex;
    struct sockaddr_in6 all_nodes = ip;
    inet_pton(AF_INET6, "ff02::1", &all_nodes.sin6_addr);
    const int hops = NEIGHBOR_HOP_LIMIT, loop = 0;
    return setsockopt(fd, IPPROTO_IPV6, IPV6_MULTICAST_HOPS, &hops, sizeof hops) == 0 &&
           setsockopt(fd, IPPROTO_IPV6, IPV6_MULTICAST_LOOP, &loop, sizeof loop) == 0 &&
           bind(fd, (const struct sockaddr *)&ip, sizeof ip) == 0 &&
           sendto(fd, &message, sizeof message, 0, (const struct sockaddr *)&all_nodes,
                  sizeof all_nodes) >= 0;
}

static enum err send_announcement(const struct interface *interface, const union ip_address *ip,
                                  struct errmsg *errmsg)
{
    bool is_ipv4 = ip->any.sa_family == AF_INET;
    int fd = is_ipv4 ? socket(AF_PACKET, SOCK_DGRAM | SOCK_CLOEXEC, 0)
                     : socket(AF_INET6, SOCK_RAW | SOCK_CLOEXEC, IPPROTO_ICMPV6);
    if (fd < 0) {
        return err_format(errmsg, ERR_IO,
                          "cannot open a raw socket, which requires CAP_NET_RAW: %s",
                          strerror(errno));
    }
    bool sent = is_ipv4 ? send_arp(fd, &interface->link, &ip->v4)
                        : send_advertisement(fd, interface, ip->v6);
    enum err e =
        sent ? ERR_OK
             : err_format(errmsg, ERR_IO, "cannot send the announcement: %s", strerror(errno));
    close(fd);
    return e;
}

enum err announce_address(const struct announcement *what, struct errmsg *errmsg)
{
    union ip_address ip;
    struct interface interface;
    if (!parse_ip(what->address, &ip)) {
        return err_format(errmsg, ERR_INVALID,
                          "\"%s\" is not an IP address such as 10.0.0.100 or 2001:db8::100",
                          what->address);
    }
    if (!describe_interface(what->interface, &ip, &interface)) {
        return err_format(errmsg, ERR_IO, "cannot list the interfaces: %s", strerror(errno));
    }
    if (!interface.has_address) {
        return err_format(errmsg, ERR_NOT_FOUND,
                          "cannot announce %s: no interface named %s has that address",
                          what->address, what->interface);
    }
    if (!interface.resolves_addresses) {
        return ERR_OK;
    }
    if (interface.link.sll_hatype != ARPHRD_ETHER) {
        return err_format(errmsg, ERR_INVALID,
                          "cannot announce %s: %s is not an Ethernet interface", what->address,
                          what->interface);
    }
    return send_announcement(&interface, &ip, errmsg);
}

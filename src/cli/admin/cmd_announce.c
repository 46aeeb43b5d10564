/* moonkeeper announce: tells neighbors that an IP address has moved to this host. */
#include "cli/cli.h"
#include "cli/client/client.h"
#include "net/announce.h"

int cmd_announce(struct cli *cli, int argc, char **argv)
{
    const struct usage usage = {
        .synopsis = "announce ADDRESS INTERFACE",
        .description =
            "Sends a gratuitous ARP request (IPv4) or an unsolicited neighbor "
            "advertisement (IPv6) for an address of this host, so that its neighbors "
            "update their caches. Requires CAP_NET_RAW. The bundled script vip runs this "
            "command after it adds an address.",
        .arguments_min = 2,
        .arguments_max = 2};
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    struct errmsg errmsg = {""};
    enum err e =
        announce_address(&(struct announcement){.address = argv[0], .interface = argv[1]}, &errmsg);
    if (e != ERR_OK) {
        return cli_fail(cli, e, errmsg.text, NULL);
    }
    client_print_changed(cli, true);
    return EXIT_OK;
}

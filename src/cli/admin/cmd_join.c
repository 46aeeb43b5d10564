/* moonkeeper join: writes the files for joining an existing cluster. The node presents the token
 * when it first starts. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "auth/token.h"
#include "cli/admin/initial_config.h"
#include "cli/admin/node_config.h"
#include "cli/admin/paths.h"
#include "cli/cli.h"
#include "cli/client/client.h"
#include "cli/client/credential_text.h"
#include "daemon/provision.h"
#include "net/address.h"
#include "wire/membership.h"

/* Finds the local address that the kernel would use to reach a destination. Sends no packets. */
static bool find_source_address(const struct socket_address *to, struct socket_address *from)
{
    int fd = socket(to->storage.ss_family, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    if (fd < 0) {
        return false;
    }
    from->size = sizeof from->storage;
    bool found = connect(fd, (const struct sockaddr *)&to->storage, to->size) == 0 &&
                 getsockname(fd, (struct sockaddr *)&from->storage, &from->size) == 0;
    close(fd);
    return found;
}

static bool find_any_source_address(const struct address_list *to, struct socket_address *from)
{
    for (uint32_t i = 0; i < to->count; i++) {
        if (find_source_address(&to->at[i], from)) {
            return true;
        }
    }
    return false;
}

/* Finds the local address used to reach the first node listed in the token. */
static enum err find_local_address(const char *token, char out[ADDRESS_TEXT_MAX],
                                   struct errmsg *errmsg)
{
    struct bytes nodes = token_nodes(bytes_of_string(token));
    char first_node[ADDRESS_TEXT_MAX];
    struct address other, own;
    struct address_list to;
    struct socket_address from;
    const uint8_t *comma = nodes.size > 0 ? memchr(nodes.data, ',', nodes.size) : NULL;
    const size_t size = comma != NULL ? (size_t)(comma - nodes.data) : nodes.size;
    snprintf(first_node, sizeof first_node, "%.*s", (int)size, (const char *)nodes.data);
    enum err e = address_split(first_node, INITIAL_PORT, &other, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = address_resolve(&other, &to, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    if (!find_any_source_address(&to, &from)) {
        return err_format(errmsg, ERR_UNREACHABLE,
                          "no route to %s; specify this host's address with --address IP",
                          first_node);
    }
    char host_and_port[ADDRESS_TEXT_MAX];
    e = address_split(socket_address_text(&from, host_and_port), 0, &own, errmsg);
    snprintf(out, ADDRESS_TEXT_MAX, "%s", own.host);
    return e;
}

/* Writes the configuration and stores the token, unless the host has already joined. If name is
 * NULL, a stored name is kept, or the cluster assigns one. */
static enum err prepare_new_node(const struct cli *cli, struct initial_config initial,
                                 const char *token, const char *name, struct errmsg *errmsg)
{
    struct config config = {0};
    char own[ADDRESS_TEXT_MAX];
    enum err e = name != NULL ? membership_check_name(name, errmsg) : ERR_OK;
    if (e != ERR_OK) {
        goto done;
    }
    if (initial.address == NULL) {
        e = find_local_address(token, own, errmsg);
        initial.address = own;
        if (e != ERR_OK) {
            goto done;
        }
    }
    e = initial_config_write(&initial, &config, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = provision_check_not_removed(config.data_dir, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    bool has_joined = provision_has_joined(&config, token, name), changed = false;
    if (!has_joined) {
        e = provision_prepare_join(initial.data_dir, token, name, &changed, errmsg);
        if (e != ERR_OK) {
            goto done;
        }
    }
    if (cli->output == OUTPUT_JSON) {
        initial_config_print_json(cli, &initial, NULL, changed);
    } else if (has_joined) {
        puts("This host has already joined the cluster.");
    } else {
        printf("This host will join the cluster when its node first starts.\n"
               "Configuration:  %s\n"
               "Data directory: %s\n\n",
               initial.path, initial.data_dir);
        initial_config_print_start_hint(&initial);
    }
done:
    config_close(&config);
    return e;
}

/* Implements --refresh. */
static enum err refresh_member(const struct cli *cli, const struct initial_config *initial,
                               const char *token, struct errmsg *errmsg)
{
    struct config config = {0};
    enum err e = node_config_load(initial->path, initial->data_dir, &config, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = paths_become_owner(config.data_dir, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    e = provision_refresh(&config, token, errmsg);
    if (e != ERR_OK) {
        goto done;
    }
    if (cli->output == OUTPUT_JSON) {
        client_print_changed(cli, true);
    } else {
        printf("Updated the member list of %s. Start the node.\n", config.id);
    }
done:
    config_close(&config);
    return e;
}

int cmd_join(struct cli *cli, int argc, char **argv)
{
    struct initial_config initial = {.port = INITIAL_PORT};
    const char *name = NULL, *port = NULL;
    bool refresh = false;
    const struct flag flags[] = {
        {"address", 'a', "IP", "address at which other hosts reach this host (default: detected)",
         &initial.address, NULL},
        {"listen", 0, "IP", "listen address, if it differs from --address because of NAT",
         &initial.listen, NULL},
        {"name", 0, "NAME", "node name (default: assigned by the cluster, e.g. n2)", &name, NULL},
        {"port", 0, "PORT", "client port; peers and HTTP use the next two (default: 7117)", &port,
         NULL},
        {"config", 'c', "FILE", "configuration file to write (default: /etc/moonkeeper/node.lua)",
         &initial.path, NULL},
        {"data-dir", 0, "DIR", "data directory (default: /var/lib/moonkeeper)", &initial.data_dir,
         NULL},
        {"insecure", 0, NULL, "disable TLS and authentication; must match the cluster", NULL,
         &initial.insecure},
        {"refresh", 0, NULL, "update the member list of a stopped member, keeping its data", NULL,
         &refresh},
    };
    const struct usage usage = {
        .synopsis = "join TOKEN",
        .description =
            "Create the configuration and data directory for joining a cluster, using a token\n"
            "from moonkeeper invite. Does not start the node. The node joins when it first\n"
            "starts and becomes a voter once it has caught up.\n\n"
            "Pass \"-\" to read TOKEN from stdin, since arguments are visible to other users.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 1,
        .arguments_max = 1,
    };
    int exit_code;
    uint64_t port_number = INITIAL_PORT;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    if (port != NULL &&
        (!cli_parse_number(port, INITIAL_PORT_MAX, &port_number) || port_number == 0)) {
        return cli_usage_error(cli, "invalid --port \"%s\"", port);
    }
    const bool describes_new_node = initial.address != NULL || initial.listen != NULL ||
                                    name != NULL || port != NULL || initial.insecure;
    if (refresh && describes_new_node) {
        return cli_usage_error(cli, "--refresh can be combined only with --config and --data-dir");
    }
    initial.port = (uint16_t)port_number;
    struct buffer text = {0}, token = {0};
    struct errmsg errmsg = {""};
    exit_code = cli_read_argument(cli, argv[0], &text);
    if (exit_code != EXIT_OK) {
        return exit_code;
    }
    struct bytes parsed;
    struct errmsg reason;
    enum err e = credential_text_parse_join_token(buffer_bytes(&text), &parsed, &reason);
    buffer_add_bytes(&token, parsed);
    buffer_close(&text);
    if (e != ERR_OK) {
        err_format(&errmsg, e, "invalid join token: %s; create a token with moonkeeper invite",
                   reason.text);
    } else if (refresh) {
        e = refresh_member(cli, &initial, buffer_text(&token), &errmsg);
    } else {
        e = prepare_new_node(cli, initial, buffer_text(&token), name, &errmsg);
    }
    exit_code = e == ERR_OK ? EXIT_OK : cli_fail(cli, e, errmsg.text, NULL);
    buffer_close(&token);
    return exit_code;
}

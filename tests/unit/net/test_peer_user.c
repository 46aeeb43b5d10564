/* Identification of the local user at the other end of a TCP connection. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <unistd.h>

#include "net/peer_user.h"

struct connection {
    int client, server;
    struct sockaddr_in source;
};

static int listen_at(struct sockaddr_in *address)
{
    socklen_t size = sizeof *address;
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    assert_int_equal(bind(fd, (struct sockaddr *)address, size), 0);
    assert_int_equal(listen(fd, 1), 0);
    assert_int_equal(getsockname(fd, (struct sockaddr *)address, &size), 0);
    return fd;
}

static struct connection open_connection(void)
{
    const struct sockaddr_in any_port = {.sin_family = AF_INET,
                                         .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    struct sockaddr_in address = any_port;
    socklen_t size = sizeof address;
    int listener = listen_at(&address);
    struct connection c = {.client = socket(AF_INET, SOCK_STREAM, 0)};
    /* An explicit bind reserves a source port that no other connection shares. */
    assert_int_equal(bind(c.client, (const struct sockaddr *)&any_port, size), 0);
    assert_int_equal(connect(c.client, (struct sockaddr *)&address, size), 0);
    c.server = accept(listener, (struct sockaddr *)&c.source, &size);
    close(listener);
    return c;
}

static void client_is_identified_until_it_closes(void **state)
{
    (void)state;
    struct connection c = open_connection();
    assert_true(peer_is_owner(c.server));
    shutdown(c.client, SHUT_WR);
    assert_true(peer_is_owner(c.server));
    close(c.client);
    assert_false(peer_is_owner(c.server));
    close(c.server);
}

static void listener_on_the_source_port_is_not_the_client(void **state)
{
    (void)state;
    struct connection c = open_connection();
    /* A socket in repair mode closes silently. The server is left with a connection that has no
     * local client socket, exactly as for a remote client. Requires CAP_NET_ADMIN. */
    int failed = setsockopt(c.client, IPPROTO_TCP, TCP_REPAIR, &(int){1}, sizeof(int));
    close(c.client);
    if (failed != 0) {
        close(c.server);
        skip();
    }
    int listener = listen_at(&c.source);
    assert_false(peer_is_owner(c.server));
    close(listener);
    close(c.server);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(client_is_identified_until_it_closes),
        cmocka_unit_test(listener_on_the_source_port_is_not_the_client),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}

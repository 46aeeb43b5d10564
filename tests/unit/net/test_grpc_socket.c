/* Tests the order in which gRPC connections run their steps. */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cmocka.h>

#include "net/http/grpc_socket.h"

struct client {
    share_id user;
    struct bufferevent *bev;
    struct grpc_socket *socket;
    int fd;
    unsigned steps;
};

/* Makes the step use up the time of a round. */
static bool on_usage(void *ctx, const struct grpc_usage *usage)
{
    (void)usage;
    struct client *c = ctx;
    const struct clock_port clock = loop_clock();
    for (uint64_t end_us = clock_now_us(&clock) + 2000; clock_now_us(&clock) < end_us;) {
    }
    c->steps++;
    return true;
}

static void on_output(void *ctx)
{
    (void)ctx;
}

/* A new socket is scheduled for its first step. */
static void client_open(struct client *c, struct loop *loop, struct grpc_steps *steps)
{
    int fds[2];
    assert_int_equal(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, fds), 0);
    c->fd = fds[0];
    c->bev = bufferevent_socket_new(loop_base(loop), fds[1], BEV_OPT_CLOSE_ON_FREE);
    c->socket = grpc_socket_new(&(struct grpc_socket_options){
        .steps = steps,
        .bev = c->bev,
        .user = &c->user,
        .session = {.header_bytes_max = 1024, .ctx = c, .on_output = on_output},
        .on_usage = on_usage,
    });
}

static void connections_of_one_user_do_not_delay_another_user(void **state)
{
    (void)state;
    enum { GREEDY = 10 };
    struct client clients[GREEDY + 1] = {0};
    struct loop *loop = loop_new();
    struct grpc_steps *steps = grpc_steps_new(loop);
    for (int i = 0; i <= GREEDY; i++) {
        clients[i].user = i < GREEDY ? 100 : 200;
        client_open(&clients[i], loop, steps);
    }
    loop_round(loop, 0);
    loop_round(loop, 0);
    for (int i = 0; i <= GREEDY; i++) {
        assert_int_equal(clients[i].steps, i == 0 || i == GREEDY);
        grpc_socket_free(clients[i].socket);
        bufferevent_free(clients[i].bev);
        close(clients[i].fd);
    }
    grpc_steps_free(steps);
    loop_free(loop);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(connections_of_one_user_do_not_delay_another_user),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}

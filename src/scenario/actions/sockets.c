/* Actions that connect mock TCP and UDP servers to simulated nodes. See sim/sim_sockets.h. */
#include "scenario/actions/actions.h"
#include "wire/reader.h"

/* node_serve_sockets [cluster, node, handler] */
void action_serve_sockets(struct test_request *request)
{
    struct target *t = request->cluster->target;
    if (t->vtable->serve_sockets == NULL) {
        test_request_fail(request, ERR_INVALID,
                          "mock TCP and UDP servers require simulation: use t.requires(\"sim\")");
        return;
    }
    const struct mock_handler handler = action_next_handler(request);
    t->vtable->serve_sockets(t, request->node, &handler);
    test_request_reply_nil(request);
}

/* node_socket_input [cluster, node, connection, "accept" | "data" | "end" | "fail", data] */
void action_socket_input(struct test_request *request)
{
    static const char *const names[] = {[SIM_SOCKET_ACCEPT] = "accept",
                                        [SIM_SOCKET_DATA] = "data",
                                        [SIM_SOCKET_END] = "end",
                                        [SIM_SOCKET_FAIL] = "fail"};
    struct target *t = request->cluster->target;
    uint64_t connection = read_u64(&request->params);
    struct bytes name = read_str_or_bin(&request->params, TEST_REQUEST_NAME_MAX);
    struct bytes data = read_str_or_bin(&request->params, SOCKET_CHUNK_BYTES);
    if (request->params.err != ERR_OK || t->vtable->socket_input == NULL) {
        test_request_reply(request, ERR_INVALID, NULL, (struct bytes){0});
        return;
    }
    enum err e = ERR_INVALID; /* if the name is unknown */
    for (size_t i = 0; i < sizeof names / sizeof *names; i++) {
        if (bytes_is(name, names[i])) {
            e = t->vtable->socket_input(t, request->node, connection, (enum sim_socket_input)i,
                                        data);
        }
    }
    test_request_reply(request, e, NULL, (struct bytes){0});
}

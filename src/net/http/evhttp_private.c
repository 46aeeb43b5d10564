#include "net/http/evhttp_private.h"

#include <event2/bufferevent.h>
#include <event2/event.h>

#include "base/assert.h"

struct evhttp_connection *evhttp_private_connection(struct bufferevent *bev)
{
    void *connection = NULL;
    bufferevent_getcb(bev, NULL, NULL, NULL, &connection);
    ASSERT(connection != NULL);
    return connection;
}

void evhttp_private_watch_eof(struct bufferevent *bev)
{
    /* evhttp watches for EOF only once it writes a response. Do as it does then: read, but without
     * the callback that would parse a pipelined request. */
    bufferevent_event_cb on_event;
    void *ctx;
    bufferevent_getcb(bev, NULL, NULL, &on_event, &ctx);
    bufferevent_setcb(bev, NULL, NULL, on_event, ctx);
    bufferevent_enable(bev, EV_READ);
}

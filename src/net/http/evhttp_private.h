/* Accesses the callbacks that evhttp installs on its bufferevents. libevent does not document them,
 * so review this file for each new version. */
#ifndef MK_NET_HTTP_EVHTTP_PRIVATE_H
#define MK_NET_HTTP_EVHTTP_PRIVATE_H

struct bufferevent;
struct evhttp_connection;

/* Returns the owner of bev. evhttp must have finished accepting the connection. */
struct evhttp_connection *evhttp_private_connection(struct bufferevent *bev);
/* Makes evhttp notice a disconnect while a request awaits its response. */
void evhttp_private_watch_eof(struct bufferevent *bev);

#endif

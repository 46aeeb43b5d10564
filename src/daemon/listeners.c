#include "daemon/listeners.h"

#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "daemon/addresses.h"

static enum err open_listener(const struct daemon_listeners_options *o,
                              const struct rpc_server_options *server, struct daemon_listener *l,
                              struct errmsg *errmsg)
{
    const struct rpc_server_callbacks callbacks = {.ctx = &l->clients,
                                                   .on_request = daemon_clients_on_request,
                                                   .on_drain = daemon_clients_on_drain};
    l->clients.access = o->access;
    return rpc_server_open(o->loop, server, &callbacks, o->log, &l->server, errmsg);
}

/* Opens the local client socket, accessible only to root and the node's user. */
static enum err open_local(const struct daemon_listeners_options *o, struct daemon_listener *l,
                           struct errmsg *errmsg)
{
    enum { LOCAL_CONNECTIONS_MAX = 64 };
    struct rpc_server_options server = {.frame_bytes_max = o->port.frame_bytes_max,
                                        .connections_max = LOCAL_CONNECTIONS_MAX,
                                        .budget = o->port.budget};
    struct errmsg reason = {""};
    enum err e = daemon_local_address(o->data_dir, &server.listen, &reason);
    if (e == ERR_INVALID) { /* Test directories can exceed the socket path limit. */
        log_warn(o->log, "local client socket disabled", log_text("reason", reason.text));
        return ERR_OK;
    }
    l->clients.is_local = true;
    if (e != ERR_OK) {
        return err_format(errmsg, e, "%s", reason.text);
    }
    return open_listener(o, &server, l, errmsg);
}

/* Returns true if systemd has created /run/moonkeeper for this node's account. */
static bool owns_runtime_directory(void)
{
    struct stat directory;
    return getenv("RUNTIME_DIRECTORY") != NULL && stat("/run/moonkeeper", &directory) == 0 &&
           directory.st_uid == geteuid();
}

/* Opens the job socket, the endpoint of programs that run under other accounts
 * (moonkeeper.util.account). A node that does not run under systemd has none. */
static enum err open_jobs(const struct daemon_listeners_options *o, struct daemon_listener *l,
                          struct errmsg *errmsg)
{
    enum { JOB_CONNECTIONS_MAX = 256 };
    static const char path[] = "/run/moonkeeper/jobs.sock";
    if (!owns_runtime_directory()) {
        return ERR_OK;
    }
    struct rpc_server_options server = {
        .frame_bytes_max = o->port.frame_bytes_max,
        .connections_max = JOB_CONNECTIONS_MAX,
        .authenticator = daemon_access_job_authenticator(o->access),
        .budget = o->port.budget,
        .admission = o->port.admission,
    };
    l->clients.is_for_jobs = true;
    enum err e = address_from_path(path, &server.listen, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    e = open_listener(o, &server, l, errmsg);
    if (e != ERR_OK) {
        return e;
    }
    /* Any account may connect. The job authenticator decides what it may do. */
    if (chmod(path, 0666) != 0) {
        return err_format(errmsg, ERR_IO, "cannot change the mode of %s", path);
    }
    return ERR_OK;
}

enum err daemon_listeners_open(const struct daemon_listeners_options *options,
                               struct daemon_listeners *out, struct errmsg *errmsg)
{
    enum err e = open_listener(options, &options->port, &out->port, errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    e = open_local(options, &out->local, errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    e = open_jobs(options, &out->jobs, errmsg);
    if (e != ERR_OK) {
        goto fail;
    }
    return ERR_OK;

fail:
    daemon_listeners_close(out);
    return e;
}

void daemon_listeners_set_reload(struct daemon_listeners *l, struct daemon_reload *reload)
{
    l->port.clients.reload = l->local.clients.reload = l->jobs.clients.reload = reload;
}

void daemon_listeners_close(struct daemon_listeners *l)
{
    rpc_server_close(l->port.server);
    rpc_server_close(l->jobs.server);
    if (l->local.server != NULL) {
        unlink(rpc_server_address(l->local.server)->host);
        rpc_server_close(l->local.server);
    }
    l->port.server = l->local.server = l->jobs.server = NULL;
}

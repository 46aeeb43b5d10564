/* Script reloading for simulated nodes. */
#include <stdlib.h>

#include "base/alloc.h"
#include "scenario/sim/internal.h"
#include "wire/writer.h"

void target_sim_list_scripts(const struct target_options *o,
                             struct script_app out[TARGET_SCRIPTS_MAX])
{
    for (uint32_t i = 0; i < o->scripts_count; i++) {
        out[i] = (struct script_app){.name = o->scripts[i].name,
                                     .path = o->scripts[i].path,
                                     .config = buffer_bytes(&o->scripts[i].config),
                                     .lua_path_extra = o->scripts[i].lua_path,
                                     .lint = true};
    }
}

struct pending_reload {
    struct target_sim *target;
    node_reply_fn reply;
    void *ctx;
};

/* Replies like the method "reload" (daemon/reload.h). Only scripts change in a simulation, so no
 * setting requires a restart. */
static void on_reloaded(void *ctx, enum err err, const char *message, struct bytes results)
{
    struct pending_reload *pending = ctx;
    struct buffer reply = {0};
    pending->target->stage->wake_driver = true;
    if (err == ERR_OK) {
        write_map(&reply, 2);
        write_text(&reply, "apps");
        write_raw(&reply, results);
        write_text(&reply, "restart");
        write_array(&reply, 0);
    }
    pending->reply(
        pending->ctx,
        &(struct node_reply){.err = err, .message = message, .result = buffer_bytes(&reply)});
    buffer_close(&reply);
    free(pending);
}

void target_sim_reload(struct target *target, uint32_t node, const struct target_options *scripts,
                       bool force, node_reply_fn reply, void *ctx)
{
    struct target_sim *t = target_sim_of(target);
    struct sim_process *p = target_sim_process(t, node);
    cluster_note(t->cluster, node - 1, "reloads");
    if (scripts != NULL) {
        target_sim_list_scripts(scripts, t->reloaded[node - 1]);
        sim_process_set_scripts(p, t->reloaded[node - 1], scripts->scripts_count);
    }
    struct pending_reload *pending = NEW(struct pending_reload);
    *pending = (struct pending_reload){.target = t, .reply = reply, .ctx = ctx};
    if (!sim_process_reload(p, force, on_reloaded, pending)) {
        free(pending);
        reply(ctx, &(struct node_reply){.err = ERR_UNREACHABLE, .message = "node is not running"});
    }
}

#include "swarm/alerts.h"

#include <inttypes.h>
#include <jansson.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "base/text.h"
#include "node/node_internal.h"
#include "sim/http_servers.h"
#include "wire/view.h"
#include "wire/writer.h"

/* ---- faults of the receiver ------------------------------------------------------------------ */

static bool is_isolated(const struct alerts *a, uint32_t host)
{
    for (uint32_t peer = 0; peer < cluster_nodes(a->cluster); peer++) {
        if (peer != host && !sim_net_is_cut(cluster_net(a->cluster), host, peer)) {
            return false;
        }
    }
    return true;
}

static bool can_reach_receiver(const struct alerts *a, uint32_t host)
{
    return !a->shares_network || !is_isolated(a, host);
}

void alerts_poll(struct alerts *a)
{
    /* On average, an outage lasts 3 s, and begins 5 s after the previous one. */
    if (rng_chance(&a->rng, a->is_down ? 0.033 : 0.02)) {
        a->is_down = !a->is_down;
    }
    struct http_server_rule rule = {.url = "http://alerts.example/",
                                    .statuses = {200},
                                    .statuses_count = 1,
                                    .latency = {.min_us = 1000, .max_us = 50000},
                                    .failure_rate = a->is_faulty ? 0.2 : 0,
                                    .down = a->is_faulty && a->is_down};
    for (uint32_t host = 0; host < cluster_nodes(a->cluster); host++) {
        rule.blocked_hosts |= (uint32_t)!can_reach_receiver(a, host) << host;
    }
    http_servers_define(cluster_http_servers(a->cluster), &rule);
}

void alerts_init(struct alerts *a, struct cluster *c, uint64_t seed)
{
    *a = (struct alerts){.cluster = c};
    rng_seed(&a->rng, seed);
    a->shares_network = rng_chance(&a->rng, 0.5);
    alerts_poll(a);
}

/* ---- messages -------------------------------------------------------------------------------- */

/* The fields of an event that the check needs. */
struct message {
    char event[32], node[16], code[32], subject[ALERT_SUBJECT_MAX];
    bool is_resolved;
};

/* In this mode, a problem without a subject concerns a host, and any other concerns the cluster. */
static bool has_subject(const struct alert *alert, const char *subject, uint32_t host)
{
    return strcmp(alert->subject, subject) == 0 && (subject[0] != 0 || alert->host == host);
}

static void receive(struct alerts *a, const struct message *m)
{
    const uint32_t host = (uint32_t)strtoul(m->node + 1, NULL, 10) - 1;
    a->messages++;
    if (strcmp(m->event, "quorum_lost") == 0 || strcmp(m->event, "quorum_regained") == 0) {
        a->has_lost_quorum[host] = strcmp(m->event, "quorum_lost") == 0;
    }
    if (strcmp(m->event, "health_change") != 0) {
        return;
    }
    const enum problem_code code = problem_find_code(m->code);
    struct alert *alert = a->last;
    while (alert < a->last + a->count &&
           (alert->code != code || !has_subject(alert, m->subject, host))) {
        alert++;
    }
    if (alert == a->last + a->count) {
        ASSERT(++a->count <= ALERTS_MAX);
    }
    *alert = (struct alert){.code = code, .host = host, .is_resolved = m->is_resolved};
    text_copy(alert->subject, sizeof alert->subject, m->subject);
}

/* A summary has only the ID and the text of an event, so the rest comes from the outbox. */
static void receive_part(struct alerts *a, struct node *leader, const char *id)
{
    char key[256];
    snprintf(key, sizeof key, "notify/events/%s", id);
    struct buffer args = {0}, item = {0};
    write_map(&args, 1);
    write_text_field(&args, "key", key);
    const struct machine_query query = {.machine = bytes_of_string("kv"),
                                        .name = bytes_of_string("get"),
                                        .args = buffer_bytes(&args)};
    struct errmsg errmsg;
    const enum err err = machines_query(node_machines(leader), &query, &item, &errmsg);
    ASSERT(err == ERR_OK);
    const struct bytes event = view_get(buffer_bytes(&item), "value");
    const struct bytes details = view_get(event, "details");
    ASSERT(event.size > 0);
    struct message m = {.is_resolved = view_bool(details, "resolved")};
    view_text(event, "event", m.event, sizeof m.event);
    view_text(event, "observed_by", m.node, sizeof m.node);
    view_text(details, "code", m.code, sizeof m.code);
    view_text(details, "subject", m.subject, sizeof m.subject);
    receive(a, &m);
    buffer_close(&item);
    buffer_close(&args);
}

static void copy_field(const json_t *object, const char *name, char *out, size_t capacity)
{
    const char *text = json_string_value(json_object_get(object, name));
    text_copy(out, capacity, text != NULL ? text : "");
}

static void receive_body(struct alerts *a, struct node *leader, const json_t *body)
{
    const int64_t token = json_integer_value(json_object_get(body, "token"));
    if (token != 0 && token < a->token) { /* A direct message has the token 0. */
        return;
    }
    a->token = token != 0 ? token : a->token;
    const json_t *parts = json_object_get(body, "events");
    for (size_t i = 0; i < json_array_size(parts); i++) {
        receive_part(a, leader, json_string_value(json_object_get(json_array_get(parts, i), "id")));
    }
    const json_t *details = json_object_get(body, "details");
    struct message m = {.is_resolved = json_is_true(json_object_get(details, "resolved"))};
    copy_field(body, "event", m.event, sizeof m.event);
    copy_field(body, "node", m.node, sizeof m.node);
    copy_field(details, "code", m.code, sizeof m.code);
    copy_field(details, "subject", m.subject, sizeof m.subject);
    receive(a, &m);
}

static void read_requests(struct alerts *a, struct node *leader)
{
    const struct http_servers *servers = cluster_http_servers(a->cluster);
    for (; a->requests_read < http_servers_count(servers); a->requests_read++) {
        const struct http_received *request = http_servers_received(servers, a->requests_read);
        if (request->is_served) {
            json_t *body = json_loadb(request->body, request->body_size, 0, NULL);
            ASSERT(body != NULL);
            receive_body(a, leader, body);
            json_decref(body);
        }
    }
}

/* ---- comparison ------------------------------------------------------------------------------ */

/* Returns true if an alert stands for a problem. The critical problems of a host are one outage. */
static bool covers(const struct alert *alert, const struct problem *p, uint32_t host)
{
    if (alert->is_resolved || !has_subject(alert, p->subject, host)) {
        return false;
    }
    const bool is_critical = problem_kinds[alert->code].severity == SEVERITY_CRITICAL;
    return p->subject[0] != 0 || alert->code == p->code ||
           (is_critical && p->severity == SEVERITY_CRITICAL);
}

/* The problems of the nodes that the leader can ask for their status. */
struct survey {
    bool is_known[SIM_NET_HOSTS_MAX];
    struct problems problems[SIM_NET_HOSTS_MAX];
};

static bool is_justified(const struct alerts *a, const struct survey *s, const struct alert *alert)
{
    for (uint32_t host = 0; host < cluster_nodes(a->cluster); host++) {
        for (uint32_t i = 0; i < s->problems[host].count; i++) {
            const struct problem *p = &s->problems[host].at[i];
            if (covers(alert, p, host) || (has_subject(alert, p->subject, host) &&
                                           problem_is_successor(p->code, alert->code))) {
                return true;
            }
        }
    }
    return !s->is_known[alert->host];
}

static bool is_announced(const struct alerts *a, const struct problem *p, uint32_t host)
{
    for (uint32_t i = 0; i < a->count; i++) {
        if (covers(&a->last[i], p, host)) {
            return true;
        }
    }
    return false;
}

static bool compare_problems(const struct alerts *a, const struct survey *s, struct buffer *out)
{
    for (uint32_t i = 0; i < a->count; i++) {
        const struct alert *alert = &a->last[i];
        if (!alert->is_resolved && !is_justified(a, s, alert)) {
            buffer_add_format(out, "n%" PRIu32 ": %s \"%s\" has ended without a resolution",
                              alert->host + 1, problem_kinds[alert->code].code, alert->subject);
            return false;
        }
    }
    for (uint32_t host = 0; host < cluster_nodes(a->cluster); host++) {
        for (uint32_t i = 0; i < s->problems[host].count; i++) {
            const struct problem *p = &s->problems[host].at[i];
            if (p->severity != SEVERITY_WARNING && !is_announced(a, p, host)) {
                buffer_add_format(out, "n%" PRIu32 ": the last message does not report: %s",
                                  host + 1, p->cause);
                return false;
            }
        }
    }
    return true;
}

static bool compare_quorum(const struct alerts *a, uint32_t host, struct buffer *out)
{
    struct node *node = sim_process_node(cluster_host(a->cluster, host));
    /* As documented, a node does not report the loss of a quorum that it has never had. */
    if (node == NULL || node->hook_events.leaders_found == 0 || !can_reach_receiver(a, host)) {
        return true;
    }
    if (a->has_lost_quorum[host] == health_has_leader(node)) {
        buffer_add_format(out, "the last message wrongly says that n%" PRIu32 " has %s quorum",
                          host + 1, a->has_lost_quorum[host] ? "no" : "a");
        return false;
    }
    return true;
}

bool alerts_are_true(struct alerts *a, struct buffer *out)
{
    const uint32_t leader = cluster_leader(a->cluster);
    if (leader == CLUSTER_NO_HOST ||
        !node_has_caught_up(sim_process_node(cluster_host(a->cluster, leader)))) {
        buffer_add_format(out, "there is no leader");
        return false;
    }
    read_requests(a, sim_process_node(cluster_host(a->cluster, leader)));
    struct survey survey = {0};
    bool is_true = true;
    for (uint32_t host = 0; host < cluster_nodes(a->cluster); host++) {
        struct sim_process *process = cluster_host(a->cluster, host);
        survey.is_known[host] = sim_process_running(process) && !is_isolated(a, host);
        if (survey.is_known[host]) {
            node_check_health(sim_process_node(process), &survey.problems[host]);
        }
        is_true = is_true && compare_quorum(a, host, out);
    }
    is_true = is_true && compare_problems(a, &survey, out);
    for (uint32_t host = 0; host < cluster_nodes(a->cluster); host++) {
        problems_close(&survey.problems[host]);
    }
    return is_true;
}

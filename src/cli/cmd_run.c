/* moonkeeper run: a service whose leases end with it. The program speaks to the cluster by an address
 * of its own (run_proxy.h), which names the run in each request. Leases from there belong to the group of
 * that name, and are revoked when nothing of the program lives any more. */
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "base/alloc.h"
#include "cli/cli.h"
#include "cli/client.h"
#include "cli/hold.h"
#include "cli/member_check.h"
#include "cli/read_file.h"
#include "cli/run_proxy.h"
#include "os/system_entropy.h"
#include "wire/view.h"
#include "wire/writer.h"

enum {
    STOP_MS = 5000,
    LOOK_US = 1000000,    /* how often a node is asked for the members: one that hangs is left */
    LOOK_MAX_US = 500000, /* the watchdog waits meanwhile */
    TICK_US = 1000000,    /* how old a feeding may be when it is read */
    CLOSED_US = 20000,    /* how often a watchdog that may end is looked at */
    RELEASE_US = 10000000,
    COMMAND_BYTES_MAX = 4 << 20,
};

/* Speaks the kernel's protocol by a pipe: each byte feeds it, and it ends when the pipe is closed
 * after a V; "Ctimeout=30\n" sets the time in seconds, as what is an ioctl for a device cannot be
 * done to a pipe. */
struct watchdog {
    const char *path; /* NULL: none */
    bool is_ours;     /* we have made it, and remove it */
    int fd;           /* -1: none */
    int writer;       /* ours, so that the pipe does not end; -1: none */
    uint64_t timeout_us;
    uint64_t looked_us; /* what is read was written after this */
    bool may_end;       /* the last byte was V: it ends if the pipe is closed now */
    char command[32];   /* "Ctime..." */
    size_t command_size;
};

struct run {
    struct hold hold;
    struct run_proxy *proxy;
    struct member_check member_check;
    struct watchdog watchdog;
    uint64_t look_us;
    bool has_met; /* a node has answered: there may be leases */
    char name[24];
    char http[ADDRESS_TEXT_MAX];
};

/* ---- the watchdog --------------------------------------------------------------------------- */

static int open_watchdog(const struct cli *cli, struct watchdog *w)
{
    char why[400];
    struct stat file;
    if (w->path == NULL) {
        return EXIT_OK;
    }
    w->is_ours = mkfifo(w->path, 0600) == 0;
    if (!w->is_ours && errno != EEXIST) {
        snprintf(why, sizeof why, "cannot make the pipe %s: %s", w->path, strerror(errno));
        return cli_fail(cli, ERR_IO, why, NULL);
    }
    /* Looked at first: who opens the kernel's own watchdog starts it, and it restarts the machine. */
    bool is_pipe = stat(w->path, &file) == 0 && S_ISFIFO(file.st_mode);
    w->fd = is_pipe ? open(w->path, O_RDONLY | O_NONBLOCK | O_CLOEXEC) : -1;
    w->writer = w->fd >= 0 ? open(w->path, O_WRONLY | O_NONBLOCK | O_CLOEXEC) : -1;
    if (w->writer < 0) {
        snprintf(why, sizeof why, "cannot use %s as a watchdog: %s", w->path,
                 is_pipe ? strerror(errno) : "it is there, and no pipe");
        return cli_fail(cli, ERR_IO, why, "--watchdog with a path where nothing is yet");
    }
    return EXIT_OK;
}

static void take_command(struct watchdog *w)
{
    uint64_t seconds;
    w->command[w->command_size] = 0;
    w->command_size = 0;
    const char *number = strchr(w->command, '=');
    if (strncmp(w->command, "Ctimeout=", 9) == 0 && cli_parse_number(number + 1, 65535, &seconds) &&
        seconds > 0) {
        w->timeout_us = seconds * 1000000;
    } else if (hold_may_talk()) {
        fprintf(stderr, "moonkeeper: the watchdog does not understand \"%s\"\n", w->command);
    }
}

/* Returns whether it is at work, if anything was said. */
static bool take_byte(struct watchdog *w, char byte, bool works)
{
    if (w->command_size > 0 || byte == 'C') {
        if (byte == '\n' || w->command_size == sizeof w->command - 1) {
            take_command(w);
        } else {
            w->command[w->command_size++] = byte;
        }
        return true;
    }
    w->may_end = byte == 'V' || (w->may_end && byte == '\n');
    return byte != '\n' || works;
}

/* Has nobody else the pipe open? */
static bool is_closed(struct watchdog *w)
{
    char path[64];
    struct pollfd p = {.fd = w->fd, .events = POLLIN};
    close(w->writer);
    bool closed = poll(&p, 1, 0) > 0 && p.revents == POLLHUP;
    snprintf(path, sizeof path, "/proc/self/fd/%d", w->fd); /* another may have its name */
    w->writer = open(path, O_WRONLY | O_NONBLOCK | O_CLOEXEC);
    return closed;
}

/* We may have been stopped, so what is read counts from when there was nothing. */
static void look_after_watchdog(struct run *r)
{
    struct watchdog *w = &r->watchdog;
    uint64_t now_us = retry_now_us();
    bool works = r->hold.until_us != UINT64_MAX, was_fed = false;
    char text[256];
    for (ssize_t got; w->fd >= 0 && (got = read(w->fd, text, sizeof text)) > 0;) {
        for (ssize_t i = 0; i < got; i++) {
            works = take_byte(w, text[i], works);
        }
        was_fed = true;
    }
    if (was_fed) {
        r->hold.until_us = works ? w->looked_us + w->timeout_us : UINT64_MAX;
    }
    if (w->may_end && is_closed(w)) {
        w->may_end = false;
        r->hold.until_us = UINT64_MAX;
    }
    w->looked_us = now_us;
}

/* ---- the cluster ---------------------------------------------------------------------------- */

static enum err look(struct run *r, uint64_t time_us, struct why *why)
{
    struct buffer members = {0};
    uint64_t now_us = retry_now_us();
    enum err e = retry_call(r->hold.retry, "members", bytes_of(NULL, 0), now_us + time_us, &members,
                            NULL, why);
    if (e == ERR_OK) {
        struct bytes confirmed =
            member_check_filter(&r->member_check, r->hold.cli, buffer_bytes(&members));
        if (!run_proxy_set_members(r->proxy, confirmed) && !r->has_met && hold_may_talk()) {
            fprintf(stderr, "moonkeeper: no node has an HTTP address that other hosts reach; set "
                            "http in their configuration, as in http = \"10.0.0.1:7119\"\n"
                            "moonkeeper: if a member was removed, run moonkeeper users refresh\n");
        }
        r->has_met = true;
    }
    r->look_us = now_us + LOOK_US;
    buffer_close(&members);
    return e;
}

static void keep(struct hold *h)
{
    struct run *r = (struct run *)h;
    struct why why = {""};
    look_after_watchdog(r);
    if (retry_now_us() >= r->look_us) {
        look(r, LOOK_MAX_US, &why);
    }
    h->next_us = retry_now_us() + (r->watchdog.may_end ? CLOSED_US : TICK_US);
}

/* The program may begin while nobody can be reached: to wait is its own work. */
static enum err acquire(struct hold *h, struct why *why)
{
    struct run *r = (struct run *)h;
    enum err e = look(r, LOOK_MAX_US, why);
    if (e != ERR_OK && !retry_passes(e)) {
        return e;
    }
    if (e != ERR_OK && hold_may_talk()) {
        fprintf(stderr, "moonkeeper: no node answers yet (%s); the program begins without\n",
                why->text);
    }
    h->until_us = UINT64_MAX;
    r->watchdog.looked_us = retry_now_us();
    hold_set(h, "MOONKEEPER_HTTP", r->http);
    if (r->watchdog.path != NULL) {
        hold_set(h, "MOONKEEPER_WATCHDOG", r->watchdog.path);
    }
    return ERR_OK;
}

/* ---- its leases ----------------------------------------------------------------------------- */

/* Some of them; *ended: all. */
static enum err end_some(struct run *r, uint64_t deadline_us, bool *ended, struct why *why)
{
    struct buffer params = {0}, result = {0};
    write_array(&params, 3);
    write_text(&params, "kv");
    write_text(&params, "lease_revoke");
    write_map(&params, 1);
    write_text_field(&params, "group", r->name);
    enum err e = retry_call(r->hold.retry, "propose", buffer_bytes(&params), deadline_us, &result,
                            NULL, why);
    *ended = view_bool(buffer_bytes(&result), "ended");
    buffer_close(&params);
    buffer_close(&result);
    return e;
}

static void end_leases(struct run *r)
{
    struct why why = {""};
    uint64_t deadline_us = retry_now_us() + RELEASE_US;
    bool ended;
    enum err e;
    do {
        e = end_some(r, deadline_us, &ended, &why);
    } while (e == ERR_OK && !ended);
    if (e != ERR_OK && hold_may_talk()) {
        fprintf(stderr, "moonkeeper: the program's leases end by their time, not now: %s\n",
                why.text);
    }
}

static void release(struct hold *h)
{
    struct run *r = (struct run *)h;
    run_proxy_stop(r->proxy);
    r->proxy = NULL;
    if (r->has_met) {
        end_leases(r);
    }
}

/* ---- if we are killed ----------------------------------------------------------------------- */

/* We are started once more then, as we were, to end the leases of the run that this names. The
 * program does not get it. */
#define OVER "MOONKEEPER_RUN_IS_OVER"

/* Our own arguments, as they were. NULL: they are not known. */
static const char *const *own_arguments(void)
{
    static struct buffer text; /* these two: until the end */
    static const char **list;
    size_t count = 0;
    if (read_file("/proc/self/cmdline", COMMAND_BYTES_MAX, &text, NULL) != ERR_OK) {
        return NULL;
    }
    const char *end = (const char *)text.data + text.size;
    list = alloc_zeroed(text.size + 1, sizeof *list);
    for (const char *at = (const char *)text.data; at < end; at += strlen(at) + 1) {
        list[count++] = at;
    }
    return list;
}

static int end_in_place(struct run *r, const char *name)
{
    snprintf(r->name, sizeof r->name, "%s", name);
    r->hold.retry = retry_new(r->hold.cli, -1);
    end_leases(r);
    retry_free(r->hold.retry);
    return EXIT_OK;
}

/* ---- the verb ------------------------------------------------------------------------------- */

/* "--host={http}" */
static char *fill_in(const char *argument, const char *name, const char *value)
{
    struct buffer out = {0};
    for (const char *at; (at = strstr(argument, name)) != NULL; argument = at + strlen(name)) {
        buffer_add(&out, argument, (size_t)(at - argument));
        buffer_add_bytes(&out, bytes_of_string(value));
    }
    buffer_add(&out, argument, strlen(argument) + 1);
    return (char *)out.data;
}

/* argv is ours until we end. */
static int fill_in_all(const struct run *r, char **argv)
{
    for (int i = 0; argv[i] != NULL; i++) {
        if (r->watchdog.path == NULL && strstr(argv[i], "{watchdog}") != NULL) {
            return cli_misuse(r->hold.cli, "{watchdog} stands for the pipe that --watchdog names");
        }
        char *filled = fill_in(argv[i], "{http}", r->http);
        argv[i] =
            r->watchdog.path != NULL ? fill_in(filled, "{watchdog}", r->watchdog.path) : filled;
    }
    return EXIT_OK;
}

static int begin(struct run *r, const char *http, char **argv)
{
    const struct cli *cli = r->hold.cli;
    struct why why = {""};
    struct address address;
    snprintf(r->name, sizeof r->name, "%016" PRIx64, entropy_u64(system_entropy()));
    if (address_parse(http, 0, &address, &why) != ERR_OK) {
        return cli_misuse(cli, "--http: %s", why.text);
    }
    if (!address_is_loopback(&address)) {
        return cli_misuse(cli,
                          "--http is \"%s\"; it must be an address of this host alone, such as "
                          "127.0.0.1:2379",
                          http);
    }
    enum err e = run_proxy_start(&address, r->name, &r->proxy, &why);
    if (e != ERR_OK) {
        return cli_fail(cli, e, why.text, NULL);
    }
    address_text(&address, r->http);
    setenv(OVER, r->name, true);
    r->hold.in_place = own_arguments();
    int exit_code = fill_in_all(r, argv);
    return exit_code == EXIT_OK ? open_watchdog(cli, &r->watchdog) : exit_code;
}

int cmd_run(struct cli *cli, int argc, char **argv)
{
    const char *http = "127.0.0.1:0", *stop = NULL;
    struct run r = {.watchdog = {.fd = -1, .writer = -1, .timeout_us = 60000000}};
    const struct flag flags[] = {
        {"http", 0, "ADDRESS", "where COMMAND finds the cluster by HTTP (127.0.0.1, any free port)",
         &http, NULL},
        {"watchdog", 0, "PATH", "a pipe that COMMAND feeds as it would a watchdog of the kernel",
         &r.watchdog.path, NULL},
        {"stop", 0, "TIME", "what COMMAND leaves when it was asked to end has so long to end (5s)",
         &stop, NULL},
    };
    const struct usage usage = {
        .synopsis = "run -- COMMAND ...",
        .about =
            "Run a service that speaks to the cluster as to an etcd (apps: bundled:etcd), such as\n"
            "Patroni. It finds the cluster at an address of its own: {http} in its arguments,\n"
            "MOONKEEPER_HTTP in its environment. Leases that it gets there end the moment that "
            "all\n"
            "its processes are gone, whoever killed them. Exits with the code of COMMAND.\n"
            "\n"
            "Where COMMAND ends by itself and has left processes, it is started again beside "
            "them.\n"
            "\n"
            "Once it has fed the pipe of --watchdog and does so no longer for 60 s, all of it is\n"
            "killed, and the exit code is 7. Each byte feeds it; \"Ctimeout=N\" and a new line "
            "set\n"
            "another time, in seconds. V right before the pipe is closed ends it, as it does the\n"
            "kernel's own.",
        .flags = flags,
        .flags_count = sizeof flags / sizeof flags[0],
        .arguments_min = 1,
        .arguments_max = 4096,
    };
    int exit_code;
    if (cli_parse(cli, argc, argv, &usage, &exit_code) < 0) {
        return exit_code;
    }
    r.hold = (struct hold){.cli = cli,
                           .loss = "the watchdog was not fed in time",
                           .stop_us = STOP_MS * UINT64_C(1000),
                           .serves = true,
                           .acquire = acquire,
                           .keep = keep,
                           .release = release};
    if ((exit_code = hold_duration(cli, "stop", stop, &r.hold.stop_us)) == EXIT_OK &&
        (exit_code = client_check_endpoints(cli)) == EXIT_OK && getenv(OVER) != NULL) {
        return end_in_place(&r, getenv(OVER));
    }
    if (exit_code == EXIT_OK && (exit_code = begin(&r, http, argv)) == EXIT_OK) {
        r.hold.news_fd = r.watchdog.fd;
        exit_code = hold_run(&r.hold, argv);
    }
    run_proxy_stop(r.proxy);
    member_check_close(&r.member_check);
    if (r.watchdog.fd >= 0) {
        close(r.watchdog.fd);
        close(r.watchdog.writer);
    }
    if (r.watchdog.is_ours) {
        unlink(r.watchdog.path);
    }
    return exit_code;
}

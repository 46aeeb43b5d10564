/* Checks that the examples in the tutorial and the reference run, and that the editor stubs match
 * the API. Must run from the root of the source tree. */
#include <glob.h>

#include "fake_files.h"
#include "fake_http.h"
#include "fake_processes.h"
#include "os/system_zones.h"

static char *read_file(const char *path)
{
    FILE *file = fopen(path, "r");
    if (file == NULL) {
        fail_msg("cannot read %s", path);
    }
    struct buffer text = {0};
    size_t got;
    do {
        uint8_t *room = buffer_reserve(&text, 4096);
        got = fread(room, 1, 4096, file);
        text.size += got;
    } while (got > 0);
    fclose(file);
    char *copy = alloc_string(buffer_text(&text));
    buffer_close(&text);
    return copy;
}

/* Replies to every request with a plausible successful result. */
static void reply_ok(struct fixture *f, struct script_request *request)
{
    struct bytes params = slice_bytes(request->params);
    if (memmem(params.data, params.size, "changed_from", strlen("changed_from")) != NULL) {
        return; /* A blocking query keeps waiting, because nothing changes. */
    }
    if (strcmp(request->method, "propose") == 0 &&
        memmem(params.data, params.size, "lock/singleton/", strlen("lock/singleton/")) != NULL) {
        /* Another node holds the singleton. */
        script_host_reply(f->host, request->id, ERR_CONFLICT, NULL, (struct slice){0});
        return;
    }
    struct buffer result = {0};
    if (strcmp(request->method, "query") == 0 || strcmp(request->method, "range") == 0) {
        write_map(&result, 3);
        write_text(&result, "value");
        write_u64(&result, 10);
        write_text(&result, "version");
        write_u64(&result, 3);
        write_text(&result, "items");
        write_array(&result, 0);
    } else if (strcmp(request->method, "kv_version") == 0) {
        write_u64(&result, 3);
    } else if (strcmp(request->method, "cleanup_proof") == 0) {
        write_map(&result, 1);
        write_text_field(&result, "secret", "0123456789abcdef");
    } else {
        write_map(&result, 4);
        write_u64_field(&result, "acknowledged", 0);
        write_u64_field(&result, "value", 1);
        write_text(&result, "id");
        write_u64(&result, 4);
        write_text(&result, "version");
        write_u64(&result, 4);
    }
    if (strcmp(request->method, "read_commits") != 0) {
        script_host_reply(f->host, request->id, ERR_OK, NULL, slice_copy(buffer_bytes(&result)));
    }
    buffer_close(&result);
}

struct ports {
    struct process_port processes;
    struct http_port http;
    struct files_port files;
};

/* Opens a host on a leader, with all ports available. */
static void open_with_ports(struct fixture *f, struct ports *ports)
{
    fixture_init(f);
    ports->processes = fake_processes(f);
    ports->http = fake_http(f);
    ports->files = fake_files(f);
    struct script_options options = fixture_options(f);
    options.zones = system_zones();
    options.processes = &ports->processes;
    options.http = &ports->http;
    options.files = &ports->files;
    f->host = script_host_new(&options);
    f->reply = reply_ok;
    lead(f, 3, 17, 0);
}

static void run_example(const char *source, int number)
{
    struct fixture f;
    struct ports ports;
    open_with_ports(&f, &ports);
    char name[32];
    snprintf(name, sizeof name, "example %d", number);
    struct script_app app = {.name = "app", .path = name, .source = source};
    struct errmsg errmsg = {0};
    if (script_host_load(f.host, &app, &errmsg) != ERR_OK) {
        fail_msg("%s", errmsg.text);
    }
    run_for(&f, 100);
    struct script_event *event = script_event_new("leader_elected");
    struct buffer fields = {0};
    write_map(&fields, 1);
    write_text_field(&fields, "leader_id", "n1");
    event->fields = slice_copy(buffer_bytes(&fields));
    buffer_close(&fields);
    script_host_post(f.host, event);
    run_for(&f, 3000);
    /* A hook is meant to fail if its request does, and no server answers here. */
    const char *text = buffer_text(&f.logged);
    while ((text = strstr(text, "script error")) != NULL) {
        text = strstr(text, " err=");
        if (strncmp(text, " err=\"unreachable: ", strlen(" err=\"unreachable: ")) != 0) {
            fail_msg("%s: %s", name, text);
        }
    }
    fixture_close(&f);
}

/* Runs the Lua examples that require "moonkeeper". Returns their count. */
static int run_examples_of(const char *path)
{
    char *page = read_file(path);
    int count = 0;
    char *at = page;
    while ((at = strstr(at, "```lua\n")) != NULL) {
        at += strlen("```lua\n");
        char *end = strstr(at, "\n```");
        assert_non_null(end);
        *end = 0;
        /* A queue needs its state machine, so tests/scenarios/runner.py runs those examples. */
        if (strstr(at, "require \"moonkeeper\"") != NULL && strstr(at, "mk.queue") == NULL) {
            run_example(at, ++count);
        }
        at = end + 1;
    }
    free(page);
    return count;
}

static void documentation_examples_run(void **state)
{
    (void)state;
    assert_true(run_examples_of("README.md") >= 1);
    assert_true(run_examples_of("lua/guide/tutorial.md") >= 3);
    glob_t pages;
    assert_int_equal(glob("lua/reference/*.md", 0, NULL, &pages), 0);
    int count = 0;
    for (size_t i = 0; i < pages.gl_pathc; i++) {
        count += run_examples_of(pages.gl_pathv[i]);
    }
    globfree(&pages);
    assert_true(count >= 10);
}

static void stubs_match_api(void **state)
{
    (void)state;
    char *stubs = read_file("lua/moonkeeper/meta/moonkeeper.lua");
    char *core_stubs = read_file("lua/moonkeeper/meta/core.lua");
    char *luacheckrc = read_file("lua/moonkeeper.luacheckrc");
    char *test = read_file("tests/unit/script/test_stubs.lua");
    struct buffer config = {0};
    write_map(&config, 3);
    write_text_field(&config, "stubs", stubs);
    write_text_field(&config, "core_stubs", core_stubs);
    write_text_field(&config, "luacheckrc", luacheckrc);
    struct fixture f;
    struct ports ports;
    open_with_ports(&f, &ports);
    struct script_app app = {
        .name = "app", .path = "test_stubs.lua", .source = test, .config = buffer_bytes(&config)};
    struct errmsg errmsg = {0};
    if (script_host_load(f.host, &app, &errmsg) != ERR_OK) {
        fail_msg("%s", errmsg.text);
    }
    run_for(&f, 100);
    assert_not_logged(&f, "NO");
    assert_not_logged(&f, "script error");
    assert_logged(&f, "comparison complete");
    buffer_close(&config);
    free(stubs);
    free(core_stubs);
    free(luacheckrc);
    free(test);
    fixture_close(&f);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(documentation_examples_run),
        cmocka_unit_test(stubs_match_api),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}

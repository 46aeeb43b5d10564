/* Checks that every command finishes deterministically within bounded time and memory. Each case
 * maximizes the work done by a single Lua instruction or library call. To print the cost of each
 * case, run:
 *
 *     test_machine_cost [INSTRUCTIONS_MAX [NAME]] */
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include <cmocka.h>

#include "machine/internal.h"
#include "machine_fixture.h"

enum { INSTRUCTIONS_MAX = 1000000 };

static uint64_t instructions_max = INSTRUCTIONS_MAX;
static bool verbose;
static const char *name_filter = "";

/* CPU time limit per million instructions. Includes a tenfold margin for sanitizer builds. */
static const uint64_t EACH_MS_MAX = 3000;
/* An inserted element uses at most 40 bytes, and resizing a table temporarily doubles its
 * memory. */
static const size_t EACH_BYTES_MAX = 100u * 1024 * 1024;

static const char *const bodies[][2] = {
    {"rep_of_nothing", "while true do local s = (''):rep(1 << 40) end"},
    {"equal", "local a, b = ('x'):rep(8000000), ('x'):rep(8000000) while a == b do end"},
    {"equal_short", "local a, b = ('x'):rep(4000), ('x'):rep(4000) while a == b do end"},
    {"less", "local a, b = ('x'):rep(8000000), ('x'):rep(8000000) while not (a < b) do end"},
    {"number", "local a, n = (' '):rep(8000000) .. '1', 0 while true do n = n + a end"},
    {"number_short", "local a, n = (' '):rep(4000) .. '1', 0 while true do n = n + a end"},
    {"bits", "local a, n = (' '):rep(8000000) .. '1', 0 while true do n = n | a end"},
    {"bits_short", "local a, n = (' '):rep(4000) .. '1', 0 while true do n = n | a end"},
    {"loop_to_text", "local a = (' '):rep(8000000) .. '1' while true do pcall(function() for i = "
                     "2, a do end end) end"},
    {"loop_to_short_text",
     "local a = (' '):rep(4000) .. '1' while true do for i = 2, a do end end"},
    {"key", "local a = ('x'):rep(8000000) while not st[a] do end"},
    {"key_of_table", "local a, b = ('x'):rep(8000000), ('x'):rep(8000000) local t = { [a] = 1 } "
                     "while t[b] do end"},
    {"cannot_be_stored", "local t = {} for i = 1, 30000 do t[i] = ('%040d'):format(i) end "
                         "t[30001] = type while true do pcall(function() st.x = t end) end"},
    {"size_of_nothing", "local t = {} for i = 1, 30000 do t[i] = ('%040d'):format(i) end "
                        "t[30001] = type while true do pcall(mk.size, t) end"},
    {"cannot_be_returned", "local t = {} for i = 1, 300000 do t[i] = i end return t, t"},
    {"nils", "local t = {} for i = 1, 300000 do t[i] = { nil, nil, nil, nil, nil, nil, nil, nil, "
             "nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, "
             "nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, "
             "nil, nil, nil, nil, nil, nil, nil, nil, nil } end"},
    {"recursion_of_arguments", "local function g(n, ...) if n == 0 then return 0 end return g(n - "
                               "1, 1, 2, 3, 4, 5, 6, 7, 8, 9, ...) end "
                               "while true do g(20000) end"},
    {"recursion_of_results",
     "local function g(n) if n == 0 then return 0 end return n, g(n - 1) end "
     "while true do g(100000) end"},
    {"list_of_arguments",
     "local function g(...) while true do local t = { ... } end end g(table.unpack({}, 1, 7000))"},
    {"lists_kept", "local k = {} local function g(...) for i = 1, 1e9 do k[i] = { ... } end end "
                   "g(table.unpack({}, 1, 200))"},
    {"select", "local function g(...) while true do local n = select('#', ...) end end "
               "g(table.unpack({}, 1, 7000))"},
    {"unpack", "local t = { 1 } while true do select('#', table.unpack(t, 1, 7000)) end"},
    {"byte", "local s = ('x'):rep(900000) while true do select('#', s:byte(1, 900000)) end"},
    {"byte_small", "local s = ('x'):rep(3000) while true do select('#', s:byte(1, 3000)) end"},
    {"codepoint",
     "local s = ('x'):rep(3000) while true do select('#', utf8.codepoint(s, 1, 3000)) end"},
    {"pcall_results",
     "local t = { 1 } while true do pcall(pcall, pcall, table.unpack, t, 1, 7000) end"},
    {"failing_constructor",
     "while true do pcall(function() return { error(), a=1, b=1, c=1, d=1, e=1, f=1, g=1, h=1, "
     "i=1, j=1, k=1, l=1, m=1, n=1, o=1, p=1, q=1 } end) end"},
    {"tables", "local t = {} for i = 1, 1e9 do t[i] = {} end"},
    {"tables_dropped", "while true do local t = {} end"},
    {"tables_of_one", "local t = {} for i = 1, 1e9 do t[i] = { i } end"},
    {"tables_of_a_pair", "local t = {} for i = 1, 1e9 do t[i] = { a = i } end"},
    {"closures", "local t = {} for i = 1, 1e9 do t[i] = function() return i end end"},
    {"elements", "local t = {} for i = 1, 1e9 do t[i] = i end"},
    {"pairs", "local t = {} for i = 1, 1e9 do t[-i] = i end"},
    {"keys", "local t = {} for i = 1, 1e9 do t['k' .. i] = i end"},
    {"short_strings",
     "local t = {} for i = 1, 1e9 do t[i] = 'abcdefghijklmnopqrstuvwxyz12345' .. i end"},
    {"floats_to_text",
     "local x = 1 / 3 while true do local s = x .. x .. x .. x .. x .. x .. x .. x end"},
    {"medium_strings", "local t, s = {}, ('x'):rep(60) for i = 1, 1e9 do t[i] = s .. i end"},
    {"long_strings", "local t, s = {}, ('x'):rep(6000) for i = 1, 1e9 do t[i] = s .. i end"},
    {"longest_strings", "local t, s = {}, ('x'):rep(7999999) for i = 1, 1e9 do t[i] = s .. 1 end"},
    {"one_of_two_long", "local s = ('x'):rep(7000) while true do local a = s:sub(2) end"},
    {"format",
     "while true do local s = ('%.99f%.99f%.99f%.99f'):format(1e308, 1e308, 1e308, 1e308) end"},
    {"format_q", "local s = ('\\0'):rep(1 << 20) while true do local x = ('%q'):format(s) end"},
    {"format_d",
     "while true do local s = ('%99d%99d%99d%99d%99d%99d%99d'):format(1, 1, 1, 1, 1, 1, 1) end"},
    {"tonumber", "local s = (' '):rep(8000000) .. 1 while true do tonumber(s) end"},
    {"tonumber_float", "local s = '0.' .. ('1'):rep(190) while true do tonumber(s) end"},
    {"tostring", "local x = 1 / 3 while true do tostring(x) end"},
    {"pattern", "local s = ('a'):rep(8000) while true do s:find('.-.-.-b') end"},
    {"pattern_compiled", "while true do ('a'):find('[a-z][a-z][a-z][a-z][a-z][a-z][a-z]') end"},
    {"gsub_made", "local s = ('a'):rep(80000) while true do s:gsub('a', 'bbbbbbbb') end"},
    {"gsub_called",
     "local s = ('a'):rep(80000) while true do s:gsub('a', function() return 'bbbbbbbb' end) end"},
    {"gmatch", "local s = ('a'):rep(8000) while true do for _ in s:gmatch('a') do end end"},
    {"gmatch_made", "while true do ('a'):gmatch('a') end"},
    {"captures", "local s = ('a'):rep(8000) while true do "
                 "s:match('()()()()()()()()()()()()()()()()()()()()()()()()()()()()()()()') end"},
    {"concat",
     "local t = {} for i = 1, 1000 do t[i] = 1 / 3 end while true do table.concat(t, ',') end"},
    {"concat_separators",
     "local t, s = { 1, 2, 3 }, ('x'):rep(2000000) while true do table.concat(t, s) end"},
    {"sort", "local t = {} for i = 1, 10000 do t[i] = -i end while true do table.sort(t) end"},
    {"sort_long", "local t = {} for i = 1, 100 do t[i] = ('x'):rep(8000) .. i end while true do "
                  "table.sort(t) end"},
    {"sort_longer", "local t, s = {}, ('x'):rep(3900) for i = 1, 300 do t[i] = s .. i end while "
                    "true do table.sort(t) end"},
    {"insert", "local t = {} while true do table.insert(t, 1, 1) end"},
    {"move", "local t = {} while true do table.move({}, 1, 100000, 1, t) end"},
    {"pairs_of_many", "local t = {} for i = 1, 50000 do t[-i] = i end while true do pairs(t) end"},
    {"pairs_of_long", "local t, s = {}, ('x'):rep(3900) for i = 1, 500 do t[s .. i] = i end while "
                      "true do pairs(t) end"},
    {"length", "local t = {} for i = 1, 50000 do t[i] = i end while true do local n = #t end"},
    {"errors", "while true do pcall(error, {}) end"},
    {"errors_in_long_function", "local a, b local function f() if a then "},
    {"errors_of_lua", "while true do pcall(function() local x = nil + 1 end) end"},
    {"deep", "local function f(n) return 1 + f(n + 1) end while true do pcall(f, 1) end"},
    {"deep_c", "local function f() return pcall(f) end while true do f() end"},
    {"st_entries", "for i = 1, 1e9 do st[i] = i end"},
    {"st_long_keys", "local s = ('x'):rep(4000) for i = 1, 1e9 do st[s .. i] = i end"},
    {"st_values", "local s = ('x'):rep(100000) for i = 1, 1e9 do st[i] = s end"},
    {"st_same_value", "local s = ('x'):rep(8000000) while true do st.a = s end"},
    {"st_read", "st.a = ('x'):rep(8000000) while true do local s = st.a end"},
    {"st_tables", "for i = 1, 1e9 do st[i] = {} end"},
    {"st_list", "local t = {} for i = 1, 5000 do t[i] = i end while true do st.t = t end"},
    {"st_copy",
     "local t = {} for i = 1, 5000 do t[i] = i end st.t = t while true do st.u = st.t end"},
    {"st_delete",
     "while true do local t = {} for i = 1, 5000 do t[i] = i end st.t = t st.t = nil end"},
    {"st_inline", "local t = {} for i = 1, 1300 do t[i] = 1 end st.t = t while true do for i = 1, "
                  "1300 do local x = st.t[i] end end"},
    {"st_inline_write",
     "local t = {} for i = 1, 1300 do t[i] = 1 end st.t = t while true do st.t[1300] = 2 end"},
    {"st_inline_deep", "local t = 1 for i = 1, 22 do t = { t } end st.t = t local d = st.t for i = "
                       "1, 20 do d = d[1] end while true do d[1] = 1 end"},
    {"st_inline_pairs", "local t = {} for i = 1, 1300 do t[i] = 1 end st.t = t while true do for "
                        "k, v in pairs(st.t) do end end"},
    {"st_length",
     "local t = {} for i = 1, 5000 do t[i] = i end st.t = t while true do local n = #st.t end"},
    {"st_inline_length",
     "local t = {} for i = 1, 3000 do t[i] = 1 end st.t = t while true do local n = #st.t end"},
    {"st_size",
     "local t = {} for i = 1, 5000 do t[i] = i end st.t = t while true do mk.size(st.t) end"},
    {"st_proxies", "st.a = { b = {} } while true do local x = st.a.b end"},
    {"st_equal", "st.a = { b = {} } local x, y = st.a.b, st.a.b while x == y do end"},
    {"st_insert", "st.t = {} while true do table.insert(st.t, 1, 1) end"},
    {"st_sort",
     "local t = {} for i = 1, 5000 do t[i] = -i end st.t = t while true do table.sort(st.t) end"},
    {"st_range", "local t = {} for i = 1, 5000 do t[i] = -i end st.t = t while true do for _ in "
                 "mk.range(st.t, 1) do end end"},
    {"loop", "while true do end"},
    {"calls", "local function f() end while true do f() end"},
    {"globals", "while true do local x = math.abs(1) end"},
    {"pairs_of_emptied",
     "local t = {} for i = 1, 100000 do t[i] = i end for i = 1, 100000 do t[i] = nil end "
     "while true do pairs(t) end"},
    {"pairs_of_emptied_by_variable",
     "local t, n = {} for i = 1, 100000 do t[-i] = i end for i = 1, 100000 do t[-i] = n end "
     "while true do pairs(t) end"},
    {"size_of_emptied",
     "local t = {} for i = 1, 100000 do t[i] = i end for i = 1, 100000 do t[i] = nil end "
     "while true do mk.size(t) end"},
    {"st_assign_table", "local t = {} while true do st.a = t st.a = {} end"},
    {"st_size_of_assigned", "for i = 1, 9000 do st[i] = {} end while true do mk.size(st) end"},
    {"st_range_of_assigned", "st.t = {} for i = 1, 20000 do st.t[-i] = i end "
                             "while true do for _ in mk.range(st.t) do break end end"},
    {"st_long_key", "local k = ('k'):rep(4000) while true do st[k] = {} st[k] = nil end"},
    {"random", "while true do meta.random() end"},
};

static uint64_t cpu_time_ms(void)
{
    struct timespec t;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &t);
    return (uint64_t)t.tv_sec * 1000 + (uint64_t)t.tv_nsec / 1000000;
}

static void commands_stay_within_time_and_memory_bounds(void **ctx)
{
    (void)ctx;
    for (size_t i = 0; i < sizeof bodies / sizeof *bodies; i++) {
        if (strstr(bodies[i][0], name_filter) == NULL) {
            continue;
        }
        struct host *h = host_new_limited(instructions_max, 0);
        struct buffer fields = {0};
        buffer_add_format(&fields, "apply = { run = function(st, args, meta) %s ", bodies[i][1]);
        /* Finding a variable name for an error message scans the whole function. */
        for (int n = 0; strstr(bodies[i][0], "in_long") != NULL && n < 30000; n++) {
            buffer_add_format(&fields, "a = b ");
        }
        buffer_add_format(&fields, "%s end }",
                          strstr(bodies[i][0], "in_long") != NULL
                              ? "end local x = a.b end while true do pcall(f) end"
                              : "");
        install_m(h, buffer_text(&fields));
        if (verbose) {
            printf("%-26s", bodies[i][0]);
            fflush(stdout);
        }
        uint64_t began = cpu_time_ms();
        enum err e = apply(h, "m", "run", "nil");
        uint64_t took = cpu_time_ms() - began;
        size_t bytes = h->machines->memory.peak_bytes;
        if (verbose) {
            printf("%6llu ms %6zu MB  %s %.90s\n", (unsigned long long)took, bytes >> 20,
                   err_name(e), h->errmsg.text);
        } else if (took > EACH_MS_MAX || bytes > EACH_BYTES_MAX || e == ERR_IO || e == ERR_OK) {
            fail_msg("%s: %llu ms, %zu bytes, %s: %s", bodies[i][0], (unsigned long long)took,
                     bytes, err_name(e), h->errmsg.text);
        }
        buffer_close(&fields);
        host_free(h);
    }
}

/* The allocator does not charge for strings of this size. Each operation that creates them must
 * stay well below the 48 bytes per instruction from which host.c derives the memory limit. */
static void short_strings_are_charged_by_size(void **ctx)
{
    (void)ctx;
    enum { BYTES_PER_INSTRUCTION_MAX = 24 };
    static const char *const statements[] = {
        "t[i] = s .. i",
        "local n = 1 << 63 t[i] = n..n..n..n..n..n..n..n..n..n..n..n..n..n..n..n..n..n..n..n",
        "t[i] = { s:match(nested) }",
        "t[i] = { s:gmatch(nested)() }",
        "t[i] = { s:gsub(nested, function(...) t[-i] = { ... } end) }",
        "t[i] = s:sub(2)",
        "t[i] = ('%s.'):format(s)",
        "t[i] = table.concat { s, s:sub(1, 1) }",
        "t[i] = mk.copy { s, s, s, s }",
        "t[i] = pairs { [s] = 1 }",
        "st.s = st.s or s t[i] = st.s",
        "st[s .. i] = 1 for key in pairs(st) do t[#t + 1] = key end",
        "t[i] = select(2, pcall(error, s, 2))",
        "local function h(m) i = i + 1000 t[i] = m error(s) end xpcall(h, h)",
    };
    for (size_t i = 0; i < sizeof statements / sizeof *statements; i++) {
        struct host *h = host_new_limited(INSTRUCTIONS_MAX, 0);
        struct buffer fields = {0};
        buffer_add_format(&fields,
                          "apply = { run = function(st) local t, s = {}, ('x'):rep(470) "
                          "local nested = ('('):rep(32) .. '.+' .. (')'):rep(32) "
                          "for i = 1, 1e9 do %s end end }",
                          statements[i]);
        install_m(h, buffer_text(&fields));
        assert_rejected(h, "m", "run", "nil", ERR_MACHINE_ERROR, "instruction limit");
        size_t bytes = h->machines->memory.peak_bytes / INSTRUCTIONS_MAX;
        if (bytes > BYTES_PER_INSTRUCTION_MAX) {
            fail_msg("%s: %zu bytes per instruction", statements[i], bytes);
        }
        buffer_close(&fields);
        host_free(h);
    }
}

int main(int argc, char **argv)
{
    name_filter = argc > 2 ? argv[2] : "";
    if (argc > 1) {
        instructions_max = strtoull(argv[1], NULL, 10);
        verbose = true;
    }
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(commands_stay_within_time_and_memory_bounds),
        cmocka_unit_test(short_strings_are_charged_by_size),
    };
    return cmocka_run_group_tests(tests, NULL, NULL);
}

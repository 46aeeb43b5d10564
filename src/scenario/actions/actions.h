/* Test actions: one handler per request from lua/moonkeeper/test/. Each handler replies exactly
 * once, possibly asynchronously. Parameters are documented at the definitions. Private to the
 * driver. */
#ifndef MK_SCENARIO_ACTIONS_ACTIONS_H
#define MK_SCENARIO_ACTIONS_ACTIONS_H

#include "scenario/test_request.h"

/* ---- test.c -------------------------------------------------------------------------- */

void action_loaded(struct test_request *request);
void action_ended(struct test_request *request);
void action_omit_clocks(struct test_request *request);

/* ---- cluster.c ----------------------------------------------------------------------- */

void action_open(struct test_request *request);
void action_close(struct test_request *request);

/* ---- faults.c ------------------------------------------------------------------------ */

void action_start(struct test_request *request);
void action_stop(struct test_request *request);
void action_crash(struct test_request *request);
void action_pause(struct test_request *request);
void action_wipe(struct test_request *request);
void action_reload(struct test_request *request);
void action_process(struct test_request *request);
void action_message_types(struct test_request *request);
void action_cut(struct test_request *request);
void action_heal(struct test_request *request);
void action_delay(struct test_request *request);
void action_drop(struct test_request *request);
void action_rpcs(struct test_request *request);
void action_skew(struct test_request *request);
void action_set_wall(struct test_request *request);
void action_step_wall(struct test_request *request);
void action_disk(struct test_request *request);

/* ---- explore.c ----------------------------------------------------------------------- */

void action_observe_actions(struct test_request *request);
void action_fault_call(struct test_request *request);
void action_fail_runs(struct test_request *request);
void action_mark(struct test_request *request);
void action_faults(struct test_request *request);
void action_exploration(struct test_request *request);
void action_branch(struct test_request *request);
void action_extend(struct test_request *request);

/* ---- mocks.c ------------------------------------------------------------------------- */

void action_mock_calls(struct test_request *request);
/* Reads the last parameter, an optional handler ID, and returns the corresponding handler. */
struct mock_handler action_next_handler(struct test_request *request);

/* ---- programs.c ---------------------------------------------------------------------- */

void action_program(struct test_request *request);
void action_program_result(struct test_request *request);
void action_allow_user(struct test_request *request);
void action_programs(struct test_request *request);

/* ---- http.c -------------------------------------------------------------------------- */

void action_http_server(struct test_request *request);
void action_http_response(struct test_request *request);
void action_http_requests(struct test_request *request);
void action_http(struct test_request *request);

/* ---- sockets.c ----------------------------------------------------------------------- */

void action_serve_sockets(struct test_request *request);
void action_socket_input(struct test_request *request);

/* ---- nodes.c ------------------------------------------------------------------------- */

void action_leader(struct test_request *request);
void action_control(struct test_request *request);
void action_call(struct test_request *request);
void action_file(struct test_request *request);
void action_events(struct test_request *request);
void action_check(struct test_request *request);
void action_trace(struct test_request *request);

/* ---- apps.c -------------------------------------------------------------------------- */

void action_locate_source(struct test_request *request);
void action_list_lua_files(struct test_request *request);
void action_read_settings(struct test_request *request);
void action_real_path(struct test_request *request);
void action_read_source(struct test_request *request);
void action_read_users_machine(struct test_request *request);
void action_prepare_deploy(struct test_request *request);

#endif

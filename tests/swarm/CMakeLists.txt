# Everything except main() is a library, so that unit tests can link it.
file(GLOB sources CONFIGURE_DEPENDS *.c)
list(FILTER sources EXCLUDE REGEX "/main\\.c$")
add_library(mk_swarm STATIC ${sources})
target_include_directories(mk_swarm PUBLIC ${CMAKE_SOURCE_DIR}/tests)
target_link_libraries(mk_swarm PUBLIC mk_scenario PRIVATE PkgConfig::JANSSON)

add_executable(swarm main.c)
target_link_libraries(swarm PRIVATE mk_swarm mk_cli)
set_target_properties(swarm PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR})

math(EXPR swarm_timeout "900 * ${MK_TIMEOUT_FACTOR}")
# Each seed runs twice in separate processes and must produce the same trace.
add_test(NAME swarm/50_seeds COMMAND swarm --seeds 50 --twice --jobs 1)
set_tests_properties(swarm/50_seeds PROPERTIES TIMEOUT ${swarm_timeout} COST 50 LABELS long)
add_test(NAME swarm/same_seed_same_trace
         COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/same_trace.sh $<TARGET_FILE:swarm>)
set_tests_properties(swarm/same_seed_same_trace PROPERTIES TIMEOUT ${swarm_timeout} PROCESSORS 2)
add_test(NAME swarm/liveness COMMAND swarm --liveness --seeds 8 --jobs 1)
add_test(NAME swarm/liveness_40_seeds COMMAND swarm --liveness --seed 9 --seeds 40 --jobs 1)
add_test(NAME swarm/operations COMMAND swarm --operations --seeds 2 --jobs 1)
add_test(NAME swarm/operations_30_seeds COMMAND swarm --operations --seed 3 --seeds 30 --jobs 1)
set_tests_properties(swarm/liveness swarm/liveness_40_seeds swarm/operations swarm/operations_30_seeds
                     PROPERTIES TIMEOUT ${swarm_timeout})
set_tests_properties(swarm/same_seed_same_trace swarm/liveness swarm/operations PROPERTIES LABELS slow)
set_tests_properties(swarm/liveness_40_seeds swarm/operations_30_seeds PROPERTIES LABELS long)
set(changes moonkeeper test tests/scenarios/changes/swarm.lua --jobs 1)
add_test(NAME swarm/changes COMMAND ${changes} --seeds 6)
add_test(NAME swarm/changes_100_seeds COMMAND ${changes} --seed 7 --seeds 100)
set_tests_properties(swarm/changes swarm/changes_100_seeds
                     PROPERTIES TIMEOUT ${swarm_timeout} WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})
set_tests_properties(swarm/changes PROPERTIES LABELS slow)
set_tests_properties(swarm/changes_100_seeds PROPERTIES LABELS long)
set(scripts moonkeeper test tests/scenarios/generated/swarm.lua --jobs 1)
add_test(NAME swarm/scripts COMMAND ${scripts} --seeds 10)
set(scripts_tests swarm/scripts)
# On release 0.7.0, these seeds find a restart in a stall, an overlap and a lost change.
foreach(seed 57 152 1959)
    add_test(NAME swarm/scripts_seed_${seed} COMMAND ${scripts} --seed ${seed})
    list(APPEND scripts_tests swarm/scripts_seed_${seed})
endforeach()
set_tests_properties(${scripts_tests} PROPERTIES
                     TIMEOUT ${swarm_timeout} WORKING_DIRECTORY ${CMAKE_SOURCE_DIR} LABELS slow)
# Seeds that have exposed bugs.
foreach(seed 694 6240 10431 13038 15487 17335 17759 316638182)
    add_test(NAME swarm/seed_${seed} COMMAND swarm --seed ${seed})
endforeach()

# Starting Python is a large part of a short test, and the system's build is usually the fastest.
find_program(MK_PYTHON python3 HINTS /usr/bin REQUIRED)

# CTest discovers the Python tests each time it starts, so a new case needs no build.
file(GENERATE OUTPUT discover.cmake CONTENT "
execute_process(COMMAND [[${MK_PYTHON}]] [[${CMAKE_SOURCE_DIR}/tests/lib/discover.py]] [[$<TARGET_FILE:moonkeeper>]]
                        [[${CMAKE_CURRENT_SOURCE_DIR}]]
                OUTPUT_VARIABLE tests COMMAND_ERROR_IS_FATAL ANY)
cmake_language(EVAL CODE \"\${tests}\")
")
set_property(DIRECTORY PROPERTY TEST_INCLUDE_FILES ${CMAKE_CURRENT_BINARY_DIR}/discover.cmake)

# add_real_scenarios(NAME SUITE ARGUMENT...): runs scenarios on real processes, with longer timeouts
# to allow for the load of other tests.
function(add_real_scenarios name suite)
    add_test(NAME real/scenarios/${name} COMMAND moonkeeper test --real --timeout-scale 4 ${ARGN}
             WORKING_DIRECTORY ${CMAKE_SOURCE_DIR}) # Script paths are relative to it.
    set_tests_properties(real/scenarios/${name} PROPERTIES TIMEOUT 900 LABELS ${suite} COST 600)
endfunction()

# A sample checks the simulator's fidelity in the suite "real".
foreach(file runtime/fs raft/members apps/reload network/routes hooks/webhook)
    get_filename_component(name ${file} NAME)
    add_real_scenarios(${name} real tests/scenarios/${file}.lua)
endforeach()
foreach(group "a cluster" "a node" "five nodes")
    string(REPLACE " " "_" name ${group})
    add_real_scenarios(basics/${name} real tests/scenarios/raft/basics.lua --filter ${group})
endforeach()
add_real_scenarios(all long ${scenario_directories} --jobs 6)
set_tests_properties(real/scenarios/all PROPERTIES RUN_SERIAL TRUE)

# The suite "real" runs a shorter version of this test.
add_test(NAME real/kill9/100_kills
         COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/raft/kill9.py $<TARGET_FILE:moonkeeper> --kills 100)
set_tests_properties(real/kill9/100_kills PROPERTIES TIMEOUT 600 LABELS long)

# About the smallest counts that pass every limit three times.
add_test(NAME real/aging COMMAND python3 ${CMAKE_SOURCE_DIR}/tests/endurance/aging/run.py $<TARGET_FILE:moonkeeper>
                                 --rounds 75 --operations 36000 --writes 300000)
set_tests_properties(real/aging PROPERTIES TIMEOUT 1800 RUN_SERIAL TRUE LABELS long)

# Builds the newest release for the tests with the mark needs_release. It runs first and alone, because the
# compilers would disturb the timing of other tests.
add_test(NAME real/build_release COMMAND python3 ${CMAKE_SOURCE_DIR}/tests/lib/releases.py $<TARGET_FILE:moonkeeper>)
set_tests_properties(real/build_release PROPERTIES FIXTURES_SETUP release RUN_SERIAL TRUE COST 1000 TIMEOUT 900 LABELS real)

# The launcher that slows down the disk for run.py --stress.
add_executable(delay_syncs ../lib/delay_syncs.c)

# A stand-in for the next series in the tests of rolling upgrades. It supports one more cluster version.
add_executable(moonkeeper_next ${CMAKE_SOURCE_DIR}/src/cli/main.c ${CMAKE_SOURCE_DIR}/src/node/apply/cluster_version.c)
target_compile_definitions(moonkeeper_next PRIVATE "CLUSTER_VERSION_SUPPORTED=(MACHINES_CLUSTER_VERSION+1)")
target_link_libraries(moonkeeper_next PRIVATE mk_cli)
set_target_properties(moonkeeper_next PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR})

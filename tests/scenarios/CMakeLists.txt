# Runs the Lua scenarios in simulation. tests/real runs them on real processes.

# No test would run a scenario outside the known directories.
file(GLOB lua_files CONFIGURE_DEPENDS *.lua */*.lua)
foreach(file ${lua_files})
    get_filename_component(directory ${file} DIRECTORY)
    if(NOT directory IN_LIST scenario_directories
       AND NOT directory MATCHES "/(bugs|changes|chaos|day|explore|generated|lib|recipes|scripts)$")
        message(FATAL_ERROR "no test runs ${file}; move it to a directory that subjects.txt lists")
    endif()
endforeach()

math(EXPR scenarios_timeout "1200 * ${MK_TIMEOUT_FACTOR}")
# For a test that runs the scenarios of all subjects.
math(EXPR all_scenarios_timeout "3600 * ${MK_TIMEOUT_FACTOR}")
# The tests scenarios/one_seed/ run the first seed.
add_test(NAME scenarios/simulated COMMAND moonkeeper test --omit-first-seed ${scenario_directories}
         WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})
set_tests_properties(scenarios/simulated PROPERTIES TIMEOUT ${all_scenarios_timeout} PROCESSORS 2)
# Checks invariants under random faults with a few seeds each. Pass --seeds 500 for a longer run.
add_test(NAME scenarios/chaos COMMAND moonkeeper test ${CMAKE_CURRENT_SOURCE_DIR}/chaos
         WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})
set_tests_properties(scenarios/chaos PROPERTIES TIMEOUT ${scenarios_timeout} PROCESSORS 2)
add_test(NAME scenarios/same_seed_same_trace
         COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/same_trace.sh $<TARGET_FILE:moonkeeper>
         WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})
set_tests_properties(scenarios/same_seed_same_trace PROPERTIES TIMEOUT ${all_scenarios_timeout} PROCESSORS 2)

# Checks the arguments, output and exit codes of `moonkeeper test`.
add_test(NAME scenarios/runner
         COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/runner.py $<TARGET_FILE:moonkeeper>)
set_tests_properties(scenarios/runner PROPERTIES TIMEOUT ${scenarios_timeout} PROCESSORS 2)
add_test(NAME scenarios/line_coverage
         COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/line_coverage.py $<TARGET_FILE:moonkeeper>)
add_test(NAME scenarios/report_page
         COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/report_page.py $<TARGET_FILE:moonkeeper>)
set_tests_properties(scenarios/line_coverage scenarios/report_page PROPERTIES TIMEOUT ${scenarios_timeout})
set_tests_properties(scenarios/report_page PROPERTIES LABELS slow)
add_test(NAME scenarios/explore
         COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/explore.py $<TARGET_FILE:moonkeeper>
                 Search Interrupts ScriptErrors Monitors EachFault)
set_tests_properties(scenarios/explore PROPERTIES TIMEOUT ${scenarios_timeout} LABELS slow COST 20)
add_test(NAME scenarios/apps_together
         COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/explore.py $<TARGET_FILE:moonkeeper> Together)
set_tests_properties(scenarios/apps_together
                     PROPERTIES TIMEOUT ${scenarios_timeout} PROCESSORS 2 LABELS long)

# Full explorations of the scripts with known bugs, and of our own Lua code.
math(EXPR explorations_timeout "3 * ${scenarios_timeout}")
add_test(NAME explorations/known_bugs
         COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/explore.py $<TARGET_FILE:moonkeeper>
                 KnownBugs HookBugs Recipes
         WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})
add_test(NAME explorations/own_code COMMAND moonkeeper test ${CMAKE_CURRENT_SOURCE_DIR}/explore
         WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})
set_tests_properties(explorations/known_bugs explorations/own_code
                     PROPERTIES TIMEOUT ${explorations_timeout} PROCESSORS 2 LABELS explorations)
# Runs the same tests once, with one fault, so that they cannot silently fall out of date.
add_test(NAME scenarios/explore_once
         COMMAND moonkeeper test ${CMAKE_CURRENT_SOURCE_DIR}/explore --seed 1 --jobs 1
                 --schedule "{fault='power_loss', delay_ms=1000}"
         WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})
set_tests_properties(scenarios/explore_once PROPERTIES TIMEOUT ${scenarios_timeout} LABELS slow COST 20)

# The examples. Their tests are written for users, who run them in the example's directory.
# ../real/apps/recipes.py, explore.py and runner.py run those of the other directories.
foreach(example announce programs redis steps)
    set(directory ${CMAKE_SOURCE_DIR}/lua/examples/${example})
    file(GLOB file RELATIVE ${directory} ${directory}/*_test.lua)
    add_test(NAME explorations/example_${example} COMMAND moonkeeper test ${file})
    add_test(NAME scenarios/example_${example}
             COMMAND moonkeeper test ${file} --seed 1 --jobs 1 --schedule "{fault='crash', delay_ms=1000}")
    set_tests_properties(explorations/example_${example} scenarios/example_${example} PROPERTIES
                         TIMEOUT ${scenarios_timeout} WORKING_DIRECTORY ${directory})
    set_tests_properties(explorations/example_${example} PROPERTIES PROCESSORS 2 LABELS explorations)
endforeach()

# The scenarios of the settings in conf/examples/.
set(settings ${CMAKE_SOURCE_DIR}/conf/examples)
file(GLOB files CONFIGURE_DEPENDS ${settings}/*_test.lua ${settings}/*/*_test.lua)
foreach(file ${files})
    cmake_path(GET file PARENT_PATH directory)
    cmake_path(GET file STEM stem)
    add_test(NAME scenarios/settings/${stem} COMMAND moonkeeper test ${stem}.lua --seed 1 --jobs 1
             WORKING_DIRECTORY ${directory})
    set_tests_properties(scenarios/settings/${stem} PROPERTIES TIMEOUT ${scenarios_timeout})
endforeach()

# The suites "default" and "slow" run each scenario with one seed; ./do test --long runs all seeds.
set_tests_properties(scenarios/simulated scenarios/chaos scenarios/same_seed_same_trace scenarios/runner
                     PROPERTIES LABELS long)
file(GENERATE OUTPUT discover.cmake CONTENT "
set(binary [[$<TARGET_FILE:moonkeeper_typed>]])
set(root [[${CMAKE_SOURCE_DIR}]])
set(directories [[${scenario_directories}]])
set(timeout ${scenarios_timeout})
include([[${CMAKE_CURRENT_SOURCE_DIR}/one_seed.cmake]])
")
set_property(DIRECTORY PROPERTY TEST_INCLUDE_FILES ${CMAKE_CURRENT_BINARY_DIR}/discover.cmake)

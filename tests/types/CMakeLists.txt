# A build of moonkeeper whose simulated nodes compare the Lua API with its declarations, and which
# counts the steps of each scenario.
add_executable(moonkeeper_typed ${CMAKE_SOURCE_DIR}/src/cli/main.c hooks.c steps.c)
target_link_libraries(moonkeeper_typed PRIVATE mk_cli)
target_link_options(moonkeeper_typed PRIVATE LINKER:--wrap=lua_sethook,--wrap=lua_gethook
                    LINKER:--wrap=world_step,--wrap=lua_newstate,--wrap=scenario_run)
target_compile_definitions(moonkeeper_typed PRIVATE SOURCE_DIR="${CMAKE_SOURCE_DIR}")
set_target_properties(moonkeeper_typed PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR})

add_test(NAME types/detects_mismatches
         COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/detects_mismatches.sh $<TARGET_FILE:moonkeeper_typed>
         WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})
add_test(NAME types/budget COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/budget.py $<TARGET_FILE:moonkeeper_typed>)
set_tests_properties(types/budget PROPERTIES LABELS slow)

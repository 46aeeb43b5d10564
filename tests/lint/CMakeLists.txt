# Fails if the generated references are outdated. Run ./do reference to update them.
add_test(NAME lint/reference COMMAND python3 ${CMAKE_SOURCE_DIR}/tests/docs/reference.py $<TARGET_FILE:moonkeeper> --check)
add_test(NAME lint/scenario_api COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/scenario_api.py $<TARGET_FILE:moonkeeper>)
add_test(NAME lint/summary COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/summary.py)
add_test(NAME lint/dependencies COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/dependencies.py)
add_test(NAME lint/released_names COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/released_names.py $<TARGET_FILE:moonkeeper>)
set_tests_properties(lint/released_names PROPERTIES LABELS real) # It needs the Git history.
add_test(NAME lint/test_released_names COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/test_released_names.py)
add_test(NAME lint/variables COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/variables.py $<TARGET_FILE:moonkeeper>)
add_test(NAME lint/call_layers COMMAND_EXPAND_LISTS
         COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/call_layers.py $<TARGET_OBJECTS:mk_node>
                 "$<FILTER:$<TARGET_OBJECTS:mk_script>,INCLUDE,/src/script/>")
if(NOT CMAKE_CROSSCOMPILING)
    add_test(NAME lint/installation COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/installation.sh ${CMAKE_BINARY_DIR})
endif()
if(CMAKE_BUILD_TYPE STREQUAL "Release" AND NOT MK_SANITIZE AND NOT CMAKE_INTERPROCEDURAL_OPTIMIZATION)
    add_test(NAME lint/hardening
             COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/hardening.sh $<TARGET_FILE:moonkeeper> $<TARGET_FILE:mk_base>)
endif()

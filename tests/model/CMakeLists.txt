# The bounded model checker; see README.md.
add_executable(raft_model bounds.c encoding.c forget.c host.c main.c moves.c perform.c pool.c
                          properties.c search.c trace.c world.c)
target_link_libraries(raft_model PRIVATE mk_raft mk_base)
target_link_options(raft_model PRIVATE LINKER:--wrap=assert_failed) # See moves.c.

# Adds a test for each line of a file of bounds. The further arguments are properties of the tests.
function(add_model_tests file)
    set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${file})
    file(STRINGS ${file} lines REGEX "^[a-z]")
    foreach(line ${lines})
        separate_arguments(arguments UNIX_COMMAND ${line})
        list(POP_FRONT arguments name)
        add_test(NAME model/${name} COMMAND raft_model ${arguments})
        set_tests_properties(model/${name} PROPERTIES ${ARGN})
    endforeach()
endfunction()

add_model_tests(quick.txt TIMEOUT ${unit_timeout})
add_model_tests(long.txt TIMEOUT ${exhaustive_timeout} LABELS long RESOURCE_LOCK model_memory)

# An operator who declares the promises expired while the leader is running breaks its lease, which
# shows that the checker reports a violation, with a shortest trace.
add_test(NAME model/reports_violation COMMAND raft_model tick=1 campaign=1 reboot=2 lowered=6
                                              expired=6)
set_tests_properties(model/reports_violation PROPERTIES PASS_REGULAR_EXPRESSION
                     "\n  8\\. [^.]*\nviolated: two nodes hold the leader lease\n")

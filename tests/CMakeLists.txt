# Every tests/unit/<folder>/test_*.c is one cmocka program, linked with its folder's library.
pkg_check_modules(CMOCKA REQUIRED IMPORTED_TARGET cmocka)
math(EXPR unit_timeout "120 * ${MK_TIMEOUT_FACTOR}")

file(GLOB unit_tests CONFIGURE_DEPENDS unit/*/test_*.c)
foreach(source ${unit_tests})
    get_filename_component(name ${source} NAME_WE)
    get_filename_component(folder ${source} DIRECTORY)
    get_filename_component(folder ${folder} NAME)
    set(target unit_${folder}_${name})
    add_executable(${target} ${source})
    target_link_libraries(${target} PRIVATE mk_${folder} PkgConfig::CMOCKA)
    if(folder STREQUAL "raft")
        list(APPEND core_tests ${target})
    endif()
    if("${folder}/${name}" MATCHES "^(base|os|net|guardian)/|script/test_host|machine/test_pattern|/test_(disk_)?thread$")
        list(APPEND thread_tests ${target})
    endif()
    if(folder STREQUAL "store" OR folder STREQUAL "node")
        target_link_libraries(${target} PRIVATE mk_backup mk_sim mk_net)
    elseif(folder STREQUAL "wire")
        target_link_libraries(${target} PRIVATE ${MSGPACK_LIBRARY})
    elseif(folder STREQUAL "script" OR folder STREQUAL "os")
        target_link_libraries(${target} PRIVATE mk_net)
    endif()
    add_test(NAME unit/${folder}/${name} COMMAND ${target} WORKING_DIRECTORY ${CMAKE_SOURCE_DIR})
    set_tests_properties(unit/${folder}/${name} PROPERTIES TIMEOUT ${unit_timeout})
endforeach()

# What fails at each of hundreds of steps: under a sanitizer at some of them, for it looks for something else.
if(MK_SANITIZE)
    set_property(TEST unit/sim/test_snapshot_faults PROPERTY ENVIRONMENT MK_STRIDE=4)
    set_property(TEST unit/store/test_snapshot_crash PROPERTY ENVIRONMENT SEEDS=50)
endif()

# Each of these folders lists its own targets.
foreach(part fuzz bench real interop traces scenarios swarm mutate lint)
    if(EXISTS ${CMAKE_CURRENT_SOURCE_DIR}/${part}/CMakeLists.txt)
        add_subdirectory(${part})
    endif()
endforeach()

# What needs nothing but our own code: for MemorySanitizer, which must have seen all of a program built.
add_custom_target(core_tests DEPENDS ${core_tests} raft_traces)
# What has threads: for ThreadSanitizer.
add_custom_target(thread_tests DEPENDS ${thread_tests} moonkeeper)

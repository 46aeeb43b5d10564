# Registers the scenario files in `directories` with CTest, to be run by `binary` in `root`. CTest
# reads this file each time it starts, so a case that has been marked as slow needs no build.
function(add_one_seed_test name file filters)
    add_test(${name} ${binary} test ${file} --seed 1 --jobs 1 ${filters})
    set_tests_properties(${name} PROPERTIES TIMEOUT ${timeout} WORKING_DIRECTORY ${root}
                         FAIL_REGULAR_EXPRESSION "type mismatch: " ${ARGN})
endfunction()

list(TRANSFORM directories APPEND /*.lua OUTPUT_VARIABLE patterns)
file(GLOB files ${patterns})
foreach(file ${files})
    get_filename_component(name ${file} NAME_WE)
    add_one_seed_test(scenarios/one_seed/${name} ${file} "--filter-out;[slow];--filter-out;[long]")
    file(READ ${file} text)
    if(text MATCHES "\\[slow\\]")
        add_one_seed_test(scenarios/one_seed/${name}/slow ${file} "--filter;[slow];--filter-out;[long]"
                          LABELS slow)
    endif()
    if(text MATCHES "\\[long\\]")
        add_one_seed_test(scenarios/one_seed/${name}/long ${file} "--filter;[long]" LABELS long)
    endif()
endforeach()

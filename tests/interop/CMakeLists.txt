# Each Python file tests moonkeeper together with third-party servers: ./do test --interop
file(GLOB interop_tests CONFIGURE_DEPENDS *.py)
foreach(source ${interop_tests})
    get_filename_component(name ${source} NAME_WE)
    add_test(NAME interop/${name} COMMAND python3 ${source} $<TARGET_FILE:moonkeeper>)
    set_tests_properties(interop/${name} PROPERTIES TIMEOUT 600 SKIP_RETURN_CODE 77 LABELS interop)
endforeach()
set_tests_properties(interop/patroni interop/patroni_hosts PROPERTIES RESOURCE_LOCK postgresql)

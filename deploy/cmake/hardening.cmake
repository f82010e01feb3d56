# Enables the hardening flags of Debian 13, as in `dpkg-buildflags` with hardening=+all. Development
# builds use them as well, so that the tests run the same checks as the released programs.

include(CheckPIESupported)
check_pie_supported(LANGUAGES C)
add_compile_options(-fstack-protector-strong -fstack-clash-protection -Wformat -Wformat-security)
add_link_options(LINKER:-z,relro,-z,now)

# CMAKE_POSITION_INDEPENDENT_CODE compiles the static libraries with -fPIC, which by default
# prevents the inlining of exported functions.
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
add_compile_options($<$<COMPILE_LANGUAGE:C>:-fno-semantic-interposition>)

if(CMAKE_SYSTEM_PROCESSOR STREQUAL "x86_64")
  add_compile_options(-fcf-protection)
elseif(CMAKE_SYSTEM_PROCESSOR STREQUAL "aarch64")
  add_compile_options(-mbranch-protection=standard)
endif()

# Some compilers and packaging tools already select a level, which may be higher. The sanitizers
# cannot check the fortified functions.
include(CheckSymbolExists)
block()
  set(CMAKE_REQUIRED_FLAGS -O2)
  check_symbol_exists(_FORTIFY_SOURCE "" NK_FORTIFIED_BY_DEFAULT)
endblock()
if(NK_SANITIZE)
  add_compile_options(-U_FORTIFY_SOURCE)
elseif(NOT NK_FORTIFIED_BY_DEFAULT)
  add_compile_definitions(_FORTIFY_SOURCE=2)
endif()

# Finds the libraries and code generators that the programs need, and reports all missing ones in a
# single error. The minimum versions are those of Debian 12, the oldest tested system. To use
# libraries outside the default directories, set PKG_CONFIG_PATH, CFLAGS and LDFLAGS.

find_package(PkgConfig REQUIRED)
set(missing_dependencies)

# Checks the version of a library, which targets link by name. pkg_check_modules would also resolve
# the library's own dependencies, which takes pkgconf 1.8 half a minute for gRPC.
function(nk_require_library description module minimum_version)
  execute_process(COMMAND ${PKG_CONFIG_EXECUTABLE} --atleast-version=${minimum_version} ${module}
    RESULT_VARIABLE status ERROR_QUIET)
  if(NOT status EQUAL 0)
    list(APPEND missing_dependencies
      "${description}: pkg-config module ${module}, version ${minimum_version} or later")
    return(PROPAGATE missing_dependencies)
  endif()
endfunction()

nk_require_library(CZMQ libczmq 4.2)
nk_require_library(Expat expat 2.5)
nk_require_library("gRPC 1.51" grpc 29)
nk_require_library(ISA-L libisal 2.30)
nk_require_library(Jansson jansson 2.14)
nk_require_library(libarchive libarchive 3.6)
nk_require_library(libcurl libcurl 7.88)
nk_require_library(libmicrohttpd libmicrohttpd 0.9.75)
nk_require_library(libsodium libsodium 1.0.18)
nk_require_library(LibYAML yaml-0.1 0.2.5)
nk_require_library(LMDB lmdb 0.9.24)
nk_require_library(LZ4 liblz4 1.9.4)
nk_require_library(OpenSSL libssl 3.0)
nk_require_library(protobuf-c libprotobuf-c 1.4)
nk_require_library(xxHash libxxhash 0.8.1)
nk_require_library(ZeroMQ libzmq 4.3.4)
nk_require_library(Zstandard libzstd 1.5.4)

# gRPC 1.67, whose module has version 44, removed the function that redirects its log.
execute_process(COMMAND ${PKG_CONFIG_EXECUTABLE} --atleast-version=44 grpc RESULT_VARIABLE status ERROR_QUIET)
if(status EQUAL 0)
  list(APPEND missing_dependencies "gRPC: a version from 1.51 to 1.66; the installed version is too new")
endif()

# libunistring has no pkg-config module.
try_compile(has_unistring SOURCE_FROM_CONTENT unistring.c "#include <unistr.h>\nint main(void) {}"
  LINK_LIBRARIES unistring NO_CACHE)
if(NOT has_unistring)
  list(APPEND missing_dependencies "libunistring: header unistr.h and library unistring")
endif()

find_program(NK_PROTOC protoc)
if(NOT NK_PROTOC)
  list(APPEND missing_dependencies "Protocol Buffers: program protoc, version 3.21 or later")
endif()
find_program(NK_PROTOC_GEN_C protoc-gen-c)
if(NOT NK_PROTOC_GEN_C)
  list(APPEND missing_dependencies "protobuf-c: program protoc-gen-c, version 1.4 or later")
endif()

if(NK_REQUIRE_TESTS)
  nk_require_library(Criterion criterion 2.4)
  nk_require_library(nghttp2 libnghttp2 1.47)
  execute_process(COMMAND /usr/bin/python3 -c "import grpc, grpc_tools, google.protobuf"
    RESULT_VARIABLE status ERROR_QUIET)
  if(NOT status EQUAL 0)
    list(APPEND missing_dependencies
      "Python: /usr/bin/python3, version 3.11 or later, with grpcio, grpcio-tools and protobuf")
  endif()
endif()

if(missing_dependencies)
  list(JOIN missing_dependencies "\n  " lines)
  message(FATAL_ERROR "These dependencies are missing or too old:\n  ${lines}\n"
    "Install them with their headers. deploy/install-deps does this on Debian 12, Debian 13 and "
    "Ubuntu 24.04.")
endif()

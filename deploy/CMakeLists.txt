# Installs the supporting files of the programs, and defines the Debian package.
include(GNUInstallDirs)

# The systemd units are generated at install time, because they contain absolute paths that
# --prefix may change. With the prefix /usr, the configuration file is installed under /etc. An
# existing configuration file is preserved, because the operator may have edited it.
install(CODE "
  set(BINDIR \"\${CMAKE_INSTALL_PREFIX}/${CMAKE_INSTALL_BINDIR}\")
  set(SYSCONFDIR \"\${CMAKE_INSTALL_PREFIX}/etc\")
  if(CMAKE_INSTALL_PREFIX STREQUAL \"/usr\")
    set(SYSCONFDIR /etc)
  endif()
  foreach(unit norikv norikv-secret)
    configure_file(\"${CMAKE_CURRENT_SOURCE_DIR}/systemd/\${unit}.service.in\"
      \"${CMAKE_CURRENT_BINARY_DIR}/\${unit}.service\" @ONLY)
  endforeach()
  if(NOT EXISTS \"\$ENV{DESTDIR}\${SYSCONFDIR}/norikv/norikv.yaml\")
    file(INSTALL \"${CMAKE_CURRENT_SOURCE_DIR}/config/norikv.yaml\"
      DESTINATION \"\${SYSCONFDIR}/norikv\")
  endif()
")
install(FILES ${CMAKE_CURRENT_BINARY_DIR}/norikv.service ${CMAKE_CURRENT_BINARY_DIR}/norikv-secret.service
  DESTINATION lib/systemd/system)
install(FILES config/norikv.yaml DESTINATION ${CMAKE_INSTALL_DOCDIR}/examples)
install(DIRECTORY docs DESTINATION ${CMAKE_INSTALL_DOCDIR} FILES_MATCHING REGEX "\\.(md|png|svg|txt|yaml)$")
install(CODE "
  set(DOCS \"\$ENV{DESTDIR}\${CMAKE_INSTALL_PREFIX}/${CMAKE_INSTALL_DOCDIR}/docs\")
  include(\"${CMAKE_CURRENT_SOURCE_DIR}/install-docs.cmake\")
")
install(FILES prometheus/alerts.yml prometheus/keyspaces.yml prometheus/prometheus.yml
  DESTINATION ${CMAKE_INSTALL_DOCDIR}/prometheus)
install(DIRECTORY grafana/dashboards DESTINATION ${CMAKE_INSTALL_DOCDIR}/grafana)
install(FILES CHANGELOG.md DESTINATION ${CMAKE_INSTALL_DOCDIR})
install(PROGRAMS make-certs make-secrets DESTINATION ${CMAKE_INSTALL_DATADIR}/norikv)
install(FILES ../LICENSE DESTINATION ${CMAKE_INSTALL_DOCDIR} RENAME copyright)
install(FILES man/norikv-server.1 man/norikvctl.1 DESTINATION ${CMAKE_INSTALL_MANDIR}/man1)
install(FILES completion/norikvctl.bash
  DESTINATION ${CMAKE_INSTALL_DATADIR}/bash-completion/completions RENAME norikvctl)
install(FILES completion/_norikvctl DESTINATION ${CMAKE_INSTALL_DATADIR}/zsh/vendor-completions)

# To create the package, build the `node` target and run `cpack -G DEB`.
set(CMAKE_SKIP_INSTALL_ALL_DEPENDENCY ON PARENT_SCOPE)
set(CPACK_GENERATOR DEB)
set(CPACK_SET_DESTDIR ON)
set(CPACK_INSTALL_PREFIX /usr)
set(CPACK_STRIP_FILES ON)
set(CPACK_PACKAGE_NAME norikv)
set(CPACK_PACKAGE_VENDOR NoriKV)
set(CPACK_PACKAGE_CONTACT "The NoriKV authors <norikv@localhost>")
set(CPACK_PACKAGE_DESCRIPTION_SUMMARY "sharded, replicated, log-structured key-value store")
set(CPACK_DEBIAN_FILE_NAME DEB-DEFAULT)
set(CPACK_DEBIAN_PACKAGE_SECTION database)
set(CPACK_DEBIAN_PACKAGE_SHLIBDEPS ON)
set(CPACK_DEBIAN_PACKAGE_DEPENDS "ca-certificates, openssl, passwd")
set(CPACK_DEBIAN_PACKAGE_RECOMMENDS ca-certificates)
set(CPACK_DEBIAN_PACKAGE_CONTROL_STRICT_PERMISSION ON)
set(CPACK_DEBIAN_PACKAGE_CONTROL_EXTRA
  ${CMAKE_CURRENT_SOURCE_DIR}/debian/conffiles ${CMAKE_CURRENT_SOURCE_DIR}/debian/postinst
  ${CMAKE_CURRENT_SOURCE_DIR}/debian/prerm ${CMAKE_CURRENT_SOURCE_DIR}/debian/postrm)
include(CPack)

nk_library(swim FLOOR 2 PURE
  SOURCES cluster.c dissemination.c members.c name.c packet.c probe.c send.c suspicion.c swim.c
          sync.c timeouts.c
  DEPS nk_base)

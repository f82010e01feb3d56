nk_library(swim LAYER 2 PURE
  SOURCES cluster.c dissemination.c identity.c members.c packet.c probe.c push_pull.c send.c
          suspicion.c swim.c timeouts.c
  DEPS nk_base)

nk_library(nk_env LAYER 1 INTERFACE DEPS nk_base)

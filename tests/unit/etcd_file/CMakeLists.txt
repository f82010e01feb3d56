nk_unit_test(etcd_file SOURCES writer_test.c DEPS ctl_etcd nk_etcd_file nk_proto nk_base)

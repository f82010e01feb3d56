# The programs that the required long tests need and Debian does not provide. To install them, run:
#   micromamba create -y -p DIR -f tests/runner/programs.yml
name: programs
channels: [conda-forge]
dependencies:
  - kubernetes-server=1.34.3
  - coredns=1.8.4
  - minio-server=2025.01.20.14.49.07
  - seaweedfs=4.18
  - traefik=3.7.1
  - vault=2.0.1

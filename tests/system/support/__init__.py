"""Fixtures, clients and fault injection shared by the system tests and the benchmarks."""

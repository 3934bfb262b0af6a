"""What the benchmarks share: real agents in network namespaces, options and results. Linux, Python 3.9 and msgpack."""
